//! The storage format of records. The key is the kind's byte followed by the name, and the value is
//! encoded with postcard. A node cannot start without the decided layout, so that record is kept in
//! the node table, whose rows are stored twice.

use super::catalog::Scan;
use super::registers::RegistersOpenError;
use sha2::{Digest as _, Sha256};
use std::ops::Bound;
use tertulia_base::ids::Generation;
use tertulia_protocol::record::{Kind, Record, RecordKey};
use tertulia_store::{Lookup, Row, RowOp, SurvivingRows, Table};

/// Version of the row format.
pub(super) const FORMAT: u8 = 1;

/// Key of the decided layout in [`Table::Node`].
const LAYOUT_KEY: &[u8] = b"layout";

/// Returns the byte that encodes a kind. These values are persisted, so they must never change.
fn kind_byte(kind: Kind) -> u8 {
    match kind {
        Kind::User => 0,
        Kind::Session => 1,
        Kind::ApiKey => 2,
        Kind::Queue => 3,
        Kind::FirstAdmin => 4,
        Kind::Topic => 5,
        Kind::Subscription => 6,
        Kind::SubscriptionSet => 7,
        Kind::Layout => 8,
        Kind::Schedule => 9,
        Kind::NamePolicy => 10,
    }
}

/// Encodes a row key. Rows of one kind are contiguous and sorted by name.
pub(super) fn row_key(key: &RecordKey) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.name.len());
    out.push(kind_byte(key.kind));
    out.extend_from_slice(&key.name);
    out
}

/// Returns the hash that selects a record's acceptors. All versions must agree on it.
pub(super) fn placement_key(key: &RecordKey) -> Generation {
    let hash = Sha256::digest(row_key(key));
    Generation(hash[..16].try_into().expect("the slice has 16 bytes"))
}

/// Decodes a row key.
pub(super) fn record_key(row_key: &[u8]) -> Result<RecordKey, RegistersOpenError> {
    let (byte, name) =
        row_key.split_first().ok_or(RegistersOpenError::UnknownKind { byte: None })?;

    let kinds = [
        Kind::User,
        Kind::Session,
        Kind::ApiKey,
        Kind::Queue,
        Kind::FirstAdmin,
        Kind::Topic,
        Kind::Subscription,
        Kind::SubscriptionSet,
        Kind::Layout,
        Kind::Schedule,
        Kind::NamePolicy,
    ];
    let kind = kinds
        .into_iter()
        .find(|kind| kind_byte(*kind) == *byte)
        .ok_or(RegistersOpenError::UnknownKind { byte: Some(*byte) })?;
    Ok(RecordKey::new(kind, name))
}

pub(super) fn encode(record: &Record) -> Vec<u8> {
    postcard::to_stdvec(record).expect("serializing a record cannot fail")
}

/// Returns the write that stores a decided record.
pub(super) fn put(key: &RecordKey, record: &Record) -> RowOp {
    let (table, key) = match key.kind {
        Kind::Layout => (Table::Node, LAYOUT_KEY.to_vec()),
        _ => (Table::Records, row_key(key)),
    };
    RowOp::Put { table, key: key.into(), tag: FORMAT, bytes: encode(record).into() }
}

/// Reads the decided layout, or `None` if the initial layout is still active. A corrupt row is an
/// error, because the node must not fall back to an earlier layout.
pub(super) fn read_layout(scan: &impl Scan) -> Result<Option<Record>, RegistersOpenError> {
    let mut layout = None;
    for (_, row) in scan(Table::Node, Bound::Included(LAYOUT_KEY), Bound::Included(LAYOUT_KEY), 1)?
    {
        let row = row.map_err(|_| RegistersOpenError::Corrupt { kind: Kind::Layout })?;
        layout = Some(decode(Kind::Layout, &row)?);
    }
    Ok(layout)
}

/// Returns whether the rows of a damaged store prove that the layout has never changed.
pub fn has_initial_layout(rows: &SurvivingRows) -> bool {
    rows.get(Table::Node, LAYOUT_KEY) == Lookup::Absent
}

/// Decodes a record from its row. `kind` is only used in errors.
pub(super) fn decode(kind: Kind, row: &Row) -> Result<Record, RegistersOpenError> {
    if row.tag != FORMAT {
        return Err(RegistersOpenError::UnknownFormat { kind, format: row.tag });
    }
    match postcard::take_from_bytes(&row.bytes) {
        Ok((record, [])) => Ok(record),
        _ => Err(RegistersOpenError::Corrupt { kind }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};
    use tertulia_base::ids::{ApiKeyId, NodeId, SessionId, SubscriptionId, UserId};
    use tertulia_base::names::Zone;
    use tertulia_protocol::layout::changes::{ChangePhase, LayoutCommand, LayoutTransition};
    use tertulia_protocol::layout::versions::{LayoutInit, LayoutMember};
    use tertulia_protocol::record::*;
    use tertulia_protocol::settings::{QueueConfig, SubscriptionConfig, TopicConfig};
    use tertulia_protocol::stream::{ReaderFilter, SubscriptionSetInit};

    fn unhex(text: &str) -> Vec<u8> {
        let byte = |offset| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap();
        (0..text.len()).step_by(2).map(byte).collect()
    }

    fn pattern() -> tertulia_base::names::NamePattern {
        tertulia_base::names::NamePattern::parse("a*").unwrap()
    }

    fn user() -> Value {
        let grant = Grant {
            permissions: BTreeSet::from([Permission::Send]),
            granted_by: "ana".into(),
            granted_ms: 1,
            grantee_name: "*".into(),
        };
        Value::User(
            UserInit {
                id: UserId([2; 16]),
                password: "$scrypt$x".into(),
                password_version: 3,
                admin: true,
                disabled: false,
                created_ms: 1_000,
                updated_ms: 2_000,
                sessions_epoch: 4,
                exempt_session: Some(SessionId([4; 16])),
                keys_epoch: 0,
                is_trusted: true,
                quotas: Default::default(),
                pattern_grants: BTreeMap::from([(Grantee::Everyone, [(pattern(), grant)].into())]),
            }
            .build(),
        )
    }

    fn session() -> Value {
        Value::Session(
            SessionInit {
                id: SessionId([4; 16]),
                user: UserId([2; 16]),
                user_name: "ana".into(),
                created_ms: 1_000,
                expires_ms: 2_000,
                address: "::1".into(),
                epoch: 4,
                is_address_bound: true,
                kernel_boot_id: 7,
                expires_boottime_ms: 9,
            }
            .build(),
        )
    }

    fn api_key() -> Value {
        Value::ApiKey(
            ApiKeyInit {
                id: ApiKeyId([5; 16]),
                user: UserId([2; 16]),
                user_name: "ana".into(),
                name: "ci".into(),
                created_ms: 1_000,
                expires_ms: Some(2_000),
                scopes: Some(BTreeSet::from([Permission::Send, Permission::Browse])),
                epoch: 0,
                names: Some(tertulia_protocol::record::NameLimits {
                    queues: BTreeSet::from([pattern()]),
                    topics: BTreeSet::new(),
                }),
                signing_secret: vec![9, 8, 7],
            }
            .build(),
        )
    }

    fn queue() -> Value {
        let grant = |permissions: &[Permission], name: &str| Grant {
            permissions: permissions.iter().copied().collect::<BTreeSet<_>>(),
            granted_by: "ana".into(),
            granted_ms: 1_500,
            grantee_name: name.into(),
        };
        Value::Queue(
            QueueInit {
                owner: UserId([2; 16]),
                config: QueueConfig { max_message_bytes: 1_024, ..QueueConfig::default() },
                deletion: DeletionState::Drain,
                data_key: vec![9, 8, 7],
                grants: BTreeMap::from([
                    (Grantee::Everyone, grant(&[Permission::Send], "*")),
                    (
                        Grantee::User(UserId([6; 16])),
                        grant(&[Permission::Receive, Permission::Manage], "eva"),
                    ),
                ]),
                created_ms: 1_000,
                updated_ms: 2_000,
                purges: 0,
                renewals: 0,
                tags: BTreeMap::from([("k".into(), "v".into())]),
                move_tasks: Default::default(),
                webhook: None,
            }
            .build(),
        )
    }

    fn topic() -> Value {
        let grant = Grant {
            permissions: BTreeSet::from([Permission::Publish, Permission::Subscribe]),
            granted_by: "ana".into(),
            granted_ms: 1_500,
            grantee_name: "*".into(),
        };
        Value::Topic(
            TopicInit {
                owner: UserId([2; 16]),
                config: TopicConfig {
                    retention_seconds: 60,
                    max_bytes: 5,
                    ..TopicConfig::default()
                },
                deletion: DeletionState::Discard,
                data_key: vec![9, 8, 7],
                grants: BTreeMap::from([(Grantee::Everyone, grant)]),
                created_ms: 1_000,
                updated_ms: 2_000,
                keep_epoch: 2,
            }
            .build(),
        )
    }

    fn subscription() -> Value {
        Value::Subscription(
            SubscriptionInit {
                topic: Generation([3; 16]),
                owner: UserId([2; 16]),
                config: SubscriptionConfig {
                    dead_letter_queue: Some("dead".into()),
                    paused: true,
                    max_renewal_seconds: 5,
                    ..SubscriptionConfig::default()
                },
                filter: Filter {
                    routing_key: Some("a.#".into()),
                    attributes: BTreeMap::from([("k".into(), "v".into())]),
                },
                start: Start::Earliest,
                deliver_to: Some(Target { name: "orders".into(), generation: Generation([7; 16]) }),
                phase: Phase::Active,
                renewals: 0,
                created_ms: 1_000,
                updated_ms: 2_000,
                webhook: Some(Box::new(
                    WebhookInit {
                        revision: Generation([5; 16]),
                        endpoint: vec![9, 8, 7],
                        max_in_flight: 10,
                        timeout_seconds: 30,
                        creator: TaskCreator {
                            user: UserId([2; 16]),
                            user_name: "ana".into(),
                            credential: CredentialId::Delegated,
                        },
                        updated_ms: 2_000,
                    }
                    .build(),
                )),
            }
            .build(),
        )
    }

    fn readers() -> Value {
        let filter = ReaderFilter::InRecord("new".into());
        let filters = BTreeMap::from([(SubscriptionId([9; 16]), filter)]);
        let backfilling = BTreeSet::from([SubscriptionId([8; 16])]);
        Value::SubscriptionSet(
            SubscriptionSetInit { version: 5, filters, backfilling, keep_epoch: 2 }.build(),
        )
    }

    fn layout() -> Value {
        let zone = Zone::parse("hall-1").ok();
        let member = |node, since| LayoutMember::new(NodeId(node), since, 1, zone);
        let members = BTreeMap::from([(NodeId(2), member(2, 1)), (NodeId(3), member(9, 2))]);
        let next = BTreeMap::from([(NodeId(2), member(8, 4)), (NodeId(3), member(9, 2))]);
        let change = LayoutTransition {
            command: LayoutCommand::Replace { old: NodeId(2), new: NodeId(8), zone },
            members: next,
            lost: BTreeSet::from([NodeId(2)]),
            start_version: 3,
            has_shrunk: false,
            phase: ChangePhase::Joint,
            copied: BTreeSet::from([NodeId(8)]),
        };
        let former_members = BTreeSet::from([NodeId(3)]);
        Value::Layout(
            LayoutInit {
                version: 4,
                slots: 256,
                members,
                change: Some(change),
                former_members,
                last_loss_version: 3,
            }
            .build(),
        )
    }

    fn schedule() -> Value {
        let cron = "@daily".into();
        let time_zone = "UTC".into();
        Value::Schedule(
            ScheduleInit {
                parent: RecordKey::new(Kind::Queue, "q"),
                stream: Generation([3; 16]),
                sender: UserId([2; 16]),
                sender_name: "ana".into(),
                timing: Timing { cron, time_zone, catch_up_seconds: 10, paused: true },
                active_since_ms: 5,
                message: vec![9, 8, 7],
                created_ms: 1_000,
                updated_ms: 2_000,
            }
            .build(),
        )
    }

    fn name_policy() -> Value {
        let owner = UserRef { id: UserId([6; 16]), name: "eva".into() };
        Value::NamePolicy(NamePolicyInit { reservations: [("a.".into(), owner)].into() }.build())
    }

    fn record(state: RecordState, value: Value) -> Record {
        Record { generation: Generation([1; 16]), version: 300, state, value }
    }

    #[test]
    fn placement_key_matches_golden_value() {
        let key = placement_key(&RecordKey::new(Kind::Queue, "q"));
        assert_eq!(key.0[..], unhex("908bec6bfdac34f4dda380172cddfdc8")[..]);
    }

    /// Every later release must be able to read what is on disk today.
    #[test]
    fn records_match_golden_bytes() {
        let cases = [
            (Kind::User, RecordState::Live, user(), USER),
            (Kind::Session, RecordState::Live, session(), SESSION),
            (Kind::ApiKey, RecordState::Live, api_key(), API_KEY),
            (Kind::Queue, RecordState::Sealed, queue(), QUEUE),
            (Kind::FirstAdmin, RecordState::Live, Value::FirstAdmin(UserId([2; 16])), FIRST_ADMIN),
            (Kind::Topic, RecordState::Sealed, topic(), TOPIC),
            (Kind::Subscription, RecordState::Live, subscription(), SUBSCRIPTION),
            (Kind::SubscriptionSet, RecordState::Live, readers(), READERS),
            (Kind::Layout, RecordState::Live, layout(), LAYOUT),
            (Kind::Schedule, RecordState::Live, schedule(), SCHEDULE),
            (Kind::NamePolicy, RecordState::Live, name_policy(), NAME_POLICY),
            (Kind::User, RecordState::Free, Value::Empty, FREE),
        ];
        for (kind, state, value, golden) in cases {
            let record = record(state, value);
            let stored = decode(kind, &Row { tag: FORMAT, bytes: unhex(golden).into() }).unwrap();
            assert_eq!(stored, record);
            assert_eq!(encode(&stored), unhex(golden), "{kind:?}");
        }
    }

    /// Returns the encoding of a value's optional fields, given the value without them.
    fn optional_bytes(plain: &Value, value: Value) -> Vec<u8> {
        let plain = encode(&record(RecordState::Live, plain.clone()));
        let record = record(RecordState::Live, value);
        let bytes = encode(&record);
        assert_eq!(postcard::from_bytes::<Record>(&bytes).unwrap(), record);

        // The last byte of the plain encoding is its number of optional fields.
        bytes.strip_prefix(&plain[..plain.len() - 1]).unwrap().to_vec()
    }

    /// Checks the bytes that an optional field adds: the number 1, its tag, its length and its value.
    macro_rules! assert_golden {
        ($plain:expr, $variant:ident.$field:ident = $value:expr, $golden:expr) => {
            let Value::$variant(mut value) = $plain else { unreachable!() };
            value.$field = $value;
            assert_eq!(optional_bytes(&$plain, Value::$variant(value)), unhex($golden));
        };
    }

    #[test]
    fn optional_fields_match_golden_bytes() {
        use tertulia_protocol::record::KeyRole;

        let owner = UserRef { id: UserId([6; 16]), name: "eva".into() };
        let owner_bytes = format!("01011501{}03657661", "06".repeat(16));
        let purge = tertulia_protocol::record::UnfinishedPurge { boundary: 5, count: 6 };

        assert_golden!(user(), User.work_epoch = 5, "01010105");
        assert_golden!(user(), User.is_creation_denied = true, "01020101");
        assert_golden!(api_key(), ApiKey.owner = Some(owner), &owner_bytes);
        assert_golden!(api_key(), ApiKey.role = KeyRole::Monitor, "01020101");
        assert_golden!(api_key(), ApiKey.role = KeyRole::Admin, "01020102");
        assert_golden!(api_key(), ApiKey.has_metrics_scope = true, "01030101");
        assert_golden!(api_key(), ApiKey.last_used_ms = Some(5), "0104020105");
        assert_golden!(queue(), Queue.webhook_approval = Approval::Epoch(5), "0101020005");
        assert_golden!(queue(), Queue.move_task_approval = Approval::Withheld, "01020101");
        assert_golden!(queue(), Queue.unfinished_purge = Some(purge), "010303010506");
        assert_golden!(topic(), Topic.purges = 5, "01020105");
        assert_golden!(subscription(), Subscription.unfinished_purge = Some(purge), "010203010506");
        assert_golden!(topic(), Topic.tags = [("k".into(), "v".into())].into(), "01010501016b0176");
        assert_golden!(subscription(), Subscription.approval = Approval::Withheld, "01010101");
        assert_golden!(schedule(), Schedule.approval = Approval::Epoch(5), "0101020005");
        assert_golden!(subscription(), Subscription.lacks_admin_role = true, "01040101");
        assert_golden!(schedule(), Schedule.lacks_admin_role = true, "01020101");
    }

    #[test]
    fn keys_match_golden_bytes() {
        let kinds = [
            Kind::User,
            Kind::Session,
            Kind::ApiKey,
            Kind::Queue,
            Kind::FirstAdmin,
            Kind::Topic,
            Kind::Subscription,
            Kind::SubscriptionSet,
            Kind::Layout,
            Kind::Schedule,
            Kind::NamePolicy,
        ];
        for (byte, kind) in (0u8..).zip(kinds) {
            let key = RecordKey::new(kind, "ana");
            assert_eq!(row_key(&key), [&[byte], b"ana".as_slice()].concat());
            assert_eq!(record_key(&row_key(&key)).unwrap(), key);
        }
        assert!(matches!(
            record_key(&[11]),
            Err(RegistersOpenError::UnknownKind { byte: Some(11) })
        ));
        assert!(matches!(record_key(&[]), Err(RegistersOpenError::UnknownKind { byte: None })));
    }

    #[test]
    fn decode_errors_name_the_record_kind() {
        let good = encode(&record(RecordState::Live, queue()));
        let row = |tag, bytes: &[u8]| Row { tag, bytes: bytes.to_vec().into() };
        let short = decode(Kind::Queue, &row(FORMAT, &good[..good.len() - 1])).unwrap_err();
        assert!(matches!(short, RegistersOpenError::Corrupt { kind: Kind::Queue }));
        let long = [&good[..], &[0]].concat();
        assert!(matches!(
            decode(Kind::Queue, &row(FORMAT, &long)),
            Err(RegistersOpenError::Corrupt { .. })
        ));
        let newer = decode(Kind::Queue, &row(2, &good)).unwrap_err();
        assert!(matches!(
            newer,
            RegistersOpenError::UnknownFormat { kind: Kind::Queue, format: 2 }
        ));
        assert!(newer.to_string().contains("Queue"));
    }

    const USER: &str = "01010101010101010101010101010101ac0200010202020202020202020202020202020209247363\
        727970742478030100e807d00f04010404040404040404040404040404040400010000000001000102612a010003616e6101012a00";
    const SESSION: &str = "01010101010101010101010101010101ac0200020404040404040404040404040404040402020202\
        02020202020202020202020203616e61e807d00f033a3a310401070900";
    const API_KEY: &str = "01010101010101010101010101010101ac0200030505050505050505050505050505050502020202\
        02020202020202020202020203616e61026369e80701d00f0102000300010102612a000309080700";
    const QUEUE: &str = "01010101010101010101010101010101ac0201040202020202020202020202020202020202020080\
        100c020b626573745f6566666f727401030908070200010003616e61dc0b012a0106060606060606060606\
        06060606060602010203616e61dc0b03657661e807d00f000001016b017600000000";
    const FIRST_ADMIN: &str =
        "01010101010101010101010101010101ac02000502020202020202020202020202020202";
    const TOPIC: &str = "01010101010101010101010101010101ac0201060202020202020202020202020202020202040078\
        0b000a0303090807010002040503616e61dc0b012ae807d00f0200";
    const SUBSCRIPTION: &str = "01010101010101010101010101010101ac0200070303030303030303030303030303030302020202\
        020202020202020202020202030d0204646561640e01010f000a0103612e2301016b01760101066f726465\
        7273070707070707070707070707070707070100e807d00f0105050505050505050505050505050505\
        030908070a1e0202020202020202020202020202020203616e6103d00f0000";
    const READERS: &str = "01010101010101010101010101010101ac02000805010909090909090909090909090909090901\
        036e657701080808080808080808080808080808080200";
    const LAYOUT: &str = "01010101010101010101010101010101ac02000904800202020201010000010668616c6c2d3103090201\
        0000010668616c6c2d3101000208010668616c6c2d3102020804010000010668616c6c2d310309020100\
        00010668616c6c2d310102030001010801030300";
    const SCHEDULE: &str = "01010101010101010101010101010101ac02000a030171030303030303030303030303030303\
        030202020202020202020202020202020203616e6106406461696c79035554430a010503090807e807d00f00";
    const NAME_POLICY: &str = "01010101010101010101010101010101ac02000b0102612e\
        060606060606060606060606060606060365766100";
    const FREE: &str = "01010101010101010101010101010101ac020200";
}
