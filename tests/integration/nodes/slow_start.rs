//! A node whose store takes long to open.

use super::common::fault_disk::FaultDisk;
use super::common::process::Ports;
use std::sync::Arc;
use tertulia_node::config::Settings;
use tertulia_node::{Node, Parts, StartError};
use tertulia_security::ClusterSecret;
use tokio_util::sync::CancellationToken;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_are_answered_and_a_signal_is_heard_while_the_disk_stands_still() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (disk, ports, told) = (FaultDisk::new(), Ports::claim(), CancellationToken::new());
    disk.hold_sync();
    let secret = ClusterSecret::parse(&"A".repeat(44)).unwrap();
    let parts = Parts::system(Arc::new(disk.clone()), secret, Arc::new(String::new));
    let mut settings = Settings::default();
    (settings.http.listen, settings.http.tls) = (ports.address(0), false);
    let start = Node::start_unless(told.clone().cancelled_owned(), parts, settings);
    let probes = async {
        let held = disk.clone();
        tokio::task::spawn_blocking(move || held.wait_for_held_sync()).await.unwrap();
        let mut answers = Vec::new();
        for path in ["livez", "readyz"] {
            let Ok(answer) = reqwest::get(format!("http://{}/{path}", ports.address(0))).await
            else {
                continue;
            };
            answers.push((answer.status().as_u16(), answer.text().await.unwrap()));
        }
        told.cancel();
        answers
    };
    let (started, answers) = tokio::join!(start, probes);
    disk.cut_power();
    assert!(matches!(started, Err(StartError::GivenUp)));
    assert!(
        matches!(&answers[..], [(200, _), (503, why)] if why.contains("opens its store")),
        "{answers:?}"
    );
}
