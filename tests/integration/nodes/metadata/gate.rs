//! The mutation gate of names, rights and credentials.

use crate::common::gate::{Mutant, assert_caught, assert_documented};
use tertulia_base::rules::Rule;

const TESTS: [Mutant; 8] = [
    (Rule::RevocationsReachAllNodes, "f3_a_revocation_waits_for_a_member_that_is_away"),
    (Rule::VersionsNeverRestart, "rules::f8_a_name_made_anew_is_newer_than_all_that_it_was"),
    (
        Rule::UnknownIsNotDeleted,
        "rules::f28_that_the_homes_know_nothing_of_a_queue_does_not_end_it",
    ),
    (
        Rule::PasswordCacheIsVersioned,
        "rules::f21_a_password_that_a_node_remembers_dies_with_its_version",
    ),
    (
        Rule::DataIsKeyedByGeneration,
        "rules::r39_h48_what_a_node_kept_of_a_deleted_queue_is_not_in_the_new_one",
    ),
    (Rule::CachedRecordsExpire, "r42_a_node_that_is_cut_off_fails_closed"),
    (
        Rule::UpdatesUseLatestVersion,
        "rules::r43_h52_grants_given_and_taken_through_all_nodes_at_once_all_count",
    ),
    (
        Rule::LongPollsAreReauthorized,
        "rules::r45_h54_a_waiting_receive_gets_nothing_after_a_logout_at_another_node",
    ),
];

#[test]
fn metadata_mutants_are_caught() {
    // Two at once: each is three whole nodes.
    let caught = assert_caught("names", &TESTS, 2);
    println!("mutants of names {}, caught {caught}", TESTS.len());
    assert_eq!(caught, TESTS.len());
}

#[test]
fn docs_list_every_rule_and_its_test() {
    assert_documented(&TESTS, &Rule::METADATA);
}
