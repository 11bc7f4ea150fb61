//! A cluster of one node takes in two more while clients work, and one of the three is killed meanwhile.
//! `CHAOS_GROWTHS=20 cargo test --release --test chaos growing` goes through every node and moment;
//! `CHAOS_FIRST=14` begins with that growth.

use crate::cluster::{Cluster, NODES};
use crate::common::eventually::eventually;
use crate::common::reply::Reply;
use crate::load::{Load, MIXED};
use crate::{KILLED, TURN, Window, judge};
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

/// How many growths, unless `CHAOS_GROWTHS` says another number.
const GROWTHS: usize = 1;
/// How many queues are there before the cluster grows; as many others were deleted before.
const NAMES: usize = 10;
const IN_TIME: Duration = Duration::from_secs(60);
/// The phase of the change in which a node dies; the last one: the new nodes are members.
const MOMENTS: [&str; 3] = ["switch", "copy", "done"];

/// Which node dies in which phase, and whether both new nodes join in one change.
#[derive(Clone, Copy, Debug)]
struct Growth {
    dies: usize,
    moment: &'static str,
    together: bool,
}

impl Growth {
    /// The first nine differ in node and moment; in the next nine the new nodes join one by one.
    fn numbered(n: usize) -> Self {
        let moment = MOMENTS[(n + n / NODES) % MOMENTS.len()];
        Self { dies: (n + 1) % NODES, moment, together: (n / 9).is_multiple_of(2) }
    }

    /// Whether the nodes that are left are enough.
    fn goes_on(self) -> bool {
        self.dies > 0 && (self.together || self.moment != "done" || self.dies > 1)
    }
}

/// The phase of the change under way, as the first node knows it.
async fn phase(load: &Load) -> String {
    let ask = (None, Duration::from_secs(10));
    match load.call(0, Method::GET, "cluster/layout", None, ask).await {
        Reply::Answer(200, layout) => {
            layout["change"]["phase"].as_str().unwrap_or("done").to_owned()
        }
        _ => String::new(),
    }
}

async fn grow(growth: Growth) {
    let mut cluster = Cluster::of_one().await;
    let load = Load::new(&cluster).await;
    for at in 0..NAMES {
        load.must(0, Method::PUT, &format!("queues/kept-{at}"), json!({})).await;
        load.must(0, Method::PUT, &format!("queues/gone-{at}"), json!({})).await;
        load.must(0, Method::DELETE, &format!("queues/gone-{at}"), json!({})).await;
    }
    let clients = load.begin(MIXED);
    let mut new = Vec::new();
    for at in 1..NODES {
        new.push(cluster.says(at, 503).await["node"].as_str().unwrap().to_owned());
    }
    let at_once = if growth.together { &new[..] } else { &new[..1] };
    for node in at_once {
        load.join(node).await;
    }
    eventually(growth.moment, IN_TIME, async || phase(&load).await == growth.moment).await;
    cluster.node(growth.dies).kill();
    let died_ns = load.now_ns();
    if growth.goes_on() {
        let since = || Window { what: String::new(), from_ns: died_ns, to_ns: load.now_ns() };
        let go_on = async || since().acknowledged(&load.history()) > 0;
        eventually("the others go on without it", 3 * KILLED, go_on).await;
    }
    let window = Window::of(&load, format!("{growth:?}"), KILLED).await;
    cluster.start(growth.dies).await;
    for at in 1..=at_once.len() {
        cluster.says(at, 200).await;
    }
    for node in &new[at_once.len()..] {
        load.join(node).await;
    }
    for at in 0..NODES {
        cluster.says(at, 200).await;
        for name in 0..NAMES {
            for (what, status) in [("kept", 200), ("gone", 404)] {
                let path = format!("queues/{what}-{name}");
                let reply = load.call(at, Method::GET, &path, None, (None, IN_TIME)).await;
                assert!(
                    matches!(reply, Reply::Answer(is, _) if is == status),
                    "{path} at {at}: {reply:?}"
                );
            }
        }
    }
    load.drain(clients, load.now_ns()).await;
    let history = load.history();
    let findings = judge(&history);
    let went_on = window.acknowledged(&history);
    println!("chaos: {growth:?}: {:?}; acknowledged meanwhile {went_on}", findings.counts);
    assert!(findings.wrong().is_empty(), "{growth:?}: {:?}", findings.wrong());
    assert!(went_on > 0 || !growth.goes_on(), "{growth:?}: nothing went on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g16_nothing_is_lost_while_a_cluster_grows_and_a_node_dies() {
    let _turn = TURN.lock().await;
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<usize>().unwrap());
    let (first, count) =
        (number("CHAOS_FIRST").unwrap_or(0), number("CHAOS_GROWTHS").unwrap_or(GROWTHS));
    for n in first..first + count {
        grow(Growth::numbered(n)).await;
    }
    assert!(count > 0);
}
