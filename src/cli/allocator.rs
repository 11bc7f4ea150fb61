//! Has the allocator give freed memory back at once where memory is short.
//!
//! mimalloc keeps freed memory for a second, which is faster. Under a load of large bodies that is some hundred
//! megabytes. It reads its settings from the environment before `main`, so the program starts itself again to set one.

use std::os::unix::process::CommandExt as _;
use tertulia_base::container;

const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// Under a memory limit below this many bytes, memory counts for more than speed.
const LOW_MEMORY_BYTES: usize = 1 << 30;

/// In a small container, replaces the process by the same program with the setting; the process keeps its id. Returns
/// if there is no need, if the operator has chosen a value, or if that fails: the node then runs as it is.
pub(super) fn tune_for_container() {
    let is_low_memory = container::memory_limit().is_some_and(|bytes| bytes < LOW_MEMORY_BYTES);
    if !is_low_memory || std::env::var_os(PURGE_DELAY).is_some() {
        return;
    }
    let mut arguments = std::env::args_os();
    if let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) {
        let _ = std::process::Command::new(program)
            .arg0(name)
            .args(arguments)
            .env(PURGE_DELAY, "0")
            .exec();
    }
}
