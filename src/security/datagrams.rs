//! Datagrams between nodes: sealed, so that none outside the cluster can read or forge one, and accepted
//! once each.

use super::ciphers::{self, NONCE_BYTES, TAG_BYTES};
use super::keys::{self, Keys};
use aes_gcm::Aes256Gcm;
use std::collections::BTreeMap;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

const FORMAT: u8 = 1;
/// What the seal is for; a seal for anything else does not open as a datagram.
const PURPOSE: &[u8; 17] = b"tertulia/1 gossip";
/// Format, key id, node, boot, random bits, count.
const HEADER_BYTES: usize = 1 + 4 + 4 * 8;
/// Senders whose counts are remembered: far more than a cluster has nodes. The one not heard for longest
/// makes room.
const SENDERS_MAX: usize = 1_024;
/// How far behind the highest count a datagram may come.
const WINDOW: u64 = 128;

/// Bytes by which a sealed datagram is longer than what it carries.
pub const DATAGRAM_SEAL_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// Names one subkey of the gossip key, as the clear header does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatagramSender {
    /// The node.
    pub node: NodeId,
    /// Its boot.
    pub boot: Boot,
    /// Random bits of this start: without them a node set back to an earlier boot by a restored
    /// snapshot would repeat nonces [F7].
    pub start: u64,
}

/// A sender that has shown itself genuine.
struct VerifiedSender {
    cipher: Aes256Gcm,
    epoch: u32,
    /// The highest count taken, and which of those before it: bit n is `highest - n`.
    highest: u64,
    taken: u128,
    /// When it was heard last, in datagrams.
    heard: u64,
}

/// Seals the datagrams of one node and boot, and opens those of the others.
pub struct DatagramSealer {
    key: Zeroizing<[u8; 32]>,
    key_id: u32,
    me: DatagramSender,
    /// Datagrams sealed so far. It is the nonce: no two under one subkey share one.
    count: u64,
    cipher: Option<(u32, Aes256Gcm)>,
    known: BTreeMap<DatagramSender, VerifiedSender>,
    opened: u64,
}

impl DatagramSealer {
    /// A sealer for this start of this node.
    #[must_use]
    pub fn new(keys: &Keys, node: NodeId, boot: Boot, rng: &dyn Rng) -> Self {
        let me = DatagramSender { node, boot, start: rng.u64() };
        let (key, key_id) = (keys.gossip.clone(), keys.id());
        let known = BTreeMap::new();
        Self { key, key_id, me, count: 0, cipher: None, known, opened: 0 }
    }

    /// Seals one; [`DATAGRAM_SEAL_BYTES`] longer.
    #[must_use]
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        let count = self.count;
        self.count += 1;
        let header = write_header(self.key_id, self.me, count);
        let epoch = epoch_of(count);
        let cipher = match self.cipher.take().filter(|(of, _)| *of == epoch) {
            Some((_, cipher)) => cipher,
            None => derive(&self.key, self.me, epoch),
        };
        let mut bytes = Vec::with_capacity(DATAGRAM_SEAL_BYTES + plain.len());
        bytes.extend_from_slice(&header);
        ciphers::seal_onto(&cipher, &nonce_of(count), &bind(&header), plain, &mut bytes);
        self.cipher = Some((epoch, cipher));
        bytes
    }

    /// What another node of this cluster sealed; `None` for anything else, for a datagram that was opened
    /// before, and for one that comes too late.
    #[must_use]
    pub fn open(&mut self, bytes: &[u8]) -> Option<(DatagramSender, Vec<u8>)> {
        let (header, sealed) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let (key_id, sender, count) = read_header(header)?;
        if key_id != self.key_id || sender == self.me {
            return None;
        }
        let epoch = epoch_of(count);
        let known = self.known.get(&sender).filter(|known| known.epoch == epoch);
        if known.is_some_and(|known| known.has_taken(count)) {
            return None;
        }
        let fresh = known.is_none().then(|| derive(&self.key, sender, epoch));
        let cipher = fresh.as_ref().or(known.map(|known| &known.cipher))?;
        let plain = ciphers::open(cipher, &nonce_of(count), &bind(header), sealed)?;
        // Only now: forged headers must not drive out genuine senders.
        self.take(sender, epoch, count, fresh)?;
        Some((sender, plain))
    }

    /// Notes a genuine datagram; `None` when its time is over.
    fn take(
        &mut self,
        sender: DatagramSender,
        epoch: u32,
        count: u64,
        fresh: Option<Aes256Gcm>,
    ) -> Option<()> {
        self.opened += 1;
        let heard = self.opened;
        if let Some(cipher) = fresh {
            let (highest, taken) = match self.known.get(&sender) {
                // A known sender that has gone on to its next subkey.
                Some(known) if known.has_taken(count) => return None,
                Some(known) => (known.highest, known.taken),
                None => (count, 0),
            };
            if self.known.len() >= SENDERS_MAX && !self.known.contains_key(&sender) {
                let oldest = self.known.iter().min_by_key(|(_, known)| known.heard);
                let oldest = oldest.map(|(sender, _)| *sender)?;
                self.known.remove(&oldest);
            }
            self.known.insert(sender, VerifiedSender { cipher, epoch, highest, taken, heard });
        }
        let known = self.known.get_mut(&sender)?;
        known.heard = heard;
        known.take(count);
        Some(())
    }
}

impl VerifiedSender {
    fn has_taken(&self, count: u64) -> bool {
        match self.highest.checked_sub(count) {
            None => false,
            Some(behind) => behind >= WINDOW || self.taken & (1 << behind) != 0,
        }
    }

    fn take(&mut self, count: u64) {
        match count.checked_sub(self.highest) {
            Some(ahead) => {
                self.taken = u32::try_from(ahead)
                    .ok()
                    .map_or(0, |by| self.taken.checked_shl(by).unwrap_or(0))
                    | 1;
                self.highest = count;
            }
            None => self.taken |= 1 << (self.highest - count),
        }
    }
}

fn derive(key: &[u8; 32], sender: DatagramSender, epoch: u32) -> Aes256Gcm {
    let info: [&[u8]; 5] = [
        PURPOSE,
        &sender.node.0.to_be_bytes(),
        &sender.boot.0.to_be_bytes(),
        &sender.start.to_be_bytes(),
        &epoch.to_be_bytes(),
    ];
    ciphers::cipher(&keys::subkey(key, &info))
}

/// A subkey seals 2^32 datagrams [F7].
fn epoch_of(count: u64) -> u32 {
    (count >> 32) as u32
}

fn nonce_of(count: u64) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[4..].copy_from_slice(&count.to_be_bytes());
    nonce
}

fn bind(header: &[u8; HEADER_BYTES]) -> [u8; PURPOSE.len() + HEADER_BYTES] {
    let mut bound = [0; PURPOSE.len() + HEADER_BYTES];
    bound[..PURPOSE.len()].copy_from_slice(PURPOSE);
    bound[PURPOSE.len()..].copy_from_slice(header);
    bound
}

fn write_header(key_id: u32, sender: DatagramSender, count: u64) -> [u8; HEADER_BYTES] {
    let mut header = [FORMAT; HEADER_BYTES];
    header[1..5].copy_from_slice(&key_id.to_be_bytes());
    let fields = [sender.node.0, sender.boot.0, sender.start, count];
    for (place, field) in header[5..].chunks_exact_mut(8).zip(fields) {
        place.copy_from_slice(&field.to_be_bytes());
    }
    header
}

fn read_header(header: &[u8; HEADER_BYTES]) -> Option<(u32, DatagramSender, u64)> {
    let (&FORMAT, rest) = header.split_first()? else { return None };
    let (key_id, fields) = rest.split_first_chunk::<4>()?;
    let mut fields =
        fields.chunks_exact(8).filter_map(|field| field.try_into().ok().map(u64::from_be_bytes));
    let (node, boot, start) = (fields.next()?, fields.next()?, fields.next()?);
    let sender = DatagramSender { node: NodeId(node), boot: Boot(boot), start };
    Some((u32::from_be_bytes(*key_id), sender, fields.next()?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ClusterSecret;
    use crate::keys::tests::{golden_keys, hex};
    use tertulia_base::rng::SystemRng;

    struct Sevens;
    impl Rng for Sevens {
        fn fill(&self, buffer: &mut [u8]) {
            buffer.fill(7);
        }
    }

    fn sealer(node: u64) -> DatagramSealer {
        DatagramSealer::new(&golden_keys(), NodeId(node), Boot(1), &SystemRng)
    }

    #[test]
    fn a_datagram_opens_at_another_node_once_and_never_at_its_own() {
        let (mut here, mut there) = (sealer(1), sealer(2));
        let sealed = here.seal(b"hi");
        assert_eq!(sealed.len(), 2 + DATAGRAM_SEAL_BYTES);
        let (sender, plain) = there.open(&sealed).unwrap();
        assert_eq!((sender.node, &plain[..]), (NodeId(1), &b"hi"[..]));
        assert!(there.open(&sealed).is_none(), "a replay");
        assert!(here.open(&sealed).is_none(), "a reflection");
    }

    #[test]
    fn whatever_order_each_is_taken_once_unless_it_comes_too_late() {
        let (mut here, mut there) = (sealer(1), sealer(2));
        let sealed: Vec<_> = (0..300u32).map(|at| here.seal(&at.to_be_bytes())).collect();
        for at in [5usize, 3, 100, 4, 227] {
            assert!(there.open(&sealed[at]).is_some(), "{at}");
            assert!(there.open(&sealed[at]).is_none(), "{at} again");
        }
        // 128 or more behind the highest: no longer remembered.
        assert!(there.open(&sealed[99]).is_none());
        assert!(there.open(&sealed[101]).is_some());
        assert!(there.open(&sealed[299]).is_some());
        assert!(there.open(&sealed[227]).is_none(), "taken before the window moved");
        assert!(there.open(&sealed[228]).is_some());
    }

    #[test]
    fn other_keys_bent_bytes_and_noise_never_open() {
        let (mut here, mut there) = (sealer(1), sealer(2));
        let others = Keys::derive(&ClusterSecret::generate(&SystemRng), "prod");
        let stranger = DatagramSealer::new(&others, NodeId(3), Boot(1), &SystemRng).seal(b"hi");
        assert!(there.open(&stranger).is_none());
        // Not even with our key's id in front.
        let mut posing = stranger;
        posing[1..5].copy_from_slice(&golden_keys().id().to_be_bytes());
        assert!(there.open(&posing).is_none());
        let sealed = here.seal(b"hi");
        for bit in 0..sealed.len() * 8 {
            let mut bent = sealed.clone();
            bent[bit / 8] ^= 1 << (bit % 8);
            assert!(there.open(&bent).is_none(), "bit {bit}");
        }
        for len in 0..sealed.len() {
            assert!(there.open(&sealed[..len]).is_none());
        }
        assert!(there.known.is_empty(), "nobody was believed");
        assert!(there.open(&sealed).is_some());
    }

    #[test]
    fn f7_two_starts_of_one_boot_have_different_keys() {
        let (one, two) = (sealer(1).seal(b"hi"), sealer(1).seal(b"hi"));
        assert_ne!(one[HEADER_BYTES..], two[HEADER_BYTES..]);
    }

    #[test]
    fn golden_bytes_of_a_datagram() {
        let mut sealer = DatagramSealer::new(&golden_keys(), NodeId(1), Boot(2), &Sevens);
        assert_eq!(hex(&sealer.seal(b"hi")), GOLDEN);
    }

    const GOLDEN: &str = "01424033650000000000000001000000000000000207070707070707070000000000000000\
                          c52276bdde586812f2dcda0f1eddf449f94c";
}
