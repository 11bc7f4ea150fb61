//! The guarantees' table of what works while nodes are away [G19], met by clusters of each size in it.
//!
//! The table is computed from the layout (`layout::placement`). Here clients count what works while one, two
//! and three nodes are dead. They know nothing of the layout.

use crate::cluster::{CLIENTS, Cluster};
use crate::faults::Fault;
use crate::link::{Ask, Link, Reply};
use crate::workload::{Client, PASSWORD, Shared};
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::{FRESH_TIME, OPERATION_TIME};
use tokio::time::sleep;

const SEED: u64 = 1;
/// How many queues, names and sign-ins are tried for a cell of the table.
const TRIES: usize = 100;
/// The time between two tries. Together they stay below the share that one address has of password hashing.
const PACE: Duration = Duration::from_millis(25);
/// By how many standard deviations a count may differ from the table.
const DEVIATIONS: f64 = 3.5;

/// The percentage of queues, names and sign-ins that work.
type Shares = [usize; 3];

/// The table's row for so many nodes: the shares with one, two and three of them away.
fn promised(nodes: usize) -> Vec<Shares> {
    let start = format!("| {nodes} | 100 %");
    let row =
        include_str!("../../docs/guarantees.md").lines().find(|line| line.starts_with(&start));
    let shares = |cell: &str| {
        let numbers: Vec<usize> = cell.split(' ').filter_map(|word| word.parse().ok()).collect();
        numbers.try_into().unwrap_or([0; 3])
    };
    row.unwrap().split('|').skip(2).take(3).map(shares).collect()
}

/// Whether a measured percentage fits the promised one. All and nothing are exact. Other shares are averages
/// over all choices of dead nodes, so both the tries and this choice add to the variance.
fn fits(measured: usize, promised: usize) -> bool {
    let share = promised as f64 / 100.0;
    let deviation = 100.0 * (2.0 * share * (1.0 - share) / TRIES as f64).sqrt();
    measured.abs_diff(promised) as f64 <= DEVIATIONS * deviation
}

/// Clients of the first `alive` nodes.
struct Clients {
    shared: Rc<Shared>,
    alive: usize,
}

impl Clients {
    /// Makes the request that `ask` gives for each number, through any living node. Returns the successful answers.
    async fn try_all(
        &self,
        method: Method,
        token: &str,
        ask: impl Fn(usize) -> (String, Value),
    ) -> Vec<Value> {
        let one = async |n: usize| {
            sleep(PACE * n as u32).await;
            let (path, body) = ask(n);
            let (method, wait_s) = (method.clone(), OPERATION_TIME.as_secs());
            let ask = Ask { method, path: &path, token, key: None, body: Some(body), wait_s };
            match Link::new(&self.shared, SEED, n as u64, self.alive).call(ask).await {
                Reply::Answer(200 | 201, answer) => Some(answer),
                Reply::Answer(503, _) => None,
                other => panic!("{path}: {other:?}"),
            }
        };
        join_all((0..TRIES).map(one)).await.into_iter().flatten().collect()
    }

    /// Makes users, and queues to which everybody may send.
    async fn set_up(&self) {
        Client::new(&self.shared, SEED, 0, self.alive).register().await;
        // Until every node has heard from the others.
        sleep(FRESH_TIME).await;
        let token = self.shared.token.borrow().clone();
        let made = [
            self.try_all(Method::POST, &token, |n| ("/users".to_owned(), user(n))).await,
            self.try_all(Method::PUT, &token, |n| (format!("/queues/q{n}"), json!({}))).await,
            self.try_all(Method::PUT, &token, |n| {
                (format!("/queues/q{n}/grants/*"), json!({ "rights": ["send"] }))
            })
            .await,
        ];
        assert_eq!(made.map(|made| made.len()), [TRIES; 3], "all nodes are up");
    }

    /// Queues and names are tried by a user that could sign in.
    async fn measure(&self) -> Shares {
        let sessions = self.try_all(Method::POST, "", |n| ("/sessions".to_owned(), user(n))).await;
        let before = self.shared.token.borrow().clone();
        let token = sessions.first().map_or(&*before, |it| it["token"].as_str().unwrap());
        let message = json!({ "messages": [{ "body": "" }] });
        let (sent, named) = tokio::join!(
            self.try_all(Method::POST, token, |n| (
                format!("/queues/q{n}/messages"),
                message.clone()
            )),
            self.try_all(Method::PUT, token, |n| (
                format!("/queues/n{}-{n}", self.alive),
                json!({})
            )),
        );
        [sent, named, sessions].map(|worked| worked.len() * 100 / TRIES)
    }
}

fn user(n: usize) -> Value {
    json!({ "username": format!("user{n}"), "password": PASSWORD })
}

/// Kills the last nodes of a cluster one by one, and measures after each.
fn measured(nodes: usize) -> Vec<Shares> {
    let (shared, mut sim) = (Rc::new(Shared::default()), crate::world(SEED));
    let cluster = Cluster::new(SEED, (nodes, nodes), shared.clone());
    cluster.enter(&mut sim);
    let (dies, row) = (Rc::new(Cell::new(None)), Rc::new(Cell::new(Vec::new())));
    let (next, result) = (dies.clone(), row.clone());
    sim.client(CLIENTS, async move {
        let (mut clients, mut row) = (Clients { shared, alive: nodes }, Vec::new());
        clients.set_up().await;
        while row.len() < 3 && clients.alive > 1 {
            clients.alive -= 1;
            next.set(Some(clients.alive));
            // Until no node believes any more what it has heard from the dead one.
            sleep(FRESH_TIME + Duration::from_secs(1)).await;
            row.push(clients.measure().await);
        }
        result.set(row);
        Ok(())
    });
    while !sim.step().unwrap() {
        if let Some(node) = dies.take() {
            cluster.strike(&mut sim, &Fault::Kill { node, down_ms: u64::from(u32::MAX) });
        }
    }
    row.take()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn g19_as_much_works_as_readme_says_while_nodes_are_away() {
    if crate::number("SIM_SEED").is_some() {
        return;
    }
    crate::rng::seed_thread(SEED);
    let mut wrong = Vec::new();
    for nodes in [3, 5, 7, 30] {
        let (measured, promised) = (measured(nodes), promised(nodes));
        println!("availability: {nodes} nodes: measured {measured:?}, promised {promised:?}");
        let mut cells = measured.iter().flatten().zip(promised.iter().flatten());
        if !cells.all(|(measured, promised)| fits(*measured, *promised)) {
            wrong.push(nodes);
        }
    }
    assert!(wrong.is_empty(), "the rows for {wrong:?} nodes");
}
