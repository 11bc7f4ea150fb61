//! What `receive` showed last on a terminal, so that `tertulia ack orders` needs no receipt.
//!
//! Scripts have to name their receipts: two of them may run at once, and one would acknowledge the other's message.

use super::parsers::Source;
use serde::{Deserialize, Serialize};
use std::io::IsTerminal as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tertulia_node::data_dir;

/// The file beside the profile; `None`: there is no place for a profile.
pub(super) struct LastReceived(Option<PathBuf>);

#[derive(Serialize, Deserialize)]
struct SavedReceipts {
    /// The terminal's session.
    session: i32,
    source: String,
    receipts: Vec<String>,
}

fn session_id() -> i32 {
    rustix::process::getsid(None).map_or(0, |id| id.as_raw_nonzero().get())
}

impl LastReceived {
    pub(super) fn for_profile(profile: Option<&Path>) -> Self {
        Self(profile.map(|path| path.with_extension("received")))
    }

    /// Called before each receive: what it gets may not be shown, and is the last all the same.
    pub(super) fn clear(&self) {
        if let Some(path) = &self.0 {
            // Mostly there is none.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Remembers the receipts of messages that were printed, if a person has seen them. If that fails, `ack` asks for
    /// a receipt.
    pub(super) fn save(&self, source: &Source, receipts: Vec<String>) {
        let Some(path) = self.0.as_ref().filter(|_| std::io::stdout().is_terminal()) else {
            return;
        };
        let saved = SavedReceipts { session: session_id(), source: source.to_string(), receipts };
        let _ =
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""));
        let _ = data_dir::replace(path, &serde_json::to_vec(&saved).unwrap_or_default(), 0o600);
    }

    /// The receipts that this terminal was shown last, if they are of that source and a person asks: `xargs` with no
    /// input also names no receipt.
    pub(super) fn receipts(&self, source: &Source) -> Option<Vec<String>> {
        std::io::stdin().is_terminal().then_some(())?;
        let saved: SavedReceipts =
            serde_json::from_slice(&std::fs::read(self.0.as_ref()?).ok()?).ok()?;
        (saved.session == session_id() && saved.source == source.to_string())
            .then_some(saved.receipts)
    }
}
