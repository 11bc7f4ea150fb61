//! One of three disks is silently corrupted or fills up while clients use all nodes.

use crate::cluster::{Cluster, NODES};
use crate::load::{Load, MIXED};
use crate::{CLUSTER_LOCK, FaultWindow, TIMEOUT, drain_and_check};
use common::eventually::eventually;
use common::rows::{find_row_offsets, read_store, stored_rows, write_store};
use reqwest::Method;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use tertulia_store::Table;

/// The node with the faulty disk.
const FAULTY_NODE: usize = 1;
/// Number of sends and settlements that must be acknowledged during a fault.
const ACKS_PER_FAULT: usize = 200;
/// Number of messages in the queue `still`, which the load clients do not use.
const IDLE_MESSAGES: usize = 300;
const GIB: u64 = 1 << 30;

/// Flips a bit in the first rows of each table, in the files of a stopped node.
fn corrupt_rows(store: &Path, tables: &[Table], rows: usize) {
    let original = read_store(store);
    let mut image = original.clone();
    for table in tables {
        let mut corrupted = 0;
        for row in stored_rows(&original, *table).iter().take(rows) {
            for offset in find_row_offsets(&original, row) {
                image[offset + row.len() - 1] ^= 1;
                corrupted += 1;
            }
        }
        assert!(corrupted > 0, "{table:?} has no row to corrupt");
    }
    write_store(store, &image);
}

/// Fills every table with rows that persist regardless of what the clients do.
async fn fill_tables(load: &Load) {
    load.call_ok(0, Method::PUT, "queues/still", json!({})).await;
    for batch in 0..IDLE_MESSAGES / 100 {
        let message = |n| json!({ "body": "still", "dedup_id": format!("{batch}-{n}"), "ttl_seconds": 3_600 });
        let request = json!({ "messages": (0..100).map(message).collect::<Vec<_>>() });
        load.call_ok(0, Method::POST, "queues/still/messages?durability=all", request).await;
    }
    load.call_ok(0, Method::PUT, "topics/kept", json!({})).await;
    load.call_ok(0, Method::PUT, "topics/kept/subscriptions/s", json!({})).await;
    let request = json!({ "messages": [{ "body": "leased" }] });
    load.call_ok(0, Method::POST, "topics/kept/messages?durability=all", request).await;
    let leases = "topics/kept/subscriptions/s/leases";
    let long_lease = json!({ "lease_seconds": 3_600 });
    let (_, leased) = load.call_ok(FAULTY_NODE, Method::POST, leases, long_lease.clone()).await;
    let lease = format!("{leases}/{}", leased["messages"][0]["receipt"].as_str().unwrap());
    load.call_ok(FAULTY_NODE, Method::PATCH, &lease, long_lease).await;
}

/// Waits until a problem appears in the faulty node's `/readyz`, log and metrics, and in another
/// node's cluster status.
async fn wait_for_problem(cluster: &mut Cluster, load: &Load, text: &str, metric: &str) {
    let mut is_reported = [false; 4];
    eventually(text, TIMEOUT, async || {
        let (_, status) = load.call_ok(0, Method::GET, "cluster", json!({})).await;
        is_reported[0] |=
            cluster.wait_for_readyz(FAULTY_NODE, 200).await["problems"].to_string().contains(text);
        is_reported[1] |= status["problems"].to_string().contains(text);
        is_reported[2] |= cluster.node(FAULTY_NODE).log().contains(text);
        is_reported[3] |= cluster.metric(FAULTY_NODE, metric).await > Some(0.0);
        is_reported == [true; 4]
    })
    .await;
}

/// Stops the faulty node gracefully, so that all its rows are in the tables, corrupts some of them,
/// and restarts it.
async fn restart_with_corrupt_rows(cluster: &mut Cluster, tables: &[Table], rows: usize) {
    cluster.node(FAULTY_NODE).terminate();
    assert!(cluster.node(FAULTY_NODE).wait_for_exit());
    corrupt_rows(&cluster.store_dir(FAULTY_NODE), tables, rows);
    cluster.start(FAULTY_NODE).await;
}

/// Covers G18 and G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_rows_in_every_table_are_repaired_without_outage() {
    use Table::*;
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap().await;
    let load = Load::new(&cluster).await;
    fill_tables(&load).await;
    let clients = load.start_clients(MIXED);
    restart_with_corrupt_rows(&mut cluster, &[Node, Records, Acceptors, Messages], 2).await;
    eventually("the metadata is restored", TIMEOUT, async || {
        cluster.metric(FAULTY_NODE, "tertulia_store_repairs_total").await > Some(0.0)
            && cluster.metric(FAULTY_NODE, "tertulia_metadata_corrupt").await == Some(0.0)
    })
    .await;
    let mut windows = vec![
        FaultWindow::until_acknowledged(&load, "corrupt metadata".to_owned(), ACKS_PER_FAULT).await,
    ];
    let stream_tables = [Streams, Sizes, Grants, Attempts, Pending, DeliveryMeta, DedupKeys];
    restart_with_corrupt_rows(&mut cluster, &stream_tables, 10).await;
    wait_for_problem(
        &mut cluster,
        &load,
        "corrupt on disk; see the node's log",
        "tertulia_streams_corrupt",
    )
    .await;
    windows.push(
        FaultWindow::until_acknowledged(&load, "corrupt streams".to_owned(), ACKS_PER_FAULT).await,
    );
    for path in ["queues/still", "topics/kept/subscriptions/s"] {
        load.call_ok(FAULTY_NODE, Method::GET, path, json!({})).await;
    }
    eventually("all corrupt streams are resynced", TIMEOUT, async || {
        cluster.metric(FAULTY_NODE, "tertulia_streams_corrupt").await == Some(0.0)
    })
    .await;

    // From here on, every majority includes the repaired node.
    cluster.node(0).kill();
    windows.push(
        FaultWindow::until_acknowledged(&load, "another node killed".to_owned(), ACKS_PER_FAULT)
            .await,
    );
    let (_, leased) = load
        .call_ok(FAULTY_NODE, Method::POST, "topics/kept/subscriptions/s/leases", json!({}))
        .await;
    assert_eq!(leased["messages"], json!([]), "the earlier lease must still be active");
    let mut received = 0;
    eventually("all idle messages are delivered", TIMEOUT, async || {
        let request = json!({ "max_messages": 100, "auto_ack": true });
        let (_, response) =
            load.call_ok(FAULTY_NODE, Method::POST, "queues/still/leases", request).await;
        received += response["messages"].as_array().unwrap().len();
        received >= IDLE_MESSAGES
    })
    .await;
    assert_eq!(received, IDLE_MESSAGES);
    cluster.start(0).await;
    drain_and_check(&load, clients, &windows).await;
}

/// The node's reserve is set to cover all but 1 GiB of the free space. A 2 GiB file then makes the
/// disk appear full to that node only. Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_causes_no_outage_and_node_catches_up() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap().await;
    let load = Load::new(&cluster).await;
    let disk = statvfs(cluster.node_dir(FAULTY_NODE)).unwrap();
    let reserve = (disk.f_bavail * disk.f_frsize)
        .checked_sub(GIB)
        .expect("the test needs at least 1 GiB of free disk space");
    cluster.node(FAULTY_NODE).kill();
    cluster.start_with(FAULTY_NODE, "TERTULIA_STORE__RESERVE_BYTES", reserve.to_string()).await;
    let clients = load.start_clients(MIXED);
    let filler = cluster.node_dir(FAULTY_NODE).join("filler");
    fallocate(File::create(&filler).unwrap(), FallocateFlags::empty(), 0, 2 * GIB).unwrap();
    wait_for_problem(&mut cluster, &load, "the disk is full", "tertulia_store_full").await;
    let mut windows = vec![
        FaultWindow::until_acknowledged(&load, "one disk full".to_owned(), ACKS_PER_FAULT).await,
    ];
    load.call_ok(FAULTY_NODE, Method::PUT, "queues/still", json!({})).await;
    for node in 0..NODES {
        let request = json!({ "messages": [{ "body": "still" }] });
        let (_, sent) = load.call_ok(node, Method::POST, "queues/still/messages", request).await;
        assert_eq!(sent["results"][0]["replicas"], 2, "send to node {node}: {sent}");
    }
    std::fs::remove_file(filler).unwrap();
    eventually("the disk has free space again", TIMEOUT, async || {
        cluster.metric(FAULTY_NODE, "tertulia_store_full").await == Some(0.0)
    })
    .await;
    cluster.node(0).kill();
    windows.push(
        FaultWindow::until_acknowledged(&load, "another node killed".to_owned(), ACKS_PER_FAULT)
            .await,
    );
    // The node may still be catching up, so one receive need not return all messages.
    let mut received = 0;
    while received < NODES {
        let request = json!({ "max_messages": 10, "wait_seconds": 5 });
        let (_, response) =
            load.call_ok(FAULTY_NODE, Method::POST, "queues/still/leases", request).await;
        let count = response["messages"].as_array().unwrap().len();
        assert!(count > 0, "only {received} of {NODES} messages were delivered");
        received += count;
    }
    assert_eq!(received, NODES);
    cluster.start(0).await;
    drain_and_check(&load, clients, &windows).await;
}
