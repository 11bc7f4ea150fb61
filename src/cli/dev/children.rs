//! The processes of a local cluster.

use super::dirs::NodeDir;
use crate::cli::serve;
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// Something happened to a node; `index` is its place in the list.
pub(super) enum ChildEvent {
    /// It serves clients there.
    Serving { index: usize, url: String },
    /// It has ended.
    Exited { index: usize, exit_status: String },
}

/// The nodes that run.
pub(super) struct Children {
    running: BTreeMap<usize, ChildNode>,
    events: mpsc::Receiver<ChildEvent>,
}

struct ChildNode {
    pid: Option<Pid>,
    /// The node ends when this is closed: by us, or because we are gone.
    stdin: Option<ChildStdin>,
}

/// A node tells twice in its life.
const EVENTS_MAX: usize = 16;

impl Children {
    /// Starts them all.
    pub(super) fn start(binary: &Path, nodes: &[NodeDir]) -> anyhow::Result<Self> {
        let (event_tx, events) = mpsc::channel(EVENTS_MAX);
        let mut running = BTreeMap::new();
        for (index, node) in nodes.iter().enumerate() {
            let mut child = spawn_node(binary, node).with_context(|| node.name.clone())?;
            let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
            let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
            running.insert(index, ChildNode { pid, stdin });
            watch(index, child, stdout, &event_tx);
        }
        Ok(Self { running, events })
    }

    /// How many have not ended.
    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }

    /// What happens next. Waits for ever when nothing does.
    pub(super) async fn next(&mut self) -> ChildEvent {
        match self.events.recv().await {
            Some(event) => {
                if let ChildEvent::Exited { index, .. } = &event {
                    self.running.remove(index);
                }
                event
            }
            None => std::future::pending().await,
        }
    }

    /// Tells them all to drain and end.
    pub(super) fn stop(&mut self) {
        for child in self.running.values_mut() {
            child.stdin = None;
        }
    }

    /// Tells them a second time: they end at once.
    pub(super) fn force_stop(&self) {
        for pid in self.running.values().filter_map(|child| child.pid) {
            let _ = kill_process(pid, Signal::INT);
        }
    }
}

fn spawn_node(binary: &Path, node: &NodeDir) -> anyhow::Result<Child> {
    let log = File::options().create(true).append(true).open(node.log_path())?;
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
        .env("TERTULIA_DATA_DIR", &node.path)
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
    index: usize,
    mut child: Child,
    stdout: Option<ChildStdout>,
    event_tx: &mpsc::Sender<ChildEvent>,
) {
    let sender = event_tx.clone();
    SystemSpawn.blocking(Box::new(move || {
        let Some(stdout) = stdout else { return };
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        if let Some(url) = lines.find_map(|line| serve::parse_api_url(&line)) {
            let _ = sender.blocking_send(ChildEvent::Serving { index, url });
        }
        // To the end, so that the node never writes into a closed pipe.
        lines.for_each(drop);
    }));
    let sender = event_tx.clone();
    SystemSpawn.blocking(Box::new(move || {
        let exit_status =
            child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
        let _ = sender.blocking_send(ChildEvent::Exited { index, exit_status });
    }));
}
