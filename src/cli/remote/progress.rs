//! Progress bars for long-running commands.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Returns a bar on standard error that is cleared when dropped, and hidden if that is not a
/// terminal. Without a `length`, the bar shows only its message.
pub(super) fn progress_bar(length: Option<u64>) -> ProgressBar {
    let template = if length.is_some() { "[{bar:30}] {msg}" } else { "{msg}" };
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(length.unwrap_or_default())
        .with_style(style.progress_chars("# "))
        .with_finish(ProgressFinish::AndClear)
}
