//! Rules that are broken on purpose, to see whether the tests of this folder notice it. The simulation and the exploration cannot break them.

#![allow(clippy::disallowed_methods, reason = "it breaks rules on purpose")]

use palisade_proto::mutant::{Mutant, break_rule};

use crate::{
    adoption, budget, copies, disturbances, drills, generations, last_run, migration, neighbours,
    orders_under_way as offs, outside, owed_power_on, power, power_down, quorum, readings, restarts, sites,
    split_brain, standby_timeout, voters, without_quorum,
};

#[test]
fn a_broken_rule_fails_its_test() {
    // A rule is broken for the whole process, and `cargo test` runs other tests in this one. So the test runs again, alone.
    const ALONE: &str = "PALISADE_TEST_IS_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = again
            .args(["--exact", "mutants::a_broken_rule_fails_its_test"])
            .env(ALONE, "yes")
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&ended.stdout);
        assert!(output.contains("ok. 1 passed"), "{output}");
        return;
    }
    for mutant in Mutant::IN_REGRESSION_TESTS {
        let test: fn() = match mutant {
            Mutant::DelayForEver => disturbances::ce63_a_link_that_flaps_raises_an_alarm_and_ends_in_a_fence,
            Mutant::DelayForOff => disturbances::ce63_only_a_host_that_is_not_off_is_waited_for,
            Mutant::RemediesAtOnce => disturbances::ce64_a_check_has_time_to_recover_from_a_disturbance,
            Mutant::WatchdogBoundWithoutPatience | Mutant::WatchdogChangesUnheard => {
                disturbances::ce65_the_watchdog_is_fed_without_a_quorum_as_long_as_all_members_have_heard
            }
            Mutant::WatchdogOldBoundCounts => {
                disturbances::ce65_a_bound_from_before_this_process_proves_nothing
            }
            Mutant::LeavesUnflushed => {
                disturbances::ce67_a_host_leaves_instead_of_being_reset_once_its_writes_have_ended
            }
            Mutant::StatementOutlives => {
                disturbances::ce68_a_confirmation_that_the_witness_has_refuted_never_counts
            }
            Mutant::UnmanagedRestarts => {
                disturbances::an_unmanaged_workload_is_left_alone_until_it_is_managed_again
            }
            Mutant::LastRunOutlivesQuorum => {
                last_run::safe_1_a_workload_that_stopped_before_the_loss_waits_for_the_lost_host
            }
            Mutant::LastRunOutlivesMigration => {
                last_run::safe_1_a_guest_that_was_migrated_away_waits_for_the_lost_host
            }
            Mutant::LastRunIgnoresClaim => {
                last_run::safe_1_a_workload_waits_for_a_lost_host_that_has_claimed_it
            }
            Mutant::LastRunCountsStray => last_run::safe_1_a_stray_that_was_killed_waits_for_the_lost_host,
            Mutant::LastRunNotPreferred => {
                last_run::the_coordinator_places_a_workload_where_it_last_ran_while_a_host_is_lost
            }
            Mutant::UnmanagedNotAdopted => {
                adoption::a_workload_that_is_started_by_hand_after_a_reboot_is_left_alone
            }
            Mutant::AdoptedBesideClaim => adoption::safe_1_a_workload_that_another_host_holds_is_not_adopted,
            Mutant::HandedBackUnseen => {
                adoption::safe_1_a_workload_that_is_handed_back_before_the_next_look_runs_once
            }
            Mutant::JoiningHostIgnored => {
                adoption::safe_1_a_start_waits_for_a_joining_host_that_may_run_the_workload
            }
            Mutant::JoiningKeepsAdopted => {
                adoption::safe_1_a_joining_host_kills_a_workload_that_the_members_may_start
            }
            Mutant::ShutDownPoweredOn => {
                power::hosts_that_a_power_failure_has_taken_come_back_if_the_configuration_says_so
            }
            Mutant::MigratedStopsGently => {
                migration::safe_1_a_guest_that_was_not_migrated_is_killed_if_the_other_host_may_run_it
            }
            Mutant::UnprovenFenceUnwritten => budget::safe_8_a_fence_counts_although_its_agent_has_crashed,
            Mutant::DrillCounts => {
                drills::safe_8_a_drill_counts_neither_in_the_budget_nor_towards_a_quarantine
            }
            Mutant::SilentHasNoAddress => neighbours::the_mac_addresses_of_a_dead_host_are_remembered,
            Mutant::CopyTakeoverStoredFirst | Mutant::CopyPlainCounter => {
                copies::safe_13_a_takeover_is_stored_only_once_the_other_copy_knows_it
            }
            Mutant::CopyCountsUnwaited | Mutant::CopyRemovalStoredFirst | Mutant::CopyToldFirst => {
                copies::safe_13_a_primary_goes_on_without_a_copy_and_counts_it_again_step_by_step
            }
            Mutant::CopyEmptyCounts | Mutant::CopyOwnEmptyCounts | Mutant::CopySuccessorForgotten => {
                copies::safe_13_after_a_power_failure_only_the_newest_sync_set_counts
            }
            Mutant::CopyRestartForgets | Mutant::CopyMembersStore => {
                copies::safe_13_a_restarted_agent_knows_that_its_copy_was_left_out
            }
            Mutant::OldGenerationTakesOver => {
                generations::safe_13_a_life_of_an_older_generation_does_not_take_over
            }
            Mutant::StandbyUnpromised => {
                standby_timeout::safe_13_a_primary_goes_on_only_without_a_standby_that_has_promised
            }
            Mutant::CopySuccessorUnheard => copies::safe_13_a_successor_is_removed_only_when_it_is_heard,
            Mutant::CopyOldNoticeCounts => copies::safe_13_a_notice_that_has_changed_since_decides_nothing,
            Mutant::CopyOpenLearns => copies::safe_13_an_open_copy_is_closed_before_it_is_left_out,
            Mutant::CopyDeadSpeak => copies::safe_13_a_delayed_word_of_a_dead_host_changes_no_sync_set,
            Mutant::CopyNewcomerTakes => copies::safe_13_a_host_that_joins_takes_no_sync_set,
            Mutant::CopyRemadeWhileNamed => copies::safe_13_a_copy_that_counts_is_not_made_anew,
            Mutant::SiteChangesLive | Mutant::SiteChangeUnwritten => {
                sites::rule_3_a_host_counts_by_the_former_sites_too_until_all_members_have_the_new_ones
            }
            Mutant::SiteChangeOldWord => sites::rule_3_a_heartbeat_from_before_the_change_shows_no_agreement,
            Mutant::SiteDataIgnored => {
                sites::rule_4_the_site_with_the_only_complete_copy_asks_first_and_all_hosts_agree_on_it
            }
            Mutant::SiteNeighbourUnasked => {
                sites::rule_12_a_cold_start_has_the_neighbour_read_a_host_at_the_other_site
            }
            Mutant::PowerDownTakesWork => power_down::workloads_move_only_to_hosts_that_stay_on,
            Mutant::PowerDownUnordered | Mutant::PowerDownUnlimited | Mutant::PowerDownLasts => {
                power_down::workloads_stop_in_order_within_the_deadline_and_return_if_the_hosts_stay_on
            }
            Mutant::PowerDownLosesWrites => power_down::an_asynchronous_copy_gets_every_write_first,
            Mutant::CopyLossAfterBoot => copies::safe_13_a_host_that_has_booted_alone_accepts_no_loss,
            Mutant::CopyLossUntold => {
                copies::safe_13_the_configuration_accepts_the_loss_of_the_last_writes_only
            }
            Mutant::OwedOnlyByProof => {
                owed_power_on::ce69_a_host_that_leaves_before_it_goes_off_is_powered_on
            }
            Mutant::OwedUnwritten => {
                owed_power_on::ce69_the_power_is_still_owed_after_a_restart_of_the_agent_or_the_host
            }
            Mutant::OwedUntold => owed_power_on::ce69_the_other_members_take_over_what_a_dead_one_owed,
            Mutant::ReadingsNeedQuorum => owed_power_on::ce71_the_readings_after_an_order_need_no_quorum,
            Mutant::VotersUnasked | Mutant::VotesUndated => {
                voters::ce70_a_witness_that_has_voted_for_no_other_host_ends_the_wait
            }
            Mutant::VotersOfAnotherElectorate => {
                voters::ce70_the_voters_of_a_smaller_electorate_rule_nothing_out
            }
            Mutant::WatchdogBoundUnwritten => restarts::ce72_the_wait_for_a_watchdog_begins_anew_and_ends,
            Mutant::BootDatesFences => restarts::ce72_a_fence_from_before_the_boot_keeps_its_age,
            Mutant::DeadRunsUntold => {
                split_brain::ce73_a_host_that_is_counted_as_dead_with_a_workload_raises_the_alarm
            }
            Mutant::RivalWithoutQuorumWins => {
                split_brain::ce73_a_side_without_a_quorum_gives_way_to_one_that_serves
            }
            Mutant::StaysOffForEver => power_down::a_host_that_is_on_again_is_not_said_to_stay_off,
            Mutant::SiteAlarmsEach => sites::rule_8_a_site_that_stays_dark_has_one_alarm,
            Mutant::SiteSuspectTooLong => {
                sites::rule_10_the_survivors_must_get_the_witness_before_their_grace_ends
            }
            Mutant::PowerHasDeadline => offs::a_slow_bmc_gets_one_order_and_nobody_is_called,
            Mutant::OffUntold | Mutant::OffUnwritten => {
                offs::ce57_an_order_is_told_until_it_cannot_take_effect_any_more_also_by_a_restarted_agent
            }
            Mutant::OffIgnored => offs::ce57_a_host_that_is_told_kills_its_workloads_and_leaves,
            Mutant::OffAdmitted => offs::ce57_a_host_that_is_about_to_lose_its_power_is_not_admitted,
            Mutant::OneLookFindsOff => {
                offs::ce58_after_a_time_without_a_quorum_a_host_only_looks_until_an_order_would_have_come
            }
            Mutant::ColdReadsOnce | Mutant::ColdUnordered | Mutant::ColdIgnoresWitness => {
                offs::ce56_a_cold_start_needs_two_readings_the_witness_and_an_order
            }
            Mutant::ColdOffAtOnce => {
                offs::ce58_a_cold_start_holds_the_consent_for_a_while_before_it_powers_a_host_off
            }
            Mutant::TwiceGoesOn => {
                split_brain::ce59_of_two_members_that_run_one_workload_the_higher_one_kills_it
            }
            Mutant::TwiceOverwrites => {
                copies::safe_13_the_copy_of_a_workload_that_has_run_twice_follows_nobody
            }
            Mutant::RemovedUnclaimed | Mutant::OutsideLeftBehind => {
                outside::ce60_a_removed_workload_stays_claimed_until_no_member_has_it
            }
            Mutant::MigratedRestarts => {
                outside::ce61_a_guest_that_was_migrated_away_starts_nowhere_until_it_is_back
            }
            Mutant::IdleHostReset => quorum::a_host_that_runs_nothing_leaves_before_its_watchdog_resets_it,
            Mutant::WatchdogBoundUnshortened => {
                quorum::the_short_bound_is_announced_only_for_a_shortened_watchdog
            }
            Mutant::OutletOffCountsAtOnce => {
                readings::ce75_an_outlet_stays_off_before_that_counts_and_before_the_power_returns
            }
            Mutant::UnsentOrderCounts => readings::an_order_that_was_never_sent_uses_no_budget,
            Mutant::ReturnedDeviceFencesAtOnce => {
                readings::ce78_a_bmc_that_answers_again_gives_its_host_the_delay_once_more
            }
            Mutant::OneOffIsEnough => without_quorum::ce76_nothing_is_ordered_while_one_silent_host_has_power,
            Mutant::IsolatedSurvivorGoesOn => {
                without_quorum::ce76_a_host_that_may_have_been_isolated_joins_anew
            }
            Mutant::SurvivorLeavesVote => {
                without_quorum::ce77_the_only_member_asks_for_the_vote_of_the_witness_and_does_not_need_it
            }
            Mutant::DisarmEndKills => without_quorum::ce66_grace_does_not_run_while_fencing_is_disarmed,
            Mutant::RestartAlwaysDoubts | Mutant::RestartUnheardHolds | Mutant::RestartHoldOutlastsReturn => {
                voters::ce79_a_member_that_has_heard_a_restart_sends_no_order_during_restart_hold
            }
            Mutant::UnknownsFenced => crate::fences::a_member_that_may_be_restarting_is_not_fenced,
            other => panic!("no test here is about {}", other.name()),
        };
        test();
        break_rule(Some(mutant));
        let outcome = std::panic::catch_unwind(test);
        break_rule(None);
        assert!(outcome.is_err(), "no test has noticed: {}", mutant.words());
    }
}
