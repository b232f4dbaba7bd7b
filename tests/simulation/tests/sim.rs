//! The simulation as tests: a bounded number of seeds, and how fast recovery is.

use palisade_simulation::sim::{self, measure};

/// A share of the seeds for each test, so that they run side by side.
const SHARE: u64 = 100;
/// Seed 504 is a cluster of 32 hosts, and takes as long as all of these: `sim --seeds 0..20000` has it.
const FIRST: u64 = 1000;

fn seeds(share: u64) {
    let first = FIRST + share * SHARE;
    let failed: Vec<String> = (first..first + SHARE)
        .filter_map(|seed| Some(format!("seed {seed}: {}", sim::run(seed, false).failure?)))
        .collect();
    assert!(failed.is_empty(), "run `sim --seed N --trace` for:\n{}", failed.join("\n"));
}

macro_rules! shares {
    ($($name:ident $share:literal)*) => {
        $(
            /// I0, P, I1, I2, I3, I4, I7, SAFE-1, SAFE-2, SAFE-3, SAFE-8, SAFE-9 over a share of the seeds.
            #[test]
            fn $name() {
                seeds($share);
            }
        )*
    };
}

shares! {
    seeds_0 0
    seeds_1 1
    seeds_2 2
    seeds_3 3
    seeds_4 4
    seeds_5 5
}

/// SAFE-8, I4: restarts, leaves and short freezes of agents and witness cost nobody his power.
#[test]
fn seeds_of_harmless_histories_fence_nobody() {
    passes(sim::Plot::Harmless, 0..40);
}

/// I6: what the settings promise to bear does no harm. All other invariants hold with these settings too.
#[test]
fn seeds_with_a_delay_bear_what_is_promised() {
    passes(sim::Plot::ToleratedFaults, 0..40);
    let rare = [
        // The only host that knows of an isolation reloads its configuration before it has told the victim.
        212_355_151,
        // The agent crashes after its order, and heartbeats of the victim arrive seconds after its power is off.
        212_363_662,
        // An isolated host thaws after a reload, while fencing is disarmed. Its workload runs elsewhere.
        84_817_357,
    ];
    passes(sim::Plot::FenceDelay, (0..40).chain(rare));
}

/// I7: an order is repeated, its sender reboots, leaves or stands still, or no quorum is left.
#[test]
fn seeds_with_owed_power_end_with_all_hosts_on() {
    for seed in [447, 785, 870, 1929, 2368, 15_991, 17_297, 38_271, 117_545, 149_690, 159_291] {
        assert_eq!(sim::run(seed, false).failure, None, "seed {seed}");
    }
}

/// I5: a voter that has helped another quorum leaves the electorate just before this host's gap begins.
#[test]
fn a_gap_counts_the_voters_from_the_loss_of_the_quorum() {
    assert_eq!(sim::run(14_622, false).failure, None);
}

/// P: an operator fences a member whose heartbeats are late, and whose BMC reads `off` wrongly again and again.
#[test]
fn no_other_reading_takes_an_on_away_from_a_fence() {
    assert_eq!(sim::run(36_150, false).failure, None);
}

/// I9: hosts that stay off need no operator.
#[test]
fn seeds_with_a_power_dip_recover() {
    passes(sim::Plot::PowerDip, 0..100);
    // Two of six hosts form the cluster after an operator has confirmed the hosts that they cannot read.
    passes(sim::Plot::Sites, [803].into_iter());
}

/// I8: a single failure is recovered within the stated time.
#[test]
fn seeds_with_a_single_failure_recover_in_time() {
    // In the last two, the BMC stalls just between the reading and the order.
    passes(sim::Plot::SingleFailure, (0..60).chain([98_544_849, 98_550_192]));
}

/// I0, I2, P: an operator at the part of a cluster that is cut off takes the other part for dead.
#[test]
fn seeds_with_operators_who_are_wrong_run_nothing_twice() {
    passes(sim::Plot::WrongConfirmations, 0..20);
}

/// SAFE-4: a BMC reads `off` for a moment. It has not answered the look, it was read ahead late, or that reading was for an earlier fence.
#[test]
fn seeds_with_a_bmc_that_restarts_prove_nothing_too_early() {
    assert_eq!([562, 2507, 4209].map(|seed| sim::run(seed, false).failure), [None, None, None]);
    // It has read `on` between two wrong readings, and has lost the first order.
    passes(sim::Plot::SingleFailure, [669_644, 699_154].into_iter());
    // The reading of a silent host follows that of an order under way at once, and one wrong moment gives both.
    assert_eq!(sim::run(86_894_365, false).failure, None);
}

/// I5: hosts that lose each other by turns never power each other off.
#[test]
fn seeds_with_orders_under_way_leave_a_host_on() {
    passes(sim::Plot::AlternatingSilence, 0..40);
}

/// PROTOCOL, "Split brain": what a lying BMC causes is reported, and ends.
#[test]
fn seeds_with_a_lying_bmc_end_the_split_brain() {
    passes(sim::Plot::LyingBmc, 0..20);
}

/// SAFE-13, D1, D2: a database that several hosts copy loses no acknowledged write.
#[test]
fn seeds_with_copies_lose_nothing() {
    let rare = [
        // The witness's clock is far too fast during a part of its wait before a cold start.
        111_854, // The host with the only usable copy is taken out of the configuration.
        173_334, // Two hosts accept a loss within `max_loss`, and neither knows of the other. The operator chooses one of two complete copies.
        175_892,
        // A copy is made anew, and its host loses its power before the sync set is beside it. An old sync set of another host names it.
        807_090, 815_636, 867_618, 970_049,
        // A successor is cut off and taken out of the configuration, and the primary's agent restarts.
        1_277_047,
        // The coordinator's agent crashes after it has powered a host off, and another host is lost within the budget's window.
        2_779_378,
        // A question whether a copy has caught up is open when the primary loses its power. The next agent uses the same number.
        1_367_187,
    ];
    passes(sim::Plot::Replicas, (0..40).chain(rare));
    passes(sim::Plot::DiskFailures, 0..30);
}

/// SAFE-13, D5: older data never undoes a restore, and a standby that was left out by its timeout never takes over.
#[test]
fn seeds_with_generations_and_silent_standbys_lose_nothing() {
    // 534: a host learns one generation before its keeper reports an independent one.
    // 2980: a host that is not a member during a setup remembers another generation, so the operator chooses.
    // 16261: three copies have diverged, and the longest one is not the one that is in sync.
    // 20460: the only host with the newest generation is taken out of the configuration.
    // 21301: a rebuild has been ordered, and has not begun when all seems well.
    // 65638: the agent leaves the cluster during a restore, and forgets the generation before it has stored it.
    // 88620: a BMC wrongly reads `off` outside a fence, then `on` during the fence, and wrongly `off` again for the next fence.
    let rare = [534, 2980, 16_261, 20_460, 21_301, 65_638, 88_620];
    passes(sim::Plot::DataGenerations, (0..25).chain(rare));
    passes(sim::Plot::SilentStandby, 0..15);
}

/// PROTOCOL, "Lost storage", with SAFE-1 and SAFE-8.
#[test]
fn safe_8_lost_storage_never_costs_the_quorum_or_exceeds_the_budget() {
    passes(sim::Plot::LostStorage, 0..12);
}

/// PROTOCOL, "Sites", with SAFE-2, SAFE-8 and SAFE-11: all invariants with two sites, and each story a few times.
#[test]
fn seeds_with_sites_pass() {
    let rare = [
        // A host that isolates a lost one stops being the coordinator, and goes on switching the power.
        214_478,
        // The only complete copy is away from the home of a workload with `other_site = "operator"`.
        272_549,
        // One host of a lost site has fenced the other, and the two count as one fence.
        2_090_929,
        // In these two histories, a host is fenced, and the rest of its site is lost before that fence has its proof.
        2_748_366, 2_908_569,
    ];
    passes(sim::Plot::Sites, (0..60).chain(rare));
    let rare = [
        // The last member of a site reboots while it powers off the host beside it, whose BMC no other member reaches.
        38_763_146, // The budget is spent, and an operator fences the last member of a site.
        38_765_928,
    ];
    passes(sim::Plot::LargeSites, (0..8).chain(rare));
    passes(sim::Plot::SiteScenarios, 0..36);
}

/// SAFE-1, I2: a guest that migrates runs once, and no two hosts answer each other's looks for ever.
#[test]
fn seeds_with_guests_run_each_once_and_come_to_rest() {
    let rare = [
        // The sender claims the guest again in the step in which the migration ends.
        332, 370,
        // The receiver has not heard that the sender runs the guest, or that the guest leaves.
        339, 259, // The receiver has claimed the guest when the sender is proven dead.
        337, // The receiver leaves before it has seen the guest.
        782, // The guest is sent back to a host that still waits for the end of its own migration.
        3481,
    ];
    passes(sim::Plot::Guests, (0..60).chain(rare));
    let rare = [
        // A BMC wrongly reads `off` before the order, and the host is heard again before it goes off.
        84_794_087,
        // A guest is migrated to a host that has just become a member, after a long wait.
        84_799_915,
    ];
    passes(sim::Plot::ReplicatedGuests, (0..30).chain(rare));
}

/// No "yes" of the forecast turns out wrong, all members give the same answer, and the comparison is not empty.
#[test]
fn seeds_keep_the_forecast() {
    let tally = sim::sweep::sweep(0..300, Some(sim::Plot::Forecast), &|_| true, &mut std::io::sink());
    assert!(tally.failed_seeds.is_empty(), "{:?}", tally.failed_seeds);
    let counts = tally.forecasts;
    assert!(counts.fulfilled >= 100 && counts.new_host_compared >= 40 && counts.disputed <= 3, "{counts:?}");
    // A workload that stops frees a better host, and a fenced host returns before the start.
    passes(sim::Plot::Forecast, [29_806, 79_434].into_iter());
    // A host with a failed probe is drained while fencing is disarmed.
    passes(sim::Plot::Forecast, [624_241, 669_228].into_iter());
    // A fenced host returns with a full disk. A site is drained while its asynchronous primary stops for a maintenance.
    passes(sim::Plot::Forecast, [226_618_298, 226_696_252].into_iter());
    // A restarted agent reads its replica just after the forecast.
    passes(sim::Plot::Forecast, [263_054_531].into_iter());
}

fn passes(plot: sim::Plot, seeds: impl Iterator<Item = u64>) {
    let run = |seed| sim::run(sim::HistorySpec { seed, plot: Some(plot) }, false).failure;
    let failed = seeds.filter_map(|seed| Some(format!("{} seed {seed}: {}", plot.name(), run(seed)?)));
    let failed: Vec<String> = failed.collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn a_seed_is_one_history() {
    let (one, other) = (sim::run(42, true), sim::run(42, true));
    assert!(one.trace.len() > 10);
    assert_eq!(one.trace, other.trace);
}

/// A snapshot is the whole engine: one that is read back goes on exactly as the one it was taken of.
#[test]
fn a_snapshot_goes_on_as_the_engine_it_was_taken_of() {
    for seed in 0..20 {
        let (plain, through) = (sim::run(seed, true), sim::run_through_snapshots(seed));
        assert_eq!(plain.trace, through.trace, "seed {seed}");
    }
}

/// The budgets of ARCHITECTURE.md, in virtual time; the benchmark measures them in real time.
#[test]
fn recovery_is_within_its_budget() {
    for (subject, budget) in measure::MEASURED_CLUSTERS.into_iter().zip([1500, 1800, 500, 700]) {
        let took = (0..40).map(|seed| measure::recovery_time(subject, seed).map_err(|report| report.failure));
        let took: Vec<u64> = took.collect::<Result<_, _>>().expect("a recovery");
        let [median, ..] = measure::percentiles(took).expect("some");
        assert!(median / 1000 <= budget, "{}: {} ms", subject.name, median / 1000);
    }
}

/// Recovery takes a second plus the time of the BMC, with one order, and no person is called.
#[test]
fn a_slow_bmc_gets_one_order_and_adds_only_its_own_time() {
    for (subject, off_takes) in
        measure::MEASURED_CLUSTERS.into_iter().flat_map(|subject| [(subject, 7000), (subject, 20_000)])
    {
        for seed in 0..5 {
            let report = measure::run_with_slow_bmc(subject, seed, off_takes);
            let took = report.recovery_time.expect("a recovery") / 1000;
            assert!((off_takes..=off_takes + 2000).contains(&took), "{}: {took} ms", subject.name);
            let lines = |word| report.trace.iter().filter(|line| line.contains(word)).collect::<Vec<_>>();
            assert_eq!((lines("orders Off").len(), lines("confirm ")), (1, vec![]), "{}", subject.name);
        }
    }
}
