//! The processes of a local cluster.

use super::folders::NodeFolder;
use crate::cli::serve;
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use tertulia_base::seams::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// Something happened to a node; `at` is its place in the list.
pub(super) enum ChildEvent {
    /// It serves clients there.
    Serves { at: usize, url: String },
    /// It has ended.
    Ended { at: usize, how: String },
}

/// The nodes that run.
pub(super) struct Children {
    running: BTreeMap<usize, ChildNode>,
    news: mpsc::Receiver<ChildEvent>,
}

struct ChildNode {
    pid: Option<Pid>,
    /// The node ends when this is closed: by us, or because we are gone.
    stdin: Option<ChildStdin>,
}

/// A node tells twice in its life.
const NEWS_MAX: usize = 16;

impl Children {
    /// Starts them all.
    pub(super) fn start(binary: &Path, nodes: &[NodeFolder]) -> anyhow::Result<Self> {
        let (tell, news) = mpsc::channel(NEWS_MAX);
        let mut running = BTreeMap::new();
        for (at, node) in nodes.iter().enumerate() {
            let mut child = start(binary, node).with_context(|| node.name.clone())?;
            let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
            let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
            running.insert(at, ChildNode { pid, stdin });
            watch(at, child, stdout, &tell);
        }
        Ok(Self { running, news })
    }

    /// How many have not ended.
    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    /// What happens next. Waits for ever when nothing does.
    pub(super) async fn next(&mut self) -> ChildEvent {
        match self.news.recv().await {
            Some(news) => {
                if let ChildEvent::Ended { at, .. } = &news {
                    self.running.remove(at);
                }
                news
            }
            None => std::future::pending().await,
        }
    }

    /// Tells them all to drain and end.
    pub(super) fn end(&mut self) {
        for running in self.running.values_mut() {
            running.stdin = None;
        }
    }

    /// Tells them a second time: they end at once.
    pub(super) fn end_at_once(&self) {
        for pid in self.running.values().filter_map(|running| running.pid) {
            let _ = kill_process(pid, Signal::INT);
        }
    }
}

fn start(binary: &Path, node: &NodeFolder) -> anyhow::Result<Child> {
    let log = File::options().create(true).append(true).open(node.log())?;
    let mut command = Command::new(binary);
    command.arg("serve").arg(serve::UNTIL_STDIN_CLOSES);
    // What is said to one node would be said to all, and to no node started again by hand.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("TERTULIA_") && !text.starts_with("TERTULIA_LOG__") {
            command.env_remove(&name);
        }
    }
    let child = command
        .env("TERTULIA_DATA_DIR", &node.folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log)
        // The terminal's Ctrl-C comes to us alone: a node that is told twice ends at once.
        .process_group(0)
        .spawn()?;
    Ok(child)
}

/// Reads what a node says, and waits for its end.
fn watch(
    at: usize,
    mut child: Child,
    stdout: Option<ChildStdout>,
    tell: &mpsc::Sender<ChildEvent>,
) {
    let tells = tell.clone();
    SystemSpawn.blocking(Box::new(move || {
        let Some(stdout) = stdout else { return };
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        if let Some(url) = lines.find_map(|line| serve::url_in(&line)) {
            let _ = tells.blocking_send(ChildEvent::Serves { at, url });
        }
        // To the end, so that the node never writes into a closed pipe.
        lines.for_each(drop);
    }));
    let tells = tell.clone();
    SystemSpawn.blocking(Box::new(move || {
        let how = child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
        let _ = tells.blocking_send(ChildEvent::Ended { at, how });
    }));
}
