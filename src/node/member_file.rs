//! The file `member` in the data directory: which member this directory belongs to, and where the others are. It is
//! outside the store, so that a node whose store is unusable can still rejoin its cluster [R59].

use super::data_dir::{self, DataDirError};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tertulia_base::ids::NodeId;

/// The name of the file. Its first line is the node id, and each further line the address of another member.
pub const NAME: &str = "member";

/// A member of a cluster of several nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberFile {
    /// Its id.
    pub node: NodeId,
    /// Where the other members were last seen. Never empty.
    pub peers: BTreeSet<SocketAddr>,
}

impl MemberFile {
    /// Reads the file; `None`: it is missing or damaged.
    #[must_use]
    pub fn read(data_dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(data_dir.join(NAME)).ok()?;
        let mut lines = text.lines();
        let node = NodeId::parse(lines.next()?)?;
        let peers: BTreeSet<SocketAddr> = lines.filter_map(|line| line.parse().ok()).collect();
        (!peers.is_empty()).then_some(Self { node, peers })
    }

    /// Replaces the file durably, unless it is up to date. Blocks on the disk.
    ///
    /// # Errors
    /// [`DataDirError`].
    pub fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        if Self::read(data_dir).as_ref() == Some(self) {
            return Ok(());
        }
        let mut text = format!("{}\n", self.node);
        self.peers.iter().for_each(|peer| _ = writeln!(text, "{peer}"));
        data_dir::replace(&data_dir.join(NAME), text.as_bytes(), 0o644)
    }

    /// Removes the file of a node that is alone, or no longer a member.
    pub fn remove(data_dir: &Path) {
        // A file that stays only matters if the store is damaged later, and then the store is kept.
        let _ = fs::remove_file(data_dir.join(NAME));
    }

    /// Where this member's store is kept once it is unusable.
    #[must_use]
    pub fn corrupt_store_path(&self, data_dir: &Path) -> PathBuf {
        data_dir.join(format!("{}.damaged-{}", data_dir::STORE, self.node))
    }

    /// The member whose store was set aside here, if no new node has taken its place yet.
    #[must_use]
    pub fn awaiting_replacement(data_dir: &Path) -> Option<Self> {
        Self::read(data_dir).filter(|member| member.corrupt_store_path(data_dir).exists())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn member_awaits_replacement_only_after_store_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let peers = ["10.0.0.2:7421".parse().unwrap(), "[::1]:7431".parse().unwrap()].into();
        let member = MemberFile { node: NodeId(0xab), peers };
        member.write(dir.path()).unwrap();
        let text = fs::read_to_string(dir.path().join(NAME)).unwrap();
        assert_eq!(text, "00000000000000ab\n10.0.0.2:7421\n[::1]:7431\n");
        assert_eq!(MemberFile::awaiting_replacement(dir.path()), None);
        fs::create_dir(member.corrupt_store_path(dir.path())).unwrap();
        assert_eq!(MemberFile::awaiting_replacement(dir.path()), Some(member));
        fs::write(dir.path().join(NAME), &text[..20]).unwrap();
        assert_eq!(
            MemberFile::read(dir.path()),
            None,
            "without peers, the node would start as a single-node cluster"
        );
    }
}
