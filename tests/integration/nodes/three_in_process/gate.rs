//! The mutation gate of the rules that coordinators follow.

use crate::common::gate::{Mutant, assert_caught, assert_documented};
use tertulia_base::rules::Rule;

const TESTS: [Mutant; 16] = [
    (Rule::OnlyReplicasVote, "r1_a_node_answering_in_place_of_a_member_has_no_vote"),
    (
        Rule::CorruptReplicasDoNotVote,
        "damaged::r8_a_replica_that_lost_its_grants_votes_only_after_copying_them",
    ),
    (
        Rule::IgnoreUnallocatedSequences,
        "numbers::r14_a_replica_that_claims_undrawn_numbers_has_no_vote_on_them",
    ),
    (
        Rule::FormerReplicasStartEmpty,
        "membership::r15_r10_what_a_node_no_longer_keeps_is_gone_and_no_number_comes_twice",
    ),
    (
        Rule::ExpiredLeasesAreNotDelivered,
        "r20_a_lease_that_expires_on_its_way_to_the_entry_node_is_not_handed_out",
    ),
    (
        Rule::ReleaseUndeliveredLeases,
        "r25_leases_are_withdrawn_if_the_answer_never_reaches_the_entry_node",
    ),
    (Rule::EmptyRequiresMajority, "r26_empty_means_that_a_majority_has_nothing"),
    (
        Rule::KeyedPublishSeesAllReaders,
        "topics::r36_a_keyed_publish_reaches_a_subscription_that_its_coordinator_missed",
    ),
    (
        Rule::OnlyReplicasGiveEvidence,
        "membership::r1_f15_a_node_that_is_no_replica_neither_votes_nor_gives_evidence",
    ),
    (Rule::KeyedAckRequiresMessage, "f23_an_ack_of_a_keyed_message_that_never_came_is_not_counted"),
    (
        Rule::KeyedReceiveIsIdempotent,
        "f26_a_keyed_receive_repeated_at_another_dispatcher_gets_what_the_dead_one_won",
    ),
    (Rule::AutoAckRequiresMajority, "f12_what_may_not_be_settled_is_not_handed_out_as_settled"),
    (Rule::ClosingGapsRequiresAllReplicas, "topics::f16_what_one_replica_has_missed_is_no_gap"),
    (Rule::CopyIdsDeriveFromSource, "topics::f17_a_copy_that_another_node_makes_again_is_the_same"),
    (
        Rule::StaleRecordsAreNotUsed,
        "records::f20_a_node_with_an_older_record_does_not_act_on_a_request_with_a_newer_one",
    ),
    (Rule::DropUnknownStreams, "records::r40_h49_nothing_is_kept_of_what_no_record_knows"),
];

#[test]
fn coordination_mutants_are_caught() {
    let caught = assert_caught("three_in_process", &TESTS, 4);
    println!("mutants of coordination {}, caught {caught}", TESTS.len());
    assert_eq!(caught, TESTS.len());
}

#[test]
fn docs_list_every_rule_and_its_test() {
    assert_documented(&TESTS, &Rule::COORDINATION);
}
