//! `tertulia dev`: a cluster of real processes on this machine, to try things out: kill one, pull a
//! folder, start it again. It makes their folders, starts them and tells what becomes of them; it
//! restarts none, since that is the experiment.

mod children;
mod folders;

use super::exit::{Ends, FAILURE};
use super::process::{print, shutdown_signal};
use anyhow::{Context as _, anyhow};
use children::{ChildEvent, Children};
use clap::Args;
use folders::NodeFolder;
use std::path::{Path, PathBuf};
use tertulia_node::folder;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Clone, Debug, Args)]
pub(super) struct DevFlags {
    /// How many nodes: 3, 5 or 7
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = count)]
    nodes: u16,
    /// The folder that holds theirs
    #[arg(long, value_name = "DIR", default_value = "./tertulia-dev")]
    dir: PathBuf,
    /// Empty their folders first
    #[arg(long)]
    reset: bool,
    /// The first node's port for clients; the next is 10 higher. Other nodes connect one above
    #[arg(long, value_name = "PORT", default_value_t = 7420)]
    port: u16,
}

fn count(text: &str) -> Result<u16, String> {
    match text {
        "3" | "5" | "7" => Ok(text.parse().unwrap_or(3)),
        _ => Err("give 3, 5 or 7: a majority of an even number needs no fewer nodes".to_owned()),
    }
}

/// `tertulia dev`.
pub(super) fn dev(flags: &DevFlags) -> Result<(), Ends> {
    let fails = |error: anyhow::Error| Ends::with(FAILURE, error);
    let dir = std::path::absolute(&flags.dir).context("--dir").map_err(fails)?;
    let nodes = folders::make(&dir, flags.nodes, flags.port, flags.reset).map_err(fails)?;
    // Signals are taken and processes watched on one thread: they are few.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Ends::with(FAILURE, error))?;
    let ended = runtime.block_on(run(&dir, &nodes));
    runtime.shutdown_background();
    ended
}

async fn run(dir: &Path, nodes: &[NodeFolder]) -> Result<(), Ends> {
    let fails = |error: anyhow::Error| Ends::with(FAILURE, error);
    let io = |error: std::io::Error| Ends::with(FAILURE, error);
    let mut terminate = signal(SignalKind::terminate()).map_err(io)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(io)?;
    let binary = std::env::current_exe().map_err(io)?;
    let mut children = Children::start(&binary, nodes).map_err(fails)?;
    say(&format!("Starting {} nodes in {} ...\n", nodes.len(), dir.display()))?;
    let mut waiting = nodes.len();
    let failed = loop {
        let news = tokio::select! {
            news = children.next() => news,
            () = shutdown_signal(&mut terminate, &mut interrupt) => break None,
        };
        match news {
            ChildEvent::Serves { at, url } => {
                nodes[at].url.set(url).unwrap_or_default();
                waiting -= 1;
                if waiting == 0 {
                    say(&welcome(dir, nodes))?;
                }
            }
            ChildEvent::Ended { at, how } if waiting > 0 => {
                let (name, log) = (&nodes[at].name, nodes[at].log().display().to_string());
                break Some(anyhow!("{name} ended before all were ready ({how}); see {log}"));
            }
            ChildEvent::Ended { at, how } => {
                say(&died(&binary, &nodes[at], &how))?;
                if children.running() == 0 {
                    break Some(anyhow!("no node that was started here runs any more"));
                }
            }
        }
    };
    children.end();
    while children.running() > 0 {
        tokio::select! {
            _ = children.next() => {}
            () = shutdown_signal(&mut terminate, &mut interrupt) => children.end_at_once(),
        }
    }
    failed.map_or(Ok(()), |error| Err(fails(error)))
}

/// Nobody may be reading: that is no reason to end the nodes.
fn say(text: &str) -> Result<(), Ends> {
    let _ = print(text);
    Ok(())
}

fn died(binary: &Path, node: &NodeFolder, how: &str) -> String {
    let (name, folder) = (&node.name, node.folder.display());
    format!(
        "\n{name} has ended ({how}). Start it again with\n\n  TERTULIA_DATA_DIR={folder} {} serve\n\n",
        binary.display()
    )
}

fn welcome(dir: &Path, nodes: &[NodeFolder]) -> String {
    let mut text = format!("\nThe cluster of {} nodes is ready.\n\n", nodes.len());
    for node in nodes {
        let url = node.url.get().map_or("", String::as_str);
        text += &format!("  {}  {url}  log {}\n", node.name, node.log().display());
    }
    let ca = dir.join(folder::CA);
    text += &format!("\n  CA file {}  (what clients trust)\n", ca.display());
    let url = nodes.first().and_then(|node| node.url.get()).map_or("", String::as_str);
    text += &format!(
        "\nThe first user becomes the administrator:\n\n  curl --cacert {} -H 'content-type: \
         application/json' \\\n    -d '{{\"username\":\"alice\",\"password\":\"correct horse\"}}' \
         {url}/v1/users\n\nCtrl-C ends them all.\n",
        ca.display()
    );
    text
}
