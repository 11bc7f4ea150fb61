//! Datagrams of gossip: from strangers, and from members that send anything.

use super::{OURS, Sevens, THEIRS, bent, within};
use chitchat::transport::Transport as _;
use chitchat::{ChitchatMessage, Serializable as _};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits::DATAGRAM_BYTES_MAX;
use tertulia_base::seams::Datagrams;
use tertulia_net::membership::SealedTransport;
use tertulia_security::{DATAGRAM_SEAL_BYTES, DatagramSealer, Keys};

const HERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

fn sealer(keys: &Keys, node: u64) -> DatagramSealer {
    DatagramSealer::new(keys, NodeId(node), Boot(1), &Sevens)
}

pub fn laws(input: &[u8]) {
    let mut us = sealer(&OURS, 1);
    assert!(within(4_096, || us.open(input)).is_none(), "it was made up");
    let (changes, plain) = input.split_at(input.len().min(6));
    assert!(us.open(&sealer(&THEIRS, 2).seal(plain)).is_none(), "it is another cluster's");
    let sealed = sealer(&OURS, 2).seal(plain);
    let bent = bent(&sealed, changes);
    assert_eq!(us.open(&bent).is_some(), bent == sealed, "it was changed");
    if bent != sealed {
        assert!(us.open(&sealed).is_some_and(|(_, opened)| opened == plain));
    }
    assert!(us.open(&sealed).is_none(), "it came before");
    members(input);
}

/// The input is datagrams of a member, each with its length before it. Whatever they are, what
/// another member says afterwards is heard.
fn members(input: &[u8]) {
    let (mut mad, mut sane) = (sealer(&OURS, 2), sealer(&OURS, 3));
    let mut datagrams = VecDeque::new();
    let mut rest = input;
    while let Some((len, behind)) = rest.split_first_chunk::<2>() {
        let len =
            usize::from(u16::from_be_bytes(*len)) % (DATAGRAM_BYTES_MAX - DATAGRAM_SEAL_BYTES);
        let (plain, behind) = behind.split_at(len.min(behind.len()));
        datagrams.push_back(mad.seal(plain));
        rest = behind;
    }
    // The number of the message, the number of the piece, and how many there are.
    let whole = [&[0, 0, 0, 9, 0, 1][..], &ChitchatMessage::BadCluster.serialize_to_vec()].concat();
    datagrams.push_back(sane.seal(&whole));
    let transport = SealedTransport::new(Box::new(Line(Mutex::new(datagrams))), sealer(&OURS, 1));
    let mut socket = transport.open(HERE).now_or_never().unwrap().unwrap();
    let mut last = None;
    while let Some(heard) = socket.recv().now_or_never() {
        last = Some(heard.unwrap().1);
    }
    assert_eq!(last, Some(ChitchatMessage::BadCluster));
}

/// Datagrams that are there already; then nothing comes any more.
struct Line(Mutex<VecDeque<Vec<u8>>>);

impl Datagrams for Line {
    fn send<'a>(&'a self, _: &'a [u8], _: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn receive<'a>(
        &'a self,
        buffer: &'a mut [u8],
    ) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(async {
            let next = self.0.lock().unwrap().pop_front();
            let Some(next) = next else { return std::future::pending().await };
            buffer[..next.len()].copy_from_slice(&next);
            Ok((next.len(), HERE))
        })
    }

    fn local_addr(&self) -> SocketAddr {
        HERE
    }
}
