//! The lines of the snapshot in [`super::formats`] that are computed instead of read from the source.

use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, Incarnation, NodeId, RequesterId, SubscriptionId, UserId};
use tertulia_broker::objects::subscriptions::link_names;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, Dot};
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::lease::DeliveryRules;
use tertulia_protocol::message::envelope::{ClearFields, Envelope, Header};
use tertulia_protocol::message::format::Format;
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, OpHeader, Purpose, ReleaseOutcome, Seal, SealScope, SettleAction,
    SettleItem, SettleOp, StoreOp,
};
use tertulia_protocol::settings::{
    Change, DeliveryChange, Kind, QueueChange, Setting, TopicChange,
};
use tertulia_protocol::stream::{
    Chunk, LoadedStream, Position, RangeSums, ReaderFilter, StoreLimits, Stream, StreamKind,
    SubscriptionSet,
};

const NODE: NodeId = NodeId(1);
const READERS: [SubscriptionId; 2] = [SubscriptionId([3; 16]), SubscriptionId([4; 16])];
const HEADER: OpHeader = OpHeader {
    stream: Generation([0; 16]),
    record_version: 1,
    view: ViewId { version: 1, hash: 0 },
};
const LIMITS: StoreLimits = StoreLimits { dedup_window_ms: 1_000, bytes_max: 0 };
const NOW_MS: u64 = 1;

pub(super) fn describe() -> Vec<String> {
    let mut lines = describe_hashes();
    lines.extend(describe_settings::<QueueChange>());
    lines.extend(describe_settings::<TopicChange>());
    lines.extend(describe_settings::<DeliveryChange>());
    lines.push(format!("value tick key = {:x?}", DedupKey::for_tick(HEADER.stream, 60_000).0));
    lines.push(format!("value SNS subscription = {}", link_names::unreserved_name("a")));
    lines.push(format!("value shared link name = {}", link_names::shared_name("a")));
    lines.push(format!("value personal link name = {}", link_names::personal_name("a", "b")));
    lines
}

/// Returns a line for each setting, with what determines whether a stored value can be decoded.
fn describe_settings<C: Change>() -> Vec<String> {
    let to_line = |setting: &Setting| {
        let kind = match setting.kind {
            Kind::Integer { .. } => format!("i{}", setting.bits),
            Kind::Boolean => "bool".to_owned(),
            Kind::QueueName => "text".to_owned(),
            Kind::Text { length_max, .. } => format!("text up to {length_max}"),
            Kind::Choice { values, .. } => values.join(" | "),
        };
        format!("setting {} {:02} {} ({kind})", C::OBJECT, setting.tag, setting.name)
    };
    C::SETTINGS.iter().map(to_line).collect()
}

/// Returns what replicas compare.
fn describe_hashes() -> Vec<String> {
    let mut topic = topic();
    topic.start_hashing(1, usize::MAX);
    let comparison = topic.compare(NOW_MS).unwrap();

    // Every bucket that is not empty differs from these sums.
    let range = RangeSums { from: Chunk::FIRST, to: Chunk::End, sums: vec![0; 1_000] };
    let listing = comparison.list_ranges(&[range]).remove(0);
    let hashes: Vec<u64> = listing.chunks.iter().map(|it| it.1).collect();
    vec![
        format!("value chunk hashes = {hashes:x?}"),
        format!("value chunk buckets = {:?}", listing.buckets),
        format!("value chunk digest = {:x}", comparison.digest()),
    ]
}

/// Returns a sealed topic whose numbered messages span two chunks. It also has a pending and a
/// settled keyed message, and dead letters.
fn topic() -> Stream {
    let rules = |_: SubscriptionId| DeliveryRules::UNLIMITED;
    let loaded = LoadedStream::default();
    let mut topic = Stream::load(NODE, Incarnation(1), StreamKind::Topic, loaded, 0, &rules);
    let filters = READERS.iter().map(|id| (*id, ReaderFilter::All)).collect();
    let set = SubscriptionSet { version: 1, filters, ..SubscriptionSet::default() };
    topic.merge_subscriptions(&set, &rules, NOW_MS);

    let mut envelopes = vec![keyed_envelope(0), keyed_envelope(1)];
    envelopes.extend((0..300_u32).map(|it| envelope(2 + it, topic.next_dot(it.into()), None)));
    let positions: Vec<Position> =
        envelopes.iter().map(|it| (it.header.hlc, it.header.dot)).collect();
    let op = StoreOp { header: HEADER, envelopes, closed: DotSet::new() };
    topic.store(&op, LIMITS, NOW_MS, true).unwrap();

    let poison = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    settle(&mut topic, READERS[0], positions[0], SettleAction::Ack);
    settle(&mut topic, READERS[1], positions[0], SettleAction::Ack);
    settle(&mut topic, READERS[0], positions[1], poison);
    settle(&mut topic, READERS[0], positions[2], poison);
    settle(&mut topic, READERS[1], positions[3], SettleAction::Ack);
    assert_eq!(topic.with_reader(READERS[0], |it| it.dead_dots(usize::MAX)).unwrap().len(), 2);
    assert!(READERS.iter().all(|id| !topic.is_pending(*id, positions[0].1)));
    topic.apply_seal(Seal { record_version: 7, scope: SealScope::Sends, name: "t".into() });
    topic
}

fn keyed_envelope(key: u8) -> Arc<Envelope> {
    let window = DedupWindow::new(DedupKey([key; 16]), NOW_MS, LIMITS.dedup_window_ms);
    envelope(key.into(), Dot::Keyed(window.message_id(&[0; 32])), Some(window))
}

fn envelope(logical: u32, dot: Dot, dedup: Option<DedupWindow>) -> Arc<Envelope> {
    let position = (Hlc { wall_ms: NOW_MS, logical, node: NODE }, dot);
    let header = Header::new(position, UserId([0; 16]), [0; 32]);
    let header = Header { dedup, set_version: 1, matched: READERS.to_vec(), ..header };
    let fields = ClearFields { format: Format::V1, header, original: None };
    Arc::new(Envelope::new(fields, [0; 12], b"sealed"))
}

/// Leases a message for the first time, and settles it.
fn settle(stream: &mut Stream, reader: SubscriptionId, position: Position, action: SettleAction) {
    let counter = stream.with_reader(reader, |it| it.leases().next_counter());
    let requester = RequesterId(u128::from(counter).to_le_bytes());
    let lease = LeaseOp {
        header: HEADER,
        reader,
        requester,
        holder: "ana".into(),
        purpose: Purpose::Deliver,
        counter,
        duration_ms: 1_000,
        dots: vec![LeaseDot::without_payload(position)],
        failures: Vec::new(),
    };
    stream.lease(&lease, NOW_MS, NOW_MS).unwrap();
    let item =
        SettleItem { position, requester, counter, receive_count: 1, failure_count: 0, action };
    let reasons = BTreeMap::new();
    let op = SettleOp { header: HEADER, reader, check_only: false, items: vec![item], reasons };
    stream.settle(&op, NOW_MS, NOW_MS).unwrap();
}
