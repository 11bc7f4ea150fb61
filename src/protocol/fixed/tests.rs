//! Golden values of everything that this crate hashes. Nodes of different versions compare these
//! hashes, so a failure here calls for a new format and not for a new value.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::crdt::context::DotSet;
use crate::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId, SendKey};
use crate::failure::FailureKind;
use crate::layout::changes::{ChangePhase, LayoutCommand, LayoutTransition};
use crate::layout::members::InitialLayout;
use crate::layout::versions::{LayoutInit, LayoutMember};
use crate::message::envelope::DeadLetterReason;
use crate::op::{Seal, SealScope};
use crate::stream::{MessageId, ReaderFilter, SubscriptionSetInit};
use proptest::prelude::*;

const SEQUENCED: Dot = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(2), seq: 3 };
const KEYED: Dot = Dot::Keyed(KeyedId([6; 16]));
const READER: SubscriptionId = SubscriptionId([3; 16]);

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

proptest! {
    #[test]
    fn scalars_have_the_encoding_of_postcard(bits in any::<u64>(), shift in 0..64_u32) {
        let number = bits >> shift;
        let small = (number == 1, number as u8, number as u16);
        let large = (number as u32, number as usize, number);
        let signed = (bits.cast_signed() >> shift, i64::MIN, i64::MAX);

        let expected = postcard::to_stdvec(&(small, large, signed)).unwrap();
        prop_assert_eq!(encode(&[&small, &large, &signed], 0), expected);
    }
}

#[test]
fn derived_ids_match_golden_values() {
    let stream = Generation([1; 16]);
    let key = |key| hex(&DedupKey::new(stream, 2, UserId([3; 16]), key).0);
    assert_eq!(key(SendKey::Item("k", 4)), "b447299be2eb23410426199737776211");
    assert_eq!(key(SendKey::Dedup("k")), "1362555955c8aa348f618b2f4bc60c81");
    assert_eq!(key(SendKey::Shared("k", None)), "e7a452bd2f610bd3556240dbf332353d");
    assert_eq!(key(SendKey::Shared("k", Some("g"))), "c1100514583d42e464ebe3d8be25b677");
    assert_eq!(hex(&SEQUENCED.uuid(stream)), "fcbbb8983af24188a20a454ee03a9c2c");
    let window = DedupWindow::new(DedupKey([4; 16]), 25, 10);
    assert_eq!(hex(&window.message_id(&[8; 32]).0), "677c8a36e295f7d846833b88d1a7cb78");
    let copy = KEYED.derive_copy(LinkId([9; 16]), 2).key().unwrap();
    assert_eq!(hex(&copy.0), "86558c1dccb7ac8eb6a464efc0c86161");
    assert_eq!(hex(&KEYED.moved_id(stream, 2).0), "adff218f228dab6c0f05941ee2a9bb62");
    let id = MessageId::At((Hlc { wall_ms: 4, logical: 5, node: NodeId(1) }, SEQUENCED));
    assert_eq!(id.to_text(stream), "AAECAwQFAQ000Vs");
}

#[test]
fn repair_digests_match_golden_values() {
    let filter = ReaderFilter::InRecord("a".into());
    let filters = BTreeMap::from([(READER, filter)]);
    let backfilling = BTreeSet::from([READER]);
    let set = SubscriptionSetInit { version: 2, filters, backfilling, keep_epoch: 0 }.build();
    assert_eq!(set.fingerprint(), (2, 0xf2a0_be4c_5695_8368));

    let dots = DotSet::from_iter([SEQUENCED, KEYED]);
    let states = BTreeMap::from([((1_u32, true, 4_u64), dots)]);
    let seal = Seal { record_version: 7, scope: SealScope::All, name: "q".into() };
    let expected = "0101010401000102010303010606060606060606060606060606060607010171";
    assert_eq!(hex(&encode(&[&states, &seal], 0)), expected);
}

#[test]
fn layout_ids_match_golden_values() {
    let members = BTreeSet::from([NodeId(1), NodeId(2)]);
    assert_eq!(
        hex(&InitialLayout { version: 1, slots: 256, members }.hash()),
        "c96470b477bce8709e5244df7b1e303adadfa5eb6156b0655d8fa55212ec6f5e"
    );
    let node = NodeId(2);
    let zone = Some(Zone::parse("eu").unwrap());
    let members = BTreeMap::from([(NodeId(1), LayoutMember::new(node, 3, 4, zone))]);
    let change = Some(LayoutTransition {
        command: LayoutCommand::Join { node, weight: 4, zone },
        members: members.clone(),
        lost: BTreeSet::from([NodeId(7)]),
        start_version: 3,
        has_shrunk: true,
        phase: ChangePhase::Joint,
        copied: BTreeSet::from([node]),
    });
    let former_members = BTreeSet::from([NodeId(8)]);
    let layout = LayoutInit {
        version: 5,
        slots: 256,
        members,
        change,
        former_members,
        last_loss_version: 4,
    }
    .build();
    assert_eq!(layout.id().hash, 0xe5bf_9809_0ae8_2360);
}

#[test]
fn variants_match_golden_bytes() {
    let node = NodeId(9);
    let zone = None;
    let commands = vec![
        LayoutCommand::Replace { old: node, new: NodeId(8), zone },
        LayoutCommand::Drain(node),
        LayoutCommand::Remove(node),
        LayoutCommand::SetWeight { node, weight: 8 },
        LayoutCommand::Exclude(node),
        LayoutCommand::Rejoin(node),
        LayoutCommand::SetZone { node, zone },
    ];
    assert_eq!(hex(&encode(&[&commands], 0)), "07000908000209030904090805090609070900");
    let reasons = (DeadLetterReason::MaxFailures, DeadLetterReason::Poison);
    let failures = (FailureKind::Released, FailureKind::LeaseExpired, FailureKind::Unknown);
    let others = (ChangePhase::Copy, SealScope::Sends);
    assert_eq!(encode(&[&reasons, &failures, &others], 0), [0, 1, 0, 1, 3, 0, 0]);
}
