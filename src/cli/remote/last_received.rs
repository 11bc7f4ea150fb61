//! What `receive` showed last on a terminal, so that `tertulia ack orders` needs no receipt.
//!
//! Scripts have to name their receipts: two of them may run at once, and one would acknowledge the other's message.

use super::words::Source;
use serde::{Deserialize, Serialize};
use std::io::IsTerminal as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tertulia_node::folder;

/// The file beside the profile; `None`: there is no place for a profile.
pub(super) struct LastReceived(Option<PathBuf>);

#[derive(Serialize, Deserialize)]
struct ShownReceipts {
    /// The terminal's session.
    session: i32,
    source: String,
    receipts: Vec<String>,
}

fn session() -> i32 {
    rustix::process::getsid(None).map_or(0, |id| id.as_raw_nonzero().get())
}

impl LastReceived {
    pub(super) fn beside(profile: Option<&Path>) -> Self {
        Self(profile.map(|path| path.with_extension("received")))
    }

    /// Called before each receive: what it gets may not be shown, and is the last all the same.
    pub(super) fn forget(&self) {
        if let Some(path) = &self.0 {
            // Mostly there is none.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Remembers the receipts of messages that were printed, if a person has seen them. If that fails, `ack` asks for
    /// a receipt.
    pub(super) fn remember(&self, source: &Source, receipts: Vec<String>) {
        let Some(path) = self.0.as_ref().filter(|_| std::io::stdout().is_terminal()) else {
            return;
        };
        let shown = ShownReceipts { session: session(), source: source.to_string(), receipts };
        let _ =
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""));
        let _ = folder::replace(path, &serde_json::to_vec(&shown).unwrap_or_default(), 0o600);
    }

    /// The receipts that this terminal was shown last, if they are of that source and a person asks: `xargs` with no
    /// input also names no receipt.
    pub(super) fn receipts(&self, source: &Source) -> Option<Vec<String>> {
        std::io::stdin().is_terminal().then_some(())?;
        let shown: ShownReceipts =
            serde_json::from_slice(&std::fs::read(self.0.as_ref()?).ok()?).ok()?;
        (shown.session == session() && shown.source == source.to_string()).then_some(shown.receipts)
    }
}
