//! Tests of what a preempted proposer concludes from a later version of its record.
use super::*;
use crate::proposer::{Proposal, to_outcome};

fn live_record(id: u8, version: u64, value: Value) -> Arc<Record> {
    Arc::new(Record { generation: generation(id), version, state: RecordState::Live, value })
}

fn may_have_won(own: &Arc<Record>, decided: Arc<Record>) -> bool {
    let proposal = Proposal { record: own, is_create: true };
    matches!(to_outcome(proposal, decided, true), Outcome::Lost { may_have_won: true, .. })
}

#[test]
fn creation_has_lost_if_too_few_versions_passed_to_delete_it() {
    for value in [queue(1, 1), topic(1), subscription(9, 1, None, Phase::Active)] {
        let own = live_record(1, 5, value.clone());
        let after_rival = |version| may_have_won(&own, live_record(2, version, value.clone()));
        assert_eq!([5, 6, 7, 8].map(after_rival), [false, false, false, true], "{value:?}");
        assert!(may_have_won(&own, live_record(1, 6, value)));
    }
}

#[test]
fn creation_may_have_won_if_its_record_needs_no_seal() {
    let own = live_record(1, 5, subscription(8, 1, None, Phase::Starting));
    let on_recreated_topic = live_record(2, 6, subscription(9, 1, None, Phase::Starting));
    assert!(may_have_won(&own, on_recreated_topic));

    let own = live_record(1, 5, user(1, false));
    assert!(may_have_won(&own, live_record(2, 7, user(2, false))));
}
