//! Checks that the regression tests notice when a rule of the engine is broken.
//!
//! A *mutant* is a switch in debug builds that disables one rule. This file covers the mutants that neither
//! the randomised simulation nor the exhaustive state exploration in `tests/simulation` detects. The prefixes
//! and terms in the test names are explained in the modules of those tests. Each mutant is mapped to a test,
//! which must pass normally and fail while the mutant is active.

#![allow(clippy::disallowed_methods, reason = "these tests enable mutants on purpose")]

use palisade_proto::mutant::{Mutant, break_rule};

use crate::{
    adoption, budget, disturbances, drills, fences, generations, last_run, migration, neighbours,
    outside_cluster, owed_power_on, pending_power_offs, power, power_down, quorum, readings,
    replica_takeover, replicas, restarts, sites, split_brain, standby_timeout, voters, without_quorum,
};

#[test]
fn a_broken_rule_fails_its_test() {
    // A mutant affects the whole process, and `cargo test` runs other tests in the same process. This test
    // therefore re-runs itself in a separate process.
    const CHILD_PROCESS_ENV_VAR: &str = "PALISADE_TEST_IS_ALONE";
    if std::env::var_os(CHILD_PROCESS_ENV_VAR).is_none() {
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        let result = command
            .args(["--exact", "mutants::a_broken_rule_fails_its_test"])
            .env(CHILD_PROCESS_ENV_VAR, "yes")
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&result.stdout);
        assert!(output.contains("ok. 1 passed"), "{output}");
        return;
    }
    for mutant in Mutant::IN_REGRESSION_TESTS {
        let test: fn() = match mutant {
            Mutant::GrantFullFenceDelayRepeatedly => {
                disturbances::ce63_a_link_that_flaps_raises_an_alarm_and_ends_in_a_fence
            }
            Mutant::DelayFenceOfPoweredOffHost => {
                disturbances::ce63_fence_delay_does_not_apply_to_a_host_that_is_off
            }
            Mutant::RecoverWorkloadsRightAfterOutage => {
                disturbances::ce64_a_failed_health_check_gets_time_to_recover_after_a_network_outage
            }
            Mutant::OmitGraceFeedingFromWatchdogBound | Mutant::ApplyUnconfirmedWatchdogChange => {
                disturbances::ce65_a_longer_watchdog_bound_applies_only_once_all_members_know_it
            }
            Mutant::AcceptOutdatedWatchdogBound => {
                disturbances::ce65_a_watchdog_bound_sent_before_the_agent_started_is_ignored
            }
            Mutant::LeaveWithoutFlushingWrites => {
                disturbances::ce67_a_host_without_a_quorum_stops_its_watchdog_only_after_flushing_its_disks
            }
            Mutant::KeepRefutedOperatorConfirmation => {
                disturbances::ce68_confirming_a_host_off_has_no_effect_if_the_witness_keeps_objecting
            }
            Mutant::TreatUnmanagedExitAsFailure => {
                disturbances::an_unmanaged_workload_is_left_alone_until_it_is_managed_again
            }
            Mutant::KeepLastRunAfterQuorumLoss => {
                last_run::safe_1_a_workload_that_stopped_before_a_host_was_lost_waits_for_that_host
            }
            Mutant::KeepLastRunAfterMigration => {
                last_run::safe_1_a_guest_that_was_migrated_away_waits_for_the_lost_host
            }
            Mutant::TrustLastRunDespitePeerClaim => {
                last_run::safe_1_a_workload_waits_for_a_lost_host_that_has_claimed_it
            }
            Mutant::RecordUnclaimedWorkloadAsLastRun => {
                last_run::safe_1_a_workload_that_was_killed_as_a_stray_waits_for_the_lost_host
            }
            Mutant::IgnoreLastRunInPlacement => {
                last_run::the_coordinator_places_a_workload_where_it_last_ran_while_a_host_is_lost
            }
            Mutant::SkipAdoptingUnmanagedWorkload => {
                adoption::a_workload_that_is_started_by_hand_after_a_reboot_is_left_alone
            }
            Mutant::AdoptWorkloadClaimedElsewhere => {
                adoption::safe_1_a_workload_that_runs_on_another_host_is_not_adopted
            }
            Mutant::SkipWorkloadCheckWhenManagedAgain => {
                adoption::safe_1_managing_a_workload_right_after_a_manual_start_does_not_duplicate_it
            }
            Mutant::IgnoreWorkloadsOfJoiningHost => {
                adoption::safe_1_a_start_waits_for_a_joining_host_that_may_be_running_the_workload
            }
            Mutant::KeepAdoptedWorkloadWhileJoining => {
                adoption::safe_1_a_joining_host_kills_a_workload_that_the_members_may_start
            }
            Mutant::PowerOnDeliberatelyShutDownHost => {
                power::hosts_that_shut_down_on_battery_are_powered_on_if_configured
            }
            Mutant::StopMigratedVmGracefully => {
                migration::safe_1_a_guest_whose_migration_failed_is_killed_if_the_other_host_may_run_it
            }
            Mutant::SkipSavingUnprovenFences => budget::safe_8_a_fence_counts_even_if_the_fencing_agent_crashes,
            Mutant::ChargeDrillToFenceBudget => {
                drills::safe_8_a_drill_counts_towards_neither_the_budget_nor_a_quarantine
            }
            Mutant::AssumeSilentHostReleasedAddress => {
                neighbours::the_mac_addresses_of_a_dead_host_are_remembered
            }
            Mutant::SaveTakeoverBeforeConfirmation | Mutant::KeepTermOnTakeover => {
                replicas::safe_13_a_takeover_is_stored_only_once_the_other_replica_knows_of_it
            }
            Mutant::AddReplicaBeforePrimaryWaitsForIt
            | Mutant::SaveReplicaRemovalBeforeConfirmation
            | Mutant::AnnounceAddedReplicaBeforeSaving => {
                replicas::safe_13_a_primary_removes_a_replica_and_adds_it_again_in_a_safe_order
            }
            Mutant::TrustPeerWithoutReplica
            | Mutant::TrustPeerSyncSetWithoutLocalOne
            | Mutant::IgnoreUnconfiguredSuccessors => {
                replica_takeover::safe_13_after_a_power_failure_only_the_newest_sync_set_counts
            }
            Mutant::ForgetKnownSyncSetsOnRestart | Mutant::StoreReceivedSyncSetsWithReplica => {
                replica_takeover::safe_13_a_restarted_agent_remembers_that_its_replica_is_out_of_sync
            }
            Mutant::AllowTakeoverByOldGeneration => {
                generations::safe_13_a_replica_of_an_older_generation_does_not_take_over
            }
            Mutant::AssumeUnannouncedStandbyTimeout => {
                standby_timeout::safe_13_a_primary_drops_only_a_standby_that_has_promised_a_timeout
            }
            Mutant::DropSuccessorNotHeardSinceRestart => {
                replicas::safe_13_a_successor_is_removed_only_once_it_is_reachable
            }
            Mutant::AcceptOutdatedReplicaNotice => replicas::safe_13_an_outdated_notice_allows_no_takeover,
            Mutant::AdoptSyncSetWhileReplicaOpen => {
                replicas::safe_13_a_replica_opened_for_a_migration_is_closed_before_it_leaves_the_sync_set
            }
            Mutant::AcceptSyncSetFromDeadHost => {
                replicas::safe_13_a_delayed_heartbeat_of_a_dead_host_changes_no_sync_set
            }
            Mutant::AdoptSyncSetBeforeAdmission => replicas::safe_13_a_joining_host_adopts_no_sync_set,
            Mutant::RebuildReplicaWhileInSyncSet => {
                replicas::safe_13_a_replica_in_the_sync_set_is_not_rebuilt
            }
            Mutant::ApplySiteChangeImmediately | Mutant::ForgetFormerSitesOnRestart => {
                sites::rule_3_the_old_site_layout_applies_until_all_members_have_reloaded
            }
            Mutant::ConfirmSiteChangeByOldHeartbeat => {
                sites::rule_3_a_heartbeat_from_before_a_site_change_does_not_confirm_the_change
            }
            Mutant::IgnoreReplicasInSiteRanking => {
                sites::rule_4_the_site_with_the_only_in_sync_replica_survives_a_partition
            }
            Mutant::SkipAskingNeighbourInColdStart => {
                sites::rule_12_a_bmc_at_the_other_site_is_read_through_a_host_there
            }
            Mutant::AcceptWorkloadsDuringPowerDown => power_down::workloads_move_only_to_hosts_that_stay_on,
            Mutant::IgnoreDependenciesInPowerDown
            | Mutant::IgnorePowerDownDeadline
            | Mutant::NeverExpirePowerDown => power_down::workloads_stop_in_reverse_order_within_the_deadline,
            Mutant::SkipReplicaCatchUpInPowerDown => {
                power_down::an_asynchronous_replica_receives_all_writes_before_its_primary_shuts_down
            }
            Mutant::AcceptDataLossAfterBootingAlone => {
                replica_takeover::safe_13_a_successor_that_has_booted_alone_does_not_take_over
            }
            Mutant::SkipRecordingDataLoss => {
                replica_takeover::safe_13_a_successor_takes_over_only_within_max_loss
            }
            Mutant::SkipPowerOnAfterUnprovenFence => {
                owed_power_on::ce69_a_host_that_leaves_before_it_goes_off_is_powered_on
            }
            Mutant::ForgetPendingPowerOnsOnRestart => {
                owed_power_on::ce69_an_owed_power_on_survives_a_restart_of_the_agent_or_the_host
            }
            Mutant::SkipInheritingPendingPowerOns => {
                owed_power_on::ce69_the_other_members_take_over_the_owed_power_ons_of_a_dead_member
            }
            Mutant::AbandonSentFenceOnQuorumLoss => {
                owed_power_on::ce71_verifying_a_power_off_needs_no_quorum
            }
            Mutant::IgnoreVoterHistoryAfterQuorumGap | Mutant::AcceptTooShortVoterHistory => {
                voters::ce70_a_host_fences_at_once_if_the_witness_has_not_voted_to_exclude_it
            }
            Mutant::TrustVoterHistoryAfterElectorateChange => {
                voters::ce70_a_host_delays_its_fence_if_a_voter_has_left_since_the_quorum_gap
            }
            Mutant::ForgetWatchdogBoundsOnRestart => {
                restarts::ce72_a_restarted_agent_restarts_the_wait_for_a_peers_watchdog
            }
            Mutant::DateEarlierFencesToBoot => restarts::ce72_a_fence_from_before_the_boot_keeps_its_age,
            Mutant::SkipAlarmWhenPresumedDead => {
                split_brain::ce73_a_host_that_is_declared_dead_while_it_runs_a_workload_reports_a_split_brain
            }
            Mutant::IgnoreQuorumWhenRankingRivals => {
                split_brain::ce73_a_side_without_a_quorum_gives_way_to_one_with_a_quorum
            }
            Mutant::NeverClearStaysOffAlarm => {
                power_down::the_alarm_that_a_host_stays_off_ends_when_its_bmc_reports_on
            }
            Mutant::RaiseAlarmPerHostOfLostSite => sites::rule_8_an_unreachable_site_raises_one_alarm,
            Mutant::AcceptExcessiveSuspectTimeout => {
                sites::rule_10_a_suspect_time_that_outlasts_the_grace_period_is_reported_as_unsafe
            }
            Mutant::IgnorePowerTimeout => {
                pending_power_offs::a_fence_waits_for_a_slow_bmc_without_resending_the_power_off
            }
            Mutant::OmitPendingPowerOffsFromHeartbeat | Mutant::ForgetPowerOffOrdersOnRestart => {
                pending_power_offs::ce57_a_power_off_is_announced_until_it_expires_even_after_a_restart
            }
            Mutant::StayMemberDespitePendingPowerOff => {
                pending_power_offs::ce57_a_host_that_learns_of_its_power_off_kills_its_workloads_and_leaves
            }
            Mutant::AdmitDespitePendingPowerOff => {
                pending_power_offs::ce57_a_host_that_is_about_to_lose_its_power_is_not_admitted
            }
            Mutant::SendOrderAfterSingleOffReading => {
                pending_power_offs::ce58_a_host_that_regains_its_quorum_waits_before_it_fences
            }
            Mutant::AcceptSingleReadingInColdStart
            | Mutant::SkipPowerOffOrderInColdStart
            | Mutant::SkipAskingWitnessInColdStart => {
                pending_power_offs::ce56_a_cold_start_does_not_trust_a_single_report_of_off
            }
            Mutant::SkipPowerOffWaitAfterWitnessConsent => {
                pending_power_offs::ce58_a_cold_start_delays_its_power_off_after_the_witness_has_agreed
            }
            Mutant::IgnoreDoubleRun => {
                split_brain::ce59_the_member_with_the_higher_id_kills_a_duplicate_workload
            }
            Mutant::OverwriteReplicaAfterDoubleRun => {
                replica_takeover::safe_13_a_replica_follows_no_primary_after_a_split_brain
            }
            Mutant::DropClaimOfRemovedWorkload | Mutant::LeaveWhileRemovedWorkloadRuns => {
                outside_cluster::ce60_a_host_stays_busy_with_a_removed_workload_until_all_members_have_removed_it
            }
            Mutant::RestartVmMigratedToUnknownHost => {
                outside_cluster::ce61_a_guest_that_was_migrated_out_of_the_cluster_is_not_started_again
            }
            Mutant::LetWatchdogResetIdleHost => {
                quorum::a_host_that_runs_nothing_leaves_before_its_watchdog_resets_it
            }
            Mutant::AnnounceUnappliedWatchdogTimeout => {
                quorum::a_shorter_bound_is_announced_only_after_the_watchdog_timeout_is_shortened
            }
            Mutant::IgnoreOutletMinOffTime => {
                readings::ce75_a_host_counts_as_dead_only_after_its_outlet_was_off_for_min_off_time
            }
            Mutant::ChargeUnsentOrderToFenceBudget => readings::a_power_off_that_was_never_sent_does_not_use_the_fence_budget,
            Mutant::FenceImmediatelyWhenBmcReturns => {
                readings::ce78_fence_delay_restarts_once_when_a_silent_bmc_answers_again
            }
            Mutant::CheckOnlyOneSilentMember => {
                without_quorum::ce76_no_power_off_is_sent_while_any_silent_host_has_power
            }
            Mutant::KeepWorkloadsDespitePossibleIsolation => {
                without_quorum::ce76_a_host_that_may_have_been_isolated_must_rejoin
            }
            Mutant::SkipWitnessVoteAsSoleMember => {
                without_quorum::ce77_the_only_member_asks_for_the_vote_of_the_witness_but_does_not_need_it
            }
            Mutant::CountDisarmedTimeTowardsGrace => {
                without_quorum::ce66_the_grace_period_is_paused_while_fencing_is_disarmed
            }
            Mutant::DelayFenceAfterAcknowledgedRestart
            | Mutant::TrustUnacknowledgedRestartHold
            | Mutant::TrustRestartHoldAfterReturn => {
                voters::ce79_a_restarted_agent_fences_at_once_if_its_peer_acknowledged_the_restart
            }
            Mutant::FenceNeverHeardMemberImmediately => fences::a_member_that_may_be_restarting_is_not_fenced,
            other => panic!("no test covers the mutant {}", other.name()),
        };
        test();
        break_rule(Some(mutant));
        let outcome = std::panic::catch_unwind(test);
        break_rule(None);
        assert!(outcome.is_err(), "the test did not detect the mutant: {}", mutant.words());
    }
}
