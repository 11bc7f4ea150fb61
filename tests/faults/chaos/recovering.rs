//! Most disks of a cluster are lost; the data of one member becomes a cluster of its own.

use crate::cluster::{Cluster, NODES};
use crate::common::eventually::eventually;
use crate::common::fault_disk::image_of;
use crate::common::reply::Reply;
use crate::common::rows::{read_store, write_store};
use crate::load::Load;
use crate::{IN_TIME, TURN};
use reqwest::Method;
use serde_json::json;
use std::time::{Duration, Instant};

/// Takes all messages that are there, for good.
async fn taken(load: &Load, at: usize) -> Vec<String> {
    let take = json!({ "max_messages": 10, "auto_ack": true, "wait_seconds": 1 });
    let (_, taken) = load.must(at, Method::POST, "queues/kept/leases", take).await;
    let bodies = taken["messages"].as_array().unwrap().iter();
    bodies.map(|it| it["body"].as_str().unwrap().to_owned()).collect()
}

async fn fence(load: &Load, at: usize) -> u64 {
    let take = json!({ "max_messages": 1, "lease_seconds": 1 });
    let (_, taken) = load.must(at, Method::POST, "queues/kept/leases", take).await;
    taken["messages"][0]["fence"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g17_what_one_member_of_three_has_becomes_a_cluster_of_its_own() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    load.must(0, Method::PUT, "queues/kept", json!({})).await;
    let wish = json!({ "messages": [{ "body": "one" }, { "body": "two" }] });
    load.must(0, Method::POST, "queues/kept/messages?durability=all", wish).await;
    let before = fence(&load, 1).await;
    let (_, old) = load.must(0, Method::GET, "cluster", json!({})).await;

    // The member that is left says which are away, and how to go on, though no user can log in any more.
    let last = NODES - 1;
    let away = [load.id_of(0).await, load.id_of(1).await];
    (0..last).for_each(|at| cluster.node(at).kill());
    let why = cluster.says(last, 503).await["detail"].as_str().unwrap().to_owned();
    assert!(away.iter().all(|node| why.contains(node)) && why.contains("cluster recover"), "{why}");
    for at in 0..last {
        cluster.start(at).await;
        cluster.says(at, 200).await;
    }

    // As long as the others can go on, a recovery is refused.
    cluster.node(last).kill();
    let refused = cluster.recover(last, &[]).await.unwrap_err();
    assert!(refused.contains("2 of the other members answer"), "{refused}");
    cluster.node(0).kill();
    let refused = cluster.recover(last, &[]).await.unwrap_err();
    assert!(refused.contains("start it instead"), "{refused}");

    cluster.wipe(0);
    cluster.wipe(1);
    let lost = Instant::now();
    let told = cluster.recover(last, &[]).await.unwrap();
    assert!(told.contains("queues and topics: 4") && told.contains("cluster of its own"), "{told}");
    cluster.start(last).await;
    cluster.says(last, 200).await;
    let load = load.again(last).await;
    load.must(last, Method::PUT, "queues/new", json!({})).await;
    println!(
        "chaos: a cluster goes on {} ms after most disks were lost",
        lost.elapsed().as_millis()
    );
    let (_, new) = load.must(last, Method::GET, "cluster", json!({})).await;
    assert_ne!((&new["cluster_id"], &new["node"]), (&old["cluster_id"], &old["node"]));
    eventually("the lease from before lapses", IN_TIME, async || {
        let (_, queue) = load.must(last, Method::GET, "queues/kept", json!({})).await;
        queue["stats"]["ready"] == 2
    })
    .await;
    assert!(fence(&load, last).await > before, "fences rise");

    // New nodes join as they join any cluster.
    for at in 0..last {
        cluster.start(at).await;
        let node = cluster.says(at, 503).await["node"].as_str().unwrap().to_owned();
        let order = json!({ "kind": "join", "node": node });
        load.must(last, Method::POST, "cluster/layout/changes", order).await;
        cluster.says(at, 200).await;
    }
    eventually("all have joined", IN_TIME, async || {
        let ask = (None, IN_TIME);
        let reply = load.call(last, Method::GET, "cluster/layout", None, ask).await;
        matches!(reply, Reply::Answer(200, layout) if layout["change"].is_null()
            && layout["members"].as_array().unwrap().len() == NODES)
    })
    .await;
    cluster.node(last).kill();
    eventually("both are there", IN_TIME, async || {
        let (_, queue) = load.must(0, Method::GET, "queues/kept", json!({})).await;
        queue["stats"]["ready"] == 2
    })
    .await;
    let mut bodies = taken(&load, 0).await;
    bodies.sort_unstable();
    assert_eq!(bodies, ["one", "two"]);
}

async fn send(load: &Load, at: usize, body: &str, durability: &str) {
    let wish = json!({ "messages": [{ "body": body }] });
    let path = format!("queues/kept/messages?durability={durability}");
    load.must(at, Method::POST, &path, wish).await;
}

/// Two members have acknowledged what the third never heard of. Then only the third one's disk can go on,
/// and the stores of the others can still be read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g17_what_goes_on_takes_in_what_only_other_copies_have() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    load.must(0, Method::PUT, "queues/kept", json!({})).await;
    send(&load, 0, "one", "all").await;
    let last = NODES - 1;
    cluster.node(last).kill();
    send(&load, 0, "two", "quorum").await;
    load.must(0, Method::PATCH, "queues/kept", json!({ "max_failures": 7 })).await;
    load.must(0, Method::PUT, "topics/late", json!({})).await;
    load.must(0, Method::PUT, "topics/late/subscriptions/mine", json!({})).await;
    let news = json!({ "messages": [{ "body": "news" }] });
    load.must(0, Method::POST, "topics/late/messages", news).await;
    cluster.kill_all();

    let nonsense = cluster.folder(0).join("nonsense");
    write_store(&nonsense, &image_of([&vec![7; 1 << 20], &[7; 100]]));
    let refused = cluster.recover(last, &[nonsense]).await.unwrap_err();
    assert!(refused.contains("nonsense") && refused.contains("nothing was changed"), "{refused}");
    let other = cluster.store(0);
    let told = cluster.recover(last, std::slice::from_ref(&other)).await.unwrap();
    assert!(told.contains("4 names, 2 messages"), "{told}");
    // A second run changes nothing.
    let told = cluster.recover(last, &[other]).await.unwrap();
    assert!(told.contains("0 names, 0 messages"), "{told}");
    cluster.start(last).await;
    cluster.says(last, 200).await;
    let load = load.again(last).await;
    let (_, kept) = load.must(last, Method::GET, "queues/kept", json!({})).await;
    assert_eq!(kept["config"]["max_failures"], 7, "{kept}");
    let take = json!({ "max_messages": 10, "auto_ack": true });
    let path = "topics/late/subscriptions/mine/leases";
    let (_, news) = load.must(last, Method::POST, path, take).await;
    assert_eq!(news["messages"][0]["body"], "news", "{news}");
    let mut bodies = taken(&load, last).await;
    bodies.sort_unstable();
    assert_eq!(bodies, ["one", "two"]);
}

/// Three disks are restored, each from another moment. In whatever order the nodes start, the two older
/// ones find out, and none answers with less than it had acknowledged. The latest one goes on when the
/// operator decides that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r4_g17_three_older_copies_never_go_on_by_themselves_in_whatever_order_they_start() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    load.must(0, Method::PUT, "queues/kept", json!({})).await;
    let mut copies = Vec::new();
    for at in 0..NODES {
        cluster.node(at).kill();
        copies.push(read_store(&cluster.store(at)));
        cluster.start(at).await;
        cluster.says(at, 200).await;
        send(&load, at, &at.to_string(), "all").await;
    }
    let (last, orders) =
        (NODES - 1, [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]]);
    for order in orders {
        cluster.kill_all();
        for (at, copy) in copies.iter().enumerate() {
            write_store(&cluster.store(at), copy);
            // With this file, the older ones would set their stores aside and wait instead of exiting.
            drop(std::fs::remove_file(cluster.folder(at).join("data/member")));
        }
        for at in order {
            cluster.begin(at);
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        eventually("the older ones end", IN_TIME, async || {
            !cluster.node(0).runs() && !cluster.node(1).runs()
        })
        .await;
        assert!(cluster.node(last).runs(), "{order:?}");
        eventually("it says what leads on", IN_TIME, async || {
            let said = cluster.says(last, 503).await;
            said["detail"].as_str().unwrap().contains("cluster recover")
        })
        .await;
    }
    cluster.kill_all();
    cluster.recover(last, &[cluster.store(0), cluster.store(1)]).await.unwrap();
    cluster.start(last).await;
    cluster.says(last, 200).await;
    let load = load.again(last).await;
    let mut bodies = taken(&load, last).await;
    bodies.sort_unstable();
    assert_eq!(bodies, ["0", "1"], "the third was sent after all copies were made");
}

/// A machine was copied with its disk, and the copy is started beside it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r4_g17_a_copy_of_a_node_does_not_start_beside_it() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let at = NODES - 1;
    cluster.says(at, 200).await;
    cluster.node(at).kill();
    write_store(&cluster.store(at + NODES), &read_store(&cluster.store(at)));
    cluster.start(at).await;
    cluster.says(at, 200).await;
    let mut copy = cluster.begin_copy(at);
    eventually("the copy ends", IN_TIME, async || !copy.runs()).await;
    assert!(!copy.ended() && cluster.node(at).runs(), "{}", copy.log());
    cluster.says(at, 200).await;
}
