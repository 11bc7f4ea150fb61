//! Frames between nodes, and the end that answers them.

use super::within;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::seams::SystemSpawn;
use tertulia_net::rpc::{Class, Frame, Handler, serve};
use tokio::io::AsyncWriteExt as _;

/// The class with the fewest calls at once.
const CLASS: Class = Class::Repair;

/// The input is a frame, and it is all that comes over a connection.
pub fn laws(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let frame = within(4 * input.len() + 1_024, || Frame::decode(&bytes));
    if let Some(frame) = frame {
        let mut bytes = BytesMut::new();
        frame.encode(&mut bytes);
        assert!(bytes.len() <= input.len());
        assert_eq!(Frame::decode(&bytes.freeze()), Some(frame));
    }
    connection(input);
}

/// The calls that an honest reader finds, up to the first thing that is none.
fn calls(mut input: &[u8]) -> Vec<(u16, Bytes)> {
    let mut calls = Vec::new();
    while let Some((len, rest)) = input.split_first_chunk::<4>() {
        let Some((frame, rest)) = rest.split_at_checked(u32::from_be_bytes(*len) as usize) else {
            break;
        };
        match Frame::decode(&Bytes::copy_from_slice(frame)) {
            Some(Frame::Call { kind, body, .. }) => calls.push((kind, body)),
            Some(Frame::Cancel { .. } | Frame::Beat { .. }) => {}
            Some(Frame::Answer { .. }) | None => break,
        }
        input = rest;
    }
    calls
}

/// A call that is being answered.
struct UnderWay(Arc<AtomicUsize>);

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// No call is answered that was not made, and never more than may be at once; none is left when
/// the connection has ended.
fn connection(input: &[u8]) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let under_way = Arc::new(AtomicUsize::new(0));
    let handler = |kind: u16| {
        let (seen, under_way) = (seen.clone(), under_way.clone());
        let handler: Handler = Arc::new(move |body: Bytes, _: Duration| {
            seen.lock().unwrap().push((kind, body));
            assert!(under_way.fetch_add(1, Ordering::SeqCst) < CLASS.calls_max(), "too many");
            let under_way = UnderWay(under_way.clone());
            Box::pin(async move {
                let _under_way = under_way;
                std::future::pending().await
            })
        });
        (kind, handler)
    };
    let handlers = Arc::new(BTreeMap::from([handler(0), handler(1)]));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let (mut far, near) = tokio::io::duplex(input.len().max(1));
        far.write_all(input).await.unwrap();
        far.shutdown().await.unwrap();
        serve(Box::new(near), CLASS, handlers, Arc::new(SystemSpawn)).await;
    });
    drop(runtime);
    assert_eq!(under_way.load(Ordering::SeqCst), 0, "a call outlives its connection");
    let (seen, mut made) = (seen.lock().unwrap(), calls(input).into_iter());
    assert!(seen.iter().all(|call| made.any(|other| other == *call)), "nobody made that call");
}
