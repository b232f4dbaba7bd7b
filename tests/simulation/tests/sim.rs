//! Runs the simulation on a fixed sample of seeds, on seeds that once revealed a bug, and on the recovery
//! time limits.
//!
//! Tags such as I4, P and D1 refer to the invariants in `witness/proto/PROTOCOL.md`. SAFE tags refer to
//! `agent/ARCHITECTURE.md`.

use palisade_simulation::sim::{self, measure};

/// The seeds are split into batches of this size, so that the tests can run in parallel.
const BATCH_SIZE: u64 = 100;
/// The first seed of the batches. Starting here skips seed 504, whose cluster of 32 hosts takes as long as
/// all batches together. The command `sim --seeds 0..20000` covers that seed.
const FIRST_SEED: u64 = 1000;

fn assert_batch_passes(batch: u64) {
    let first = FIRST_SEED + batch * BATCH_SIZE;
    let failed: Vec<String> = (first..first + BATCH_SIZE)
        .filter_map(|seed| Some(format!("seed {seed}: {}", sim::run(seed, false).failure?)))
        .collect();
    assert!(failed.is_empty(), "run `sim --seed N --trace` for:\n{}", failed.join("\n"));
}

macro_rules! seed_batches {
    ($($name:ident $batch:literal)*) => {
        $(
            /// Runs one batch of seeds, which checks the invariants I0 to I4, I7 and P, and the rules SAFE-1,
            /// SAFE-2, SAFE-3, SAFE-8 and SAFE-9.
            #[test]
            fn $name() {
                assert_batch_passes($batch);
            }
        )*
    };
}

seed_batches! {
    seeds_0 0
    seeds_1 1
    seeds_2 2
    seeds_3 3
    seeds_4 4
    seeds_5 5
}

/// SAFE-8, I4: restarts, planned leaves and short freezes never cause a fence.
#[test]
fn harmless_faults_cause_no_fence() {
    assert_seeds_pass(sim::Plot::Harmless, 0..40);
}

/// I6: faults that the settings promise to tolerate do no harm. All other invariants hold with these settings
/// too.
#[test]
fn tolerated_faults_do_no_harm() {
    assert_seeds_pass(sim::Plot::ToleratedFaults, 0..40);
    let regression_seeds = [
        // The only host that knows of an isolation reloads its configuration before it has told the isolated
        // host.
        212_355_151,
        // The agent crashes after it has sent a power-off order, and the fenced host's heartbeats arrive
        // seconds after its power is off.
        212_363_662,
        // An isolated host thaws after a reload, while fencing is disarmed. Its workload runs elsewhere.
        84_817_357,
        // A host regains its quorum, and adds a voter in the same instant, which ends the quorum again.
        48_716_777,
        48_731_791,
    ];
    assert_seeds_pass(sim::Plot::FenceDelay, (0..40).chain(regression_seeds));
}

/// SAFE-9: a joining host that cannot kill a workload, and hears no cluster, reports that workload as busy.
#[test]
fn a_host_joins_with_a_workload_that_it_cannot_kill() {
    for seed in [254_659_603, 254_669_054, 254_670_413] {
        assert_eq!(sim::run(seed, false).failure, None, "seed {seed}");
    }
}

/// I7: a fenced host is powered on again, even if the order is repeated, the sender reboots, leaves or
/// freezes, or the quorum is lost.
#[test]
fn fenced_hosts_are_powered_on_again() {
    for seed in [447, 785, 870, 1929, 2368, 15_991, 17_297, 38_271, 117_545, 149_690, 159_291] {
        assert_eq!(sim::run(seed, false).failure, None, "seed {seed}");
    }
}

/// I5: before it fences, a host that was without a quorum must learn what its voters did in the meantime. In
/// this seed, a voter that has supported another quorum is removed just before the host loses its quorum.
#[test]
fn voter_removed_before_quorum_loss_leaves_a_host_on() {
    assert_eq!(sim::run(14_622, false).failure, None);
}

/// P: an operator fences a member whose heartbeats are late, and whose BMC reads `off` wrongly again and
/// again.
#[test]
fn repeated_false_off_readings_prove_no_death() {
    assert_eq!(sim::run(36_150, false).failure, None);
}

/// I9: hosts that stay off need no operator.
#[test]
fn seeds_with_a_power_dip_recover() {
    assert_seeds_pass(sim::Plot::PowerDip, 0..100);
    // Two of six hosts form the cluster after an operator has confirmed as dead the hosts whose BMCs those
    // two cannot read.
    assert_seeds_pass(sim::Plot::Sites, [803].into_iter());
}

/// I8: a single failure is recovered within the stated time.
#[test]
fn seeds_with_a_single_failure_recover_in_time() {
    // In the last two seeds, the BMC stalls between the power reading and the power-off order.
    assert_seeds_pass(sim::Plot::SingleFailure, (0..60).chain([98_544_849, 98_550_192]));
}

/// I0, I2, P: an operator on the cut-off side of a partition wrongly confirms the other side as dead.
#[test]
fn wrong_death_confirmation_runs_no_workload_twice() {
    assert_seeds_pass(sim::Plot::WrongConfirmations, 0..20);
}

/// SAFE-4: a brief false `off` reading proves nothing. In these seeds, the BMC did not answer the first
/// reading, a reading requested before the fence was answered late, or a reading belonged to an earlier
/// fence.
#[test]
fn brief_false_off_reading_is_not_proof_of_death() {
    assert_eq!([562, 2507, 4209].map(|seed| sim::run(seed, false).failure), [None, None, None]);
    // The BMC reads `on` between two false readings, and loses the first order.
    assert_seeds_pass(sim::Plot::SingleFailure, [669_644, 699_154].into_iter());
    // One reading checks a pending power-off order and another checks a silent host. The two are so close
    // together that one glitch affects both.
    assert_eq!(sim::run(86_894_365, false).failure, None);
}

/// I5: hosts that take turns losing contact never all power each other off.
#[test]
fn overlapping_fences_leave_one_host_on() {
    assert_seeds_pass(sim::Plot::AlternatingSilence, 0..40);
}

/// The split brain that a lying BMC causes is reported, and ends.
#[test]
fn seeds_with_a_lying_bmc_end_the_split_brain() {
    assert_seeds_pass(sim::Plot::LyingBmc, 0..20);
}

/// SAFE-13, D1, D2: a replicated database loses no acknowledged write.
#[test]
fn replicas_lose_no_acknowledged_write() {
    #[rustfmt::skip]
    let regression_seeds = [
        // The witness's clock is far too fast during a part of its wait before a cold start.
        111_854,
        // The host with the only usable replica is removed from the configuration.
        173_334,
        // Two hosts accept a loss within `max_loss`, and neither knows of the other. The operator chooses one
        // of two complete replicas.
        175_892,
        // A replica is rebuilt, and its host loses power before the sync set (the list of up-to-date
        // replicas) is stored. An old sync set on another host still lists that replica.
        807_090, 815_636, 867_618, 970_049,
        // A standby that could take over is cut off and removed from the configuration, and the primary's
        // agent restarts.
        1_277_047,
        // The coordinator's agent crashes after it has powered a host off, and another host is lost within
        // the period of the fence limit.
        2_779_378,
        // The primary loses power while its agent waits for a standby to catch up. The next agent reuses the
        // number of that unanswered request.
        1_367_187,
    ];
    assert_seeds_pass(sim::Plot::Replicas, (0..40).chain(regression_seeds));
    assert_seeds_pass(sim::Plot::DiskFailures, 0..30);
}

/// SAFE-13, D5: older data never undoes a restore, and a standby that has timed out never becomes the
/// primary. Each restore or setup begins a new *generation* of the data.
#[test]
fn restores_and_standby_timeouts_lose_no_data() {
    // 534: a host learns of one generation before it finds an unrelated one on its own disk.
    // 2980: a host that is not a member during a setup remembers another generation, so the operator chooses.
    // 16261: three replicas have diverged, and the longest one is not the one that is in sync.
    // 20460: the only host with the newest generation is taken out of the configuration.
    // 21301: a rebuild has been ordered, and has not begun when the cluster otherwise looks healthy.
    // 65638: the agent leaves the cluster during a restore, and forgets the generation before it has stored
    // it.
    // 88620: a BMC wrongly reads `off` outside a fence, then `on` during the fence, and wrongly `off` again
    // for the next fence.
    let regression_seeds = [534, 2980, 16_261, 20_460, 21_301, 65_638, 88_620];
    assert_seeds_pass(sim::Plot::DataGenerations, (0..25).chain(regression_seeds));
    assert_seeds_pass(sim::Plot::SilentStandby, 0..15);
}

/// SAFE-1, SAFE-8: hosts that lose their storage never cause a loss of quorum or exceed the fence limit. See
/// "Lost storage" in `witness/proto/PROTOCOL.md`.
#[test]
fn safe_8_storage_loss_keeps_quorum_and_fence_limit() {
    // An agent crashes after it has failed to kill a guest, and the storage returns before the host is fenced.
    let regression_seeds = [254_650_186, 254_650_379];
    assert_seeds_pass(sim::Plot::LostStorage, (0..12).chain(regression_seeds));
}

/// SAFE-2, SAFE-8, SAFE-11: all invariants hold with two sites, and each scripted scenario passes a few
/// times.
#[test]
fn seeds_with_sites_pass() {
    let regression_seeds = [
        // The coordinator isolates a lost host, loses the coordinator role, and continues to switch the
        // power.
        214_478,
        // The only up-to-date replica is not at the home site of a workload that needs an operator to change
        // sites.
        272_549,
        // One host of a lost site has fenced the other, and the two count as one fence.
        2_090_929,
        // In these two histories, a host is fenced, and the rest of its site is lost before the host is
        // proven to be off.
        2_748_366,
        2_908_569,
        // A fence starts while a reading is in flight that will show an earlier `off` to be false.
        254_659_979,
    ];
    assert_seeds_pass(sim::Plot::Sites, (0..60).chain(regression_seeds));
    #[rustfmt::skip]
    let regression_seeds = [
        // The last member of a site reboots while it powers off another host at that site, whose BMC no other
        // member reaches.
        38_763_146,
        // The fence limit is reached, and an operator fences the last member of a site.
        38_765_928,
    ];
    assert_seeds_pass(sim::Plot::LargeSites, (0..8).chain(regression_seeds));
    assert_seeds_pass(sim::Plot::SiteScenarios, 0..36);
}

/// SAFE-1, I2: a migrating VM never runs twice, and two hosts never trigger each other's polls endlessly.
#[test]
fn migrating_guests_never_run_twice() {
    #[rustfmt::skip]
    let regression_seeds = [
        // The source host claims the VM again in the step in which the migration ends.
        332, 370,
        // The destination has not heard that the source runs the VM, or that the VM is migrating.
        339, 259,
        // The destination has already claimed the VM when the source is proven dead.
        337,
        // The destination leaves the cluster before it has seen the VM.
        782,
        // The VM is sent back to a host that still waits for the end of its own migration.
        3481,
    ];
    assert_seeds_pass(sim::Plot::Guests, (0..60).chain(regression_seeds));
    let regression_seeds = [
        // A BMC wrongly reads `off` before the order, and the host is heard again before it goes off.
        84_794_087,
        // A VM is migrated to a host that has just become a member, after a long wait.
        84_799_915,
    ];
    assert_seeds_pass(sim::Plot::ReplicatedGuests, (0..30).chain(regression_seeds));
}

/// A *forecast* predicts whether the cluster survives a host loss. Checks that no positive forecast turns out
/// wrong, that members rarely disagree, and that enough forecasts are actually verified.
#[test]
fn positive_forecasts_come_true() {
    let summary = sim::sweep::sweep(0..300, Some(sim::Plot::Forecast), &|_| true, &mut std::io::sink());
    assert!(summary.failed_seeds.is_empty(), "{:?}", summary.failed_seeds);
    let counts = summary.forecasts;
    assert!(counts.fulfilled >= 100 && counts.new_host_compared >= 40 && counts.disputed <= 3, "{counts:?}");
    // A stopping workload frees up a better destination host. A fenced host returns before its workload has
    // started elsewhere.
    assert_seeds_pass(sim::Plot::Forecast, [29_806, 79_434].into_iter());
    // A host with a failed probe is drained while fencing is disarmed.
    assert_seeds_pass(sim::Plot::Forecast, [624_241, 669_228].into_iter());
    // A fenced host returns with a full disk. A site is drained while its asynchronous primary stops for a
    // maintenance.
    assert_seeds_pass(sim::Plot::Forecast, [226_618_298, 226_696_252].into_iter());
    // A restarted agent reads its replica just after the forecast.
    assert_seeds_pass(sim::Plot::Forecast, [263_054_531].into_iter());
    // Two asynchronous standbys race to catch up during a drain.
    assert_seeds_pass(sim::Plot::Forecast, [206_196_187, 206_231_435].into_iter());
    // A host with an unreachable BMC hangs while it joins. A host with newer writes returns with a full disk.
    assert_seeds_pass(sim::Plot::Forecast, [206_183_549, 206_215_726].into_iter());
}

fn assert_seeds_pass(plot: sim::Plot, seeds: impl Iterator<Item = u64>) {
    let run = |seed| sim::run(sim::HistorySpec { seed, plot: Some(plot) }, false).failure;
    let failed = seeds.filter_map(|seed| Some(format!("{} seed {seed}: {}", plot.name(), run(seed)?)));
    let failed: Vec<String> = failed.collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let (one, other) = (sim::run(42, true), sim::run(42, true));
    assert!(one.trace.len() > 10);
    assert_eq!(one.trace, other.trace);
}

/// A snapshot captures the whole engine, so a restored engine behaves exactly like the original.
#[test]
fn snapshots_do_not_change_the_trace() {
    for seed in 0..20 {
        let (plain, with_snapshots) = (sim::run(seed, true), sim::run_through_snapshots(seed));
        assert_eq!(plain.trace, with_snapshots.trace, "seed {seed}");
    }
}

/// Checks the recovery time budgets of `tests/BUDGETS.md` in virtual time. The benchmark measures them
/// in real time.
#[test]
fn recovery_is_within_its_budget() {
    for (cluster, budget) in measure::MEASURED_CLUSTERS.into_iter().zip([1500, 1800, 500, 700]) {
        let durations =
            (0..40).map(|seed| measure::recovery_time(cluster, seed).map_err(|report| report.failure));
        let durations: Vec<u64> = durations.collect::<Result<_, _>>().expect("a recovery");
        let [median, ..] = measure::percentiles(durations).expect("some");
        assert!(median / 1000 <= budget, "{}: {} ms", cluster.name, median / 1000);
    }
}

/// With a slow BMC, recovery takes at most two seconds more than the power-off, and needs only one order and
/// no operator.
#[test]
fn slow_bmc_delays_recovery_only_by_its_power_off_time() {
    for (cluster, power_off_ms) in
        measure::MEASURED_CLUSTERS.into_iter().flat_map(|cluster| [(cluster, 7000), (cluster, 20_000)])
    {
        for seed in 0..5 {
            let report = measure::run_with_slow_bmc(cluster, seed, power_off_ms);
            let took = report.recovery_time.expect("a recovery") / 1000;
            assert!((power_off_ms..=power_off_ms + 2000).contains(&took), "{}: {took} ms", cluster.name);
            let lines = |word| report.trace.iter().filter(|line| line.contains(word)).collect::<Vec<_>>();
            assert_eq!((lines("orders Off").len(), lines("confirm ")), (1, vec![]), "{}", cluster.name);
        }
    }
}
