//! The folders of a local cluster: each a data folder that its node can be started from by itself.

use anyhow::{Context as _, bail, ensure};
use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};
use tertulia_base::rng::SystemRng;
use tertulia_node::config::Settings;
use tertulia_node::folder;
use tertulia_security::{ClientCa, ClusterSecret, Keys};

const SETTINGS: &str = "tertulia.toml";
const LOG: &str = "node.log";
/// Between the ports of one node and the next.
const PORT_STEP: u16 = 10;

/// One node's folder.
pub(super) struct NodeFolder {
    /// `node-1`.
    pub name: String,
    /// Where it is; absolute.
    pub folder: PathBuf,
    /// Where clients connect, once that is known.
    pub url: OnceCell<String>,
}

impl NodeFolder {
    /// Where its log lines go.
    pub(super) fn log(&self) -> PathBuf {
        self.folder.join(LOG)
    }
}

/// Makes what is missing: an existing folder is left as it is, settings that somebody has changed
/// included. A folder that was taken away is made anew, which makes a new node of it.
pub(super) fn make(
    dir: &Path,
    count: u16,
    port: u16,
    reset: bool,
) -> anyhow::Result<Vec<NodeFolder>> {
    let known = known_nodes(dir)?;
    if reset {
        for folder in &known {
            fs::remove_dir_all(folder).with_context(|| folder.display().to_string())?;
        }
    } else if let Some(most) = known.iter().filter_map(|folder| number(folder)).max() {
        ensure!(
            most <= count,
            "{} is of a cluster of {most} nodes; give --nodes {most}, another --dir, or --reset",
            dir.display()
        );
    }
    let last = port.checked_add(PORT_STEP * (count - 1) + 1);
    ensure!(
        port > 0 && last.is_some(),
        "--port {port}: there is no room for {count} nodes above it"
    );
    let nodes: Vec<NodeFolder> = (1..=count)
        .map(|number| {
            let name = format!("node-{number}");
            NodeFolder { folder: dir.join(&name), name, url: OnceCell::new() }
        })
        .collect();
    let secret = secret(&nodes)?;
    for (at, node) in nodes.iter().enumerate() {
        fill(node, at, count, port, &secret)?;
    }
    let name = Settings::default().cluster.name;
    let ca = ClientCa::derive(&Keys::derive(&secret, &name), &name, &Default::default()).pem();
    folder::replace(&dir.join(folder::CA), ca.as_bytes(), 0o644)?;
    Ok(nodes)
}

/// The folders of nodes in `dir`; refuses a folder that is somebody else's.
fn known_nodes(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| dir.display().to_string()),
    };
    let (mut known, mut foreign) = (Vec::new(), false);
    for entry in entries {
        let path = entry?.path();
        // Only what was made here is ever removed.
        match number(&path) {
            Some(_) if path.join(SETTINGS).is_file() => known.push(path),
            _ => foreign |= path.file_name().is_none_or(|name| name != folder::CA),
        }
    }
    if known.is_empty() && foreign {
        bail!("{} is not empty and holds no nodes; choose another --dir", dir.display());
    }
    Ok(known)
}

fn number(folder: &Path) -> Option<u16> {
    folder.file_name()?.to_str()?.strip_prefix("node-")?.parse().ok()
}

/// The secret of the nodes that are there, or a new one.
fn secret(nodes: &[NodeFolder]) -> anyhow::Result<ClusterSecret> {
    for node in nodes {
        let path = node.folder.join(folder::SECRET);
        if path.is_file() {
            let text = zeroize::Zeroizing::new(fs::read_to_string(&path)?);
            return ClusterSecret::parse(&text).with_context(|| path.display().to_string());
        }
    }
    Ok(ClusterSecret::generate(&SystemRng))
}

fn fill(
    node: &NodeFolder,
    at: usize,
    count: u16,
    port: u16,
    secret: &ClusterSecret,
) -> anyhow::Result<()> {
    folder::prepare(&node.folder)?;
    let path = node.folder.join(folder::SECRET);
    if !path.exists() {
        let mut text = secret.to_base64();
        text.push('\n');
        folder::replace(&path, text.as_bytes(), 0o600)?;
    }
    let path = node.folder.join(SETTINGS);
    if !path.exists() {
        let own = port + PORT_STEP * u16::try_from(at)?;
        let seeds: Vec<String> = (0..count)
            .map(|other| format!("\"127.0.0.1:{}\"", port + PORT_STEP * other + 1))
            .collect();
        let text = format!(
            "[http]\nlisten = \"127.0.0.1:{own}\"\n\n[cluster]\nlisten = \"127.0.0.1:{}\"\n\
             seeds = [{}]\nbootstrap_expect = {count}\n",
            own + 1,
            seeds.join(", ")
        );
        folder::replace(&path, text.as_bytes(), 0o644)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_node::config::{Overrides, load};

    fn settings(node: &NodeFolder) -> Settings {
        let data_dir = Some(node.folder.clone());
        load(None, [], &Overrides { data_dir, ..Overrides::default() }).unwrap()
    }

    #[test]
    fn each_folder_is_enough_to_start_its_node_from() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = make(&dir.path().join("new"), 3, 7420, false).unwrap();
        let all: Vec<_> = nodes.iter().map(settings).collect();
        assert_eq!(all[2].http.listen.port(), 7440);
        assert_eq!(all[2].own_seed(), "127.0.0.1:7441");
        assert!(all.iter().all(|one| one.cluster.seeds == all[0].cluster.seeds));
        let secrets: Vec<_> =
            nodes.iter().map(|n| fs::read(n.folder.join(folder::SECRET)).unwrap()).collect();
        assert!(secrets.iter().all(|secret| *secret == secrets[0]));
    }

    #[test]
    fn what_is_there_stays_what_is_gone_is_made_anew_and_a_reset_empties_all() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = make(dir.path(), 3, 7420, false).unwrap();
        let secret = |node: &NodeFolder| fs::read(node.folder.join(folder::SECRET)).unwrap();
        let first = secret(&nodes[0]);
        fs::remove_dir_all(&nodes[0].folder).unwrap();
        fs::write(nodes[1].folder.join("mine"), "x").unwrap();
        make(dir.path(), 3, 7420, false).unwrap();
        assert_eq!(secret(&nodes[0]), first, "the others have it");
        assert!(nodes[1].folder.join("mine").exists());
        let more = make(dir.path(), 5, 7420, true).unwrap();
        assert_ne!(secret(&more[0]), first);
        assert!(!nodes[1].folder.join("mine").exists());
        let fewer = make(dir.path(), 3, 7420, false).err().unwrap();
        assert!(fewer.to_string().contains("--nodes 5"), "{fewer}");
    }

    #[test]
    fn a_folder_with_other_things_is_left_alone_even_by_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("node-1")).unwrap();
        fs::write(dir.path().join("node-1/photo"), "x").unwrap();
        assert!(make(dir.path(), 3, 7420, true).is_err());
        assert!(dir.path().join("node-1/photo").exists());
    }
}
