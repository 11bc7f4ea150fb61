//! RPC frames between nodes, and the server that handles them.

use super::with_alloc_limit;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::env::SystemSpawn;
use tertulia_base::format::FormatLevel;
use tertulia_net::health::HealthTracker;
use tertulia_net::rpc::{Class, Frame, Handler, serve};
use tokio::io::AsyncWriteExt as _;

/// The traffic class under test, chosen because it has the lowest limit on concurrent calls.
const CLASS: Class = Class::Repair;

/// Interprets the input both as a single frame and as the entire byte stream of a connection.
pub fn check(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let frame = with_alloc_limit(4 * input.len() + 1_024, || Frame::decode(&bytes));
    if let Some(frame) = frame {
        let mut bytes = BytesMut::new();
        frame.clone().encode(&mut bytes);
        assert!(bytes.len() <= input.len());
        assert_eq!(Frame::decode(&bytes.freeze()), Some(frame));
    }
    check_connection(input);
}

/// Returns the calls in `input`, stopping at the first frame that is malformed or is a response.
fn parse_calls(mut input: &[u8]) -> Vec<(u16, Bytes)> {
    let mut calls = Vec::new();
    while let Some((len, rest)) = input.split_first_chunk::<4>() {
        let Some((frame, rest)) = rest.split_at_checked(u32::from_be_bytes(*len) as usize) else {
            break;
        };
        match Frame::decode(&Bytes::copy_from_slice(frame)) {
            Some(Frame::Call { kind, body, .. }) => calls.push((kind, body)),
            Some(Frame::Cancel { .. } | Frame::Heartbeat { .. }) => {}
            Some(Frame::FormatLevel(level)) if level <= FormatLevel::LATEST => {}
            Some(Frame::Response { .. } | Frame::Health { .. } | Frame::FormatLevel(_)) | None => {
                break;
            }
        }
        input = rest;
    }
    calls
}

/// Decrements the count of in-flight calls when dropped.
struct InFlightGuard(Arc<AtomicUsize>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Checks that the server handles only calls that were sent, stays within the concurrency limit,
/// and leaves no call running after the connection closes.
fn check_connection(input: &[u8]) {
    let handled = Arc::new(Mutex::new(Vec::new()));
    let in_flight = Arc::new(AtomicUsize::new(0));
    let handler = |kind: u16| {
        let handled = handled.clone();
        let in_flight = in_flight.clone();
        let handler: Handler = Arc::new(move |body: Bytes, _: Duration| {
            handled.lock().unwrap().push((kind, body));
            assert!(
                in_flight.fetch_add(1, Ordering::SeqCst) < CLASS.calls_max(),
                "too many concurrent calls"
            );
            let in_flight = InFlightGuard(in_flight.clone());
            Box::pin(async move {
                let _guard = in_flight;
                std::future::pending().await
            })
        });
        (kind, handler)
    };
    let handlers = Arc::new(BTreeMap::from([handler(0), handler(1)]));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let (mut client, server) = tokio::io::duplex(input.len().max(1));
        client.write_all(input).await.unwrap();
        client.shutdown().await.unwrap();
        serve(
            Box::new(server),
            CLASS,
            Default::default(),
            handlers,
            HealthTracker::default(),
            Arc::new(SystemSpawn),
        )
        .await;
    });
    drop(runtime);
    assert_eq!(in_flight.load(Ordering::SeqCst), 0, "a call outlived its connection");
    let handled = handled.lock().unwrap();
    let mut sent = parse_calls(input).into_iter();
    assert!(
        handled.iter().all(|call| sent.any(|other| other == *call)),
        "handled a call that was never sent"
    );
}
