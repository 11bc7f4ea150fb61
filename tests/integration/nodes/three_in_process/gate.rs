//! The mutation gate for the coordinator rules.

use common::gate::{Mutant, assert_caught, assert_complete};
use tertulia_base::rules::Rule;

const MUTANTS: [Mutant; 51] = [
    (Rule::TicksAreStoredInTheirWindow, "failover::h92_f61_tick_is_stored_only_in_its_window"),
    (Rule::OnlyReplicasVote, "r1_node_responding_in_place_of_member_has_no_vote"),
    (
        Rule::CorruptReplicasDoNotVote,
        "corruption::r8_replica_that_lost_grants_votes_only_after_resync",
    ),
    (
        Rule::IgnoreUnallocatedSequences,
        "sequences::r14_replica_claiming_unallocated_sequences_has_no_vote",
    ),
    (
        Rule::FormerReplicasStartEmpty,
        "membership::r15_r10_former_replica_drops_data_and_never_reuses_sequences",
    ),
    (Rule::ExpiredLeasesAreNotDelivered, "r20_lease_that_expires_in_transit_is_not_delivered"),
    (
        Rule::ExpiredLeasesAreNotDelivered,
        "timing::r20_lease_that_expires_during_the_vote_is_not_delivered",
    ),
    (Rule::ReleaseUndeliveredLeases, "r25_leases_are_withdrawn_if_response_is_lost"),
    (Rule::ReleaseUndeliveredLeases, "g3_minority_lease_is_withdrawn"),
    (Rule::EmptyRequiresMajority, "r26_empty_result_requires_majority"),
    (Rule::EmptyRequiresMajority, "probes::r26_probe_requires_majority"),
    (
        Rule::CursorsRequireCompleteLogs,
        "change_logs::h142_f98_cursor_is_void_after_an_overflow_or_a_reload",
    ),
    (
        Rule::UnmergedChunksAreRetried,
        "change_logs::h143_f99_dead_lettering_is_merged_after_the_local_lease_has_ended",
    ),
    (Rule::ReadsRequireCurrentLayout, "membership::h58_f27_browse_in_outdated_layout_fails"),
    (Rule::SendsRequireClusterTime, "key_conflicts::h63_f33_restarted_node_waits_for_cluster_time"),
    (Rule::DuplicatesRequireMajority, "key_conflicts::h85_f53_minority_message_has_no_duplicates"),
    (Rule::ContestedKeysHaveNoWinner, "key_conflicts::h105_f74_repair_creates_no_second_winner"),
    (
        Rule::RejectedExpiryIsPostponed,
        "timing::h64_f35_message_expired_only_on_dispatcher_is_delivered",
    ),
    (
        Rule::ReceivesFailOver,
        "offline::h65_f36_receive_fails_over_if_dispatcher_cannot_reach_peers",
    ),
    (
        Rule::UnhealthyNodesAreAvoided,
        "failover::h67_f38_operations_avoid_dispatcher_without_quorum",
    ),
    (
        Rule::UnhealthyNodesAreAvoided,
        "failover::h67_f38_receive_stops_waiting_for_frozen_dispatcher",
    ),
    (Rule::UnhealthyNodesAreAvoided, "failover::f38_split_vote_does_not_wait_for_frozen_replica"),
    (Rule::RetriedSendsKeepTheirId, "failover::h68_f39_send_without_id_is_not_retried"),
    (Rule::SendsFailOver, "failover::h103_f72_send_fails_over_if_dispatcher_cannot_reach_peers"),
    (
        Rule::KeyedPublishSeesAllReaders,
        "topics::r36_keyed_publish_reaches_subscription_unknown_to_coordinator",
    ),
    (
        Rule::OnlyReplicasGiveEvidence,
        "membership::r1_f15_non_replica_neither_votes_nor_serves_repair",
    ),
    (Rule::KeyedAckRequiresMessage, "f23_replica_missing_keyed_message_cannot_confirm_ack"),
    (Rule::KeyedReceiveIsIdempotent, "f26_keyed_receive_returns_same_lease_after_failover"),
    (Rule::KeyedReceiveIsIdempotent, "probes::f26_probe_finds_lease_of_earlier_attempt"),
    (
        Rule::KeyedReceivesAreSerialized,
        "keyed_receives::f43_overlapping_attempts_return_same_lease",
    ),
    (Rule::DeletionsRequireMajority, "purges::h116_f84_repeated_deletion_reaches_a_majority"),
    (
        Rule::RedrivesRequireMajority,
        "dead_letters::h117_f85_redrive_on_one_replica_is_not_complete",
    ),
    (Rule::MovesUseLatestSchedule, "moves::h118_f86_move_keeps_the_latest_schedule"),
    (
        Rule::ReadsMergeLeaseStates,
        "dead_letters::h119_f87_lookup_sees_a_dead_lettering_that_its_replica_missed",
    ),
    (Rule::WindowsRequireMajority, "key_conflicts::h120_f88_retry_does_not_extend_the_window"),
    (Rule::DeadlinesStartAtFirstAttempt, "key_conflicts::h121_f89_retry_keeps_the_deadlines"),
    (Rule::LookupsMergeSettlements, "retries::h122_f90_lookup_omits_a_message_whose_ack_it_missed"),
    (
        Rule::OneAttemptHoldsLeases,
        "keyed_receives::h73_r62_attempts_on_two_dispatchers_return_same_lease",
    ),
    (
        Rule::AcksPrecedeTheNextLease,
        "carried_acks::h107_f76_group_waits_for_ack_that_missed_a_majority",
    ),
    (Rule::AutoAckRequiresMajority, "f12_auto_ack_with_unknown_outcome_delivers_nothing"),
    (
        Rule::ClosingGapsRequiresAllReplicas,
        "topics::f16_forwarded_message_missed_by_one_replica_is_not_a_gap",
    ),
    (Rule::PendingMessagesKeepGapsOpen, "topics::h130_f97_pending_message_keeps_only_its_gap_open"),
    (Rule::UnseenMessagesKeepGapsOpen, "topics::h155_f110_late_message_keeps_its_gap_open"),
    (
        Rule::ForwardedIdsDeriveFromSource,
        "topics::f17_message_forwarded_by_two_nodes_is_deduplicated",
    ),
    (
        Rule::BackfillsPullFirst,
        "topics::h101_f70_replay_includes_message_that_its_coordinator_missed",
    ),
    (Rule::BackfillsWaitForRepair, "topics::h123_f91_replay_waits_for_corrupt_message"),
    (Rule::RepairSkipsBackfills, "topics::f120_repair_does_not_undo_a_partial_backfill"),
    (Rule::DiscardedMessagesAreForgotten, "sequences::h125_f92_discarded_copy_is_forwarded_again"),
    (Rule::StaleRecordsAreNotUsed, "records::f20_node_does_not_use_record_older_than_request"),
    (Rule::DropUnknownStreams, "records::r40_h49_stream_without_record_stores_nothing"),
    (Rule::DeletedStreamsAreNotWritten, "records::h104_f73_deleted_stream_is_not_written_again"),
];

#[test]
fn coordination_mutants_are_caught() {
    assert_caught("three_in_process", &MUTANTS, 8);
}

#[test]
fn every_rule_has_a_mutant() {
    assert_complete(&MUTANTS, &Rule::COORDINATION);
}
