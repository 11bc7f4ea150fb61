//! Three real processes over real TLS and real disks, while clients work through all of them: they are
//! killed one by one and all at once, frozen, and one loses its disk. The laws of `common::check::laws`
//! judge what clients saw; while a majority lives, some requests have to succeed.
#![allow(clippy::unwrap_used)]

mod cells;
mod cluster;
#[path = "../../common/mod.rs"]
mod common;
mod disks;
mod five;
mod gaps;
mod growing;
mod load;
mod recovering;
mod resting;

use cluster::{Cluster, NODES};
use common::check::laws::{self, Findings, Terms};
use common::check::{Line, Outcome};
use common::eventually::eventually;
use common::reply::Reply;
use load::{DRAIN, Load, MIXED};
use reqwest::Method;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// One cluster at a time: each has the machine for itself.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

const KILLED: Duration = Duration::from_secs(2);
/// Time for a whole change of the layout.
const IN_TIME: Duration = Duration::from_secs(60);
const FROZEN: Duration = Duration::from_secs(5);

/// A time in which something was wrong and a majority lived.
struct Window {
    what: String,
    from_ns: u64,
    to_ns: u64,
}

impl Window {
    /// A window of this length, from now on.
    async fn of(load: &Load, what: String, time: Duration) -> Self {
        let from_ns = load.now_ns();
        tokio::time::sleep(time).await;
        Self { what, from_ns, to_ns: load.now_ns() }
    }

    /// A window that lasts until clients have had so many sends and settlements acknowledged in it.
    async fn of_work(load: &Load, what: String, count: usize) -> Self {
        let from_ns = load.now_ns();
        let so_far = || Self { what: what.clone(), from_ns, to_ns: load.now_ns() };
        eventually(&what, IN_TIME, async || so_far().acknowledged(&load.history()) >= count).await;
        so_far()
    }

    /// How many sends and settlements began and were acknowledged in this window.
    fn acknowledged(&self, history: &[Line]) -> usize {
        let is_in = |line: &&Line| {
            matches!(line.outcome, Outcome::Stored | Outcome::Done)
                && line.invoked_ns >= self.from_ns
                && line.returned_ns.is_some_and(|at| at <= self.to_ns)
        };
        history.iter().filter(is_in).count()
    }
}

/// Ends the clients, empties the queues, and checks that no law was broken and work went on in every window.
async fn conclude(load: &Arc<Load>, clients: JoinSet<()>, windows: &[Window]) -> laws::Counts {
    load.drain(clients, load.now_ns()).await;
    let history = load.history();
    let findings = judge(&history);
    let acknowledged: Vec<(&str, usize)> =
        windows.iter().map(|w| (w.what.as_str(), w.acknowledged(&history))).collect();
    println!("chaos: {:?}; acknowledged while {acknowledged:?}", findings.counts);
    let wrong = findings.wrong();
    assert!(wrong.is_empty(), "{wrong:?}");
    assert!(acknowledged.iter().all(|(_, count)| *count > 0), "nothing went on: {acknowledged:?}");
    findings.counts
}

/// Checks a history against the laws, and prints all lines about messages that break one.
fn judge(history: &[Line]) -> Findings {
    let drain_ns = u64::try_from(DRAIN.as_nanos()).unwrap();
    let findings = laws::judge(history, Terms { early_per_mille: 0, drain_ns });
    let wrong = findings.wrong();
    if let Ok(path) = std::env::var("CHAOS_HISTORY") {
        let text = |line| serde_json::to_string(line).unwrap() + "\n";
        std::fs::write(path, history.iter().map(text).collect::<String>()).unwrap();
    }
    let is_wrong = |line: &&Line| wrong.iter().any(|(_, them)| them.contains(&line.message));
    for line in history.iter().filter(is_wrong) {
        println!("  {}", serde_json::to_string(line).unwrap());
    }
    findings
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g1_g3_g4_g5_g8_g16_g17_g19_three_processes_keep_their_promises_whatever_befalls_them() {
    let _turn = TURN.lock().await;
    let cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    let clients = load.begin(MIXED);
    keep_their_promises(cluster, load, clients).await;
}

/// A cluster that has grown from one node keeps the same promises as one that three nodes formed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g16_a_cluster_that_has_grown_from_one_keeps_them_too() {
    let _turn = TURN.lock().await;
    let cluster = Cluster::of_one().await;
    let load = Load::new(&cluster).await;
    let clients = load.begin(MIXED);
    grow(&cluster, &load).await;
    keep_their_promises(cluster, load, clients).await;
}

/// Makes the other nodes members, one by one.
async fn grow(cluster: &Cluster, load: &Load) {
    for at in 1..NODES {
        let no_member = cluster.says(at, 503).await;
        load.join(no_member["node"].as_str().unwrap()).await;
        cluster.says(at, 200).await;
    }
}

/// Lets one fault after another befall three processes while clients work.
async fn keep_their_promises(mut cluster: Cluster, load: Arc<Load>, clients: JoinSet<()>) {
    let mut windows = Vec::new();
    for at in 0..NODES {
        cluster.node(at).kill();
        windows.push(Window::of(&load, format!("{at} killed"), KILLED).await);
        cluster.start(at).await;
    }
    for at in 0..NODES {
        cluster.node(at).freeze();
        windows.push(Window::of(&load, format!("{at} frozen"), FROZEN).await);
        cluster.node(at).thaw();
    }
    cluster.kill_all();
    cluster.start_all().await;
    windows.push(Window::of(&load, "all killed before".to_owned(), KILLED).await);
    // A node with an emptied disk is harmless: it has no vote, says so, and serves clients by the others.
    let old = load.id_of(NODES - 1).await;
    cluster.wipe(NODES - 1);
    cluster.start(NODES - 1).await;
    let no_member = cluster.says(NODES - 1, 503).await;
    assert_eq!(no_member["code"], "not-a-member");
    windows.push(Window::of(&load, "one wiped".to_owned(), KILLED).await);
    // The new node takes the place of the lost one, and one of the others may die again [G16].
    load.replace(&old, no_member["node"].as_str().unwrap()).await;
    cluster.says(NODES - 1, 200).await;
    cluster.node(0).kill();
    windows.push(Window::of(&load, "another killed".to_owned(), KILLED).await);
    cluster.start(0).await;
    let counts = conclude(&load, clients, &windows).await;
    assert!(counts.sent > 200 && counts.acked > 200 && counts.holds > 200, "too tame: {counts:?}");
}

/// H4: a node's folder is restored from an older copy. The node finds out before it votes on anything,
/// keeps its data, and begins anew only once it was removed from the layout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r4_f14_g17_a_process_over_an_older_copy_of_its_folder_waits_to_be_replaced() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let at = NODES - 1;
    cluster.says(at, 200).await;
    let load = Load::new(&cluster).await;
    let name = load.id_of(at).await;
    cluster.node(at).kill();
    let data = cluster.folder(at).join("data");
    let store = cluster.store(at);
    let copy = common::rows::read_store(&store);
    cluster.start(at).await;
    cluster.says(at, 200).await;
    cluster.node(at).kill();
    common::rows::write_store(&store, &copy);
    // With the file `member`, the node would replace itself.
    drop(std::fs::remove_file(data.join("member")));
    let refused = cluster.fails_to_start(at).await;
    assert!(refused.contains("an older copy"), "{refused}");
    let asides = || {
        let names = std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().file_name());
        let is_aside =
            |name: &std::ffi::OsString| name.to_string_lossy().starts_with("store.older-");
        names.filter(is_aside).count()
    };
    assert!(store.exists() && asides() == 0, "nobody has decided anything yet");
    let order = json!({ "kind": "remove", "node": name });
    load.must(0, Method::POST, "cluster/layout/changes", order).await;
    eventually("it has lost its place", IN_TIME, async || {
        let ask = (None, IN_TIME);
        let reply = load.call(0, Method::GET, "cluster/layout", None, ask).await;
        matches!(reply, Reply::Answer(200, layout) if layout["change"].is_null())
    })
    .await;
    cluster.start(at).await;
    assert_eq!(cluster.says(at, 503).await["code"], "not-a-member");
    assert_eq!(asides(), 1, "nothing is thrown away");
    // The node stays a new one after a restart.
    cluster.node(at).kill();
    cluster.start(at).await;
    assert_eq!(cluster.says(at, 503).await["code"], "not-a-member");
}
