//! Tests a node whose store is slow to open.

use common::fault_disk::FaultDisk;
use common::process::Ports;
use std::sync::Arc;
use tertulia_node::config::Settings;
use tertulia_node::{Node, NodeDeps, StartError};
use tertulia_security::ClusterSecret;
use tokio_util::sync::CancellationToken;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_and_cancellation_work_while_disk_is_stalled() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let disk = FaultDisk::new();
    let ports = Ports::reserve();
    let cancel = CancellationToken::new();
    disk.hold_sync();
    let secret = ClusterSecret::parse(&"A".repeat(44)).unwrap();
    let deps = NodeDeps::system(Arc::new(disk.clone()), secret, Arc::new(String::new));
    let mut settings = Settings::default();
    settings.http.listen = ports.address(0);
    settings.http.plain_from = vec!["127.0.0.0/8".parse().unwrap()];
    let start = Node::start_with_cancel(cancel.clone(), deps, settings);
    let probes = async {
        let stalled_disk = disk.clone();
        tokio::task::spawn_blocking(move || stalled_disk.wait_for_held_sync()).await.unwrap();
        let mut responses = Vec::new();
        for path in ["livez", "readyz"] {
            let Ok(response) = reqwest::get(format!("http://{}/{path}", ports.address(0))).await
            else {
                continue;
            };
            responses.push((response.status().as_u16(), response.text().await.unwrap()));
        }
        cancel.cancel();
        responses
    };
    let (result, responses) = tokio::join!(start, probes);
    disk.cut_power();
    assert!(matches!(result, Err(StartError::Cancelled)));
    assert!(
        matches!(&responses[..], [(200, _), (503, body)] if body.contains("opening the store")),
        "{responses:?}"
    );
}
