//! A line on the terminal that tells how far a long command has come.

use std::io::IsTerminal as _;

/// Characters of the bar.
const WIDTH: u64 = 30;

/// The line; it is wiped when this is dropped. Without a terminal nothing is shown.
pub(super) struct ProgressBar {
    is_shown: bool,
}

impl ProgressBar {
    pub(super) fn new() -> Self {
        Self { is_shown: std::io::stderr().is_terminal() }
    }

    /// Shows some words, behind a bar if the whole is known.
    pub(super) fn show(&self, done: u64, whole: Option<u64>, words: &str) {
        let bar = whole.filter(|whole| *whole > 0).map(|whole| {
            let full = "#".repeat((done.min(whole) * WIDTH / whole) as usize);
            format!("[{full:<0$}] ", WIDTH as usize)
        });
        self.write(&(bar.unwrap_or_default() + words));
    }

    /// Wipes the line, so that something else can be printed.
    pub(super) fn wipe(&self) {
        self.write("");
    }

    fn write(&self, line: &str) {
        if self.is_shown {
            eprint!("\r\x1b[K{line}");
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        self.wipe();
    }
}
