//! One disk of three changes some bytes by itself, or runs full, while clients work through all nodes.

use crate::cluster::{Cluster, NODES};
use crate::common::eventually::eventually;
use crate::common::rows::{offsets_of, read_store, stored_rows, write_store};
use crate::load::{Load, MIXED};
use crate::{IN_TIME, TURN, Window, conclude};
use reqwest::Method;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use tertulia_store::Table;

/// The node whose disk is at fault.
const SICK: usize = 1;
/// Sends and settlements that have to be acknowledged during a fault.
const WORK: usize = 200;
/// Messages that wait in the queue `still`, which only the test itself reads.
const STILL: usize = 300;
const GIB: u64 = 1 << 30;

/// Flips a bit of the first rows of each table in the files of a node that has stopped.
fn damage(store: &Path, tables: &[Table], rows: usize) {
    let whole = read_store(store);
    let mut image = whole.clone();
    for table in tables {
        let mut struck = 0;
        for row in stored_rows(&whole, *table).iter().take(rows) {
            for at in offsets_of(&whole, row) {
                image[at + row.len() - 1] ^= 1;
                struck += 1;
            }
        }
        assert!(struck > 0, "{table:?} has no row to damage");
    }
    write_store(store, &image);
}

/// Fills every table with rows that stay, whatever the clients do.
async fn fill_tables(load: &Load) {
    load.must(0, Method::PUT, "queues/still", json!({})).await;
    for batch in 0..STILL / 100 {
        let message = |n| json!({ "body": "still", "dedup_id": format!("{batch}-{n}"), "ttl_seconds": 3_600 });
        let wish = json!({ "messages": (0..100).map(message).collect::<Vec<_>>() });
        load.must(0, Method::POST, "queues/still/messages?durability=all", wish).await;
    }
    load.must(0, Method::PUT, "topics/kept", json!({})).await;
    load.must(0, Method::PUT, "topics/kept/subscriptions/s", json!({})).await;
    let wish = json!({ "messages": [{ "body": "leased" }] });
    load.must(0, Method::POST, "topics/kept/messages?durability=all", wish).await;
    let (leases, hour) = ("topics/kept/subscriptions/s/leases", json!({ "lease_seconds": 3_600 }));
    let (_, leased) = load.must(SICK, Method::POST, leases, hour.clone()).await;
    let lease = format!("{leases}/{}", leased["messages"][0]["receipt"].as_str().unwrap());
    load.must(SICK, Method::PATCH, &lease, hour).await;
}

/// Waits until the sick node's `/readyz`, another node's status, the log and a metric tell of a problem.
async fn is_told(cluster: &mut Cluster, load: &Load, words: &str, metric: &str) {
    let mut told = [false; 4];
    eventually(words, IN_TIME, async || {
        let (_, status) = load.must(0, Method::GET, "cluster", json!({})).await;
        told[0] |= cluster.says(SICK, 200).await["problems"].to_string().contains(words);
        told[1] |= status["problems"].to_string().contains(words);
        told[2] |= cluster.node(SICK).log().contains(words);
        told[3] |= cluster.metric(SICK, metric).await > Some(0.0);
        told == [true; 4]
    })
    .await;
}

/// Stops the sick node in order, so that all of its rows are in the tables, and starts it with damaged ones.
async fn restart_damaged(cluster: &mut Cluster, tables: &[Table], rows: usize) {
    cluster.node(SICK).terminate();
    assert!(cluster.node(SICK).ended());
    damage(&cluster.store(SICK), tables, rows);
    cluster.start(SICK).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_g18_g19_damaged_rows_of_every_table_stop_nothing_and_are_copied_anew() {
    use Table::*;
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    fill_tables(&load).await;
    let clients = load.begin(MIXED);
    restart_damaged(&mut cluster, &[Node, Records, Acceptors, Messages], 2).await;
    is_told(&mut cluster, &load, "tables were found damaged", "tertulia_metadata_damaged").await;
    let mut windows = vec![Window::of_work(&load, "damaged metadata".to_owned(), WORK).await];
    let of_streams = [Streams, Sizes, Grants, Attempts, Open, Marks, Identities];
    restart_damaged(&mut cluster, &of_streams, 10).await;
    is_told(&mut cluster, &load, "damaged on its disk; its log", "tertulia_streams_damaged").await;
    windows.push(Window::of_work(&load, "damaged streams".to_owned(), WORK).await);
    for path in ["queues/still", "topics/kept/subscriptions/s"] {
        load.must(SICK, Method::GET, path, json!({})).await;
    }
    eventually("all is copied anew", IN_TIME, async || {
        cluster.metric(SICK, "tertulia_streams_damaged").await == Some(0.0)
    })
    .await;

    // From here on every majority needs the node that was damaged.
    cluster.node(0).kill();
    windows.push(Window::of_work(&load, "another one killed".to_owned(), WORK).await);
    let (_, leased) =
        load.must(SICK, Method::POST, "topics/kept/subscriptions/s/leases", json!({})).await;
    assert_eq!(leased["messages"], json!([]), "the lease from before still runs");
    let mut taken = 0;
    eventually("all that waited comes", IN_TIME, async || {
        let take = json!({ "max_messages": 100, "auto_ack": true });
        let (_, some) = load.must(SICK, Method::POST, "queues/still/leases", take).await;
        taken += some["messages"].as_array().unwrap().len();
        taken >= STILL
    })
    .await;
    assert_eq!(taken, STILL);
    cluster.start(0).await;
    conclude(&load, clients, &windows).await;
}

/// The node's reserve is nearly all of the free disk, so a file of a GiB or two fills the disk for it alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r9_g19_a_full_disk_stops_nothing_and_its_node_catches_up() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    let disk = statvfs(cluster.folder(SICK)).unwrap();
    let reserve = (disk.f_bavail * disk.f_frsize).checked_sub(GIB).expect("a GiB of free disk");
    cluster.node(SICK).kill();
    cluster.start_with(SICK, "TERTULIA_STORE__RESERVE_BYTES", reserve.to_string()).await;
    let clients = load.begin(MIXED);
    let filler = cluster.folder(SICK).join("filler");
    fallocate(File::create(&filler).unwrap(), FallocateFlags::empty(), 0, 2 * GIB).unwrap();
    is_told(&mut cluster, &load, "its disk is full", "tertulia_store_full").await;
    let mut windows = vec![Window::of_work(&load, "one disk full".to_owned(), WORK).await];
    load.must(SICK, Method::PUT, "queues/still", json!({})).await;
    for at in 0..NODES {
        let wish = json!({ "messages": [{ "body": "still" }] });
        let (_, sent) = load.must(at, Method::POST, "queues/still/messages", wish).await;
        assert_eq!(sent["results"][0]["replicas"], 2, "through node {at}: {sent}");
    }
    std::fs::remove_file(filler).unwrap();
    eventually("the disk has room", IN_TIME, async || {
        cluster.metric(SICK, "tertulia_store_full").await == Some(0.0)
    })
    .await;
    cluster.node(0).kill();
    windows.push(Window::of_work(&load, "another one killed".to_owned(), WORK).await);
    let take = json!({ "max_messages": 10, "wait_seconds": 5 });
    let (_, taken) = load.must(SICK, Method::POST, "queues/still/leases", take).await;
    assert_eq!(taken["messages"].as_array().unwrap().len(), NODES, "{taken}");
    cluster.start(0).await;
    conclude(&load, clients, &windows).await;
}
