//! Live migration: a guest runs on where it arrived, and nobody starts it a second time meanwhile.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_proto::message::{Placement, VoteGrant};
use palisade_proto::{Heartbeat, HostId, Time, WorkloadId};

use crate::common::{Bench, life};

const VM: WorkloadId = WorkloadId(1);
const GUEST: &str = "[[workload]]\nid = 1\nname = \"vm\"\nhosts = [\"a\", \"b\"]\n\
    libvirt = { domain = \"vm\", xml = \"/srv/vm.xml\", migrate = true }\n";

/// Host a of three. The others speak the newest version, and b runs the guest as long as it says so.
fn live(bench: &mut Bench, ms: u64, b_runs: bool) {
    live_beside(bench, ms, |word| {
        if b_runs {
            word.busy_workloads.insert(VM);
        }
    });
}

/// Runs for a while in which b says so much more.
fn live_beside(bench: &mut Bench, ms: u64, b_says: impl Fn(&mut Heartbeat)) {
    let (b, c) = (life(1, 1), life(2, 1));
    for _ in 0..ms / 50 {
        bench.wait(50);
        for from in [b, c] {
            let mut word = bench.word(from, bench.now * 1000, &[b, c]);
            word.max_wire_version = 6;
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            if from == b {
                b_says(&mut word);
            }
            bench.hear(word);
        }
    }
}

fn sees(bench: &mut Bench, seen: WorkloadRunState) {
    bench.engine.handle_workload_report(VM, WorkloadReport::StateObserved(seen), Time(bench.now));
    bench.drain();
}

fn asked(bench: &mut Bench) -> Vec<WorkloadAction> {
    std::mem::take(&mut bench.acts).into_iter().filter(|(id, _)| *id == VM).map(|(_, act)| act).collect()
}

fn bench() -> Bench {
    let mut bench = Bench::new(3, GUEST, &[life(1, 1), life(2, 1)]);
    live(&mut bench, 2_500, true);
    sees(&mut bench, WorkloadRunState::Stopped);
    assert_eq!(asked(&mut bench), []);
    bench
}

#[test]
fn a_guest_that_stays_off_is_adopted_in_each_phase_of_a_start_by_hand() {
    for seen in [WorkloadRunState::Paused, WorkloadRunState::Running] {
        let guest = GUEST.replace("xml = \"/srv/vm.xml\", migrate = true", "on_shutdown = \"stay_off\"");
        let mut bench = Bench::new(3, &guest, &[life(1, 1), life(2, 1)]);
        live(&mut bench, 2_500, false);
        assert_eq!(asked(&mut bench), [WorkloadAction::Start]);
        let shut_down = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::ShutDown));
        for report in [WorkloadReport::Started, shut_down, WorkloadReport::Stopped] {
            bench.engine.handle_workload_report(VM, report, Time(bench.now));
            bench.drain();
        }
        live(&mut bench, 500, false);
        assert_eq!(asked(&mut bench), [WorkloadAction::Stop]);
        sees(&mut bench, seen);
        live(&mut bench, 500, false);
        assert_eq!(asked(&mut bench), []);
        assert!(bench.last_heartbeat().is_running(VM));
    }
}

#[test]
fn a_stopped_guest_goes_on_after_a_start_by_hand_that_began_like_an_arrival() {
    let guest = GUEST.replace("xml = \"/srv/vm.xml\", ", "");
    let mut bench = Bench::new(3, &guest, &[life(1, 1), life(2, 1)]);
    let report = |bench: &mut Bench, report| {
        bench.engine.handle_workload_report(VM, report, Time(bench.now));
        live(bench, 500, false);
    };
    live(&mut bench, 2_500, false);
    report(&mut bench, WorkloadReport::Started);
    let stop = OrderRequest::SetDesiredState {
        workload: VM,
        should_run: false,
        reason: "an edit".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(stop, Time(bench.now)).unwrap();
    report(&mut bench, WorkloadReport::Stopped);
    assert_eq!(asked(&mut bench), [WorkloadAction::Start, WorkloadAction::Stop]);
    for (condition, seen) in [
        (GuestCondition::Arrived, WorkloadRunState::Paused),
        (GuestCondition::Ordinary, WorkloadRunState::Running),
    ] {
        report(&mut bench, WorkloadReport::Guest(GuestReport::Condition(condition)));
        report(&mut bench, WorkloadReport::StateObserved(seen));
    }
    assert_eq!(asked(&mut bench), []);
    assert!(bench.last_heartbeat().is_running(VM));
}

#[test]
fn safe_1_a_guest_that_is_gone_elsewhere_is_looked_for_here_and_adopted() {
    for arrives in [true, false] {
        let mut bench = bench();
        if arrives {
            // Its memory is copied.
            sees(&mut bench, WorkloadRunState::Paused);
            live(&mut bench, 30_000, true);
            sees(&mut bench, WorkloadRunState::Paused);
        }
        assert_eq!(asked(&mut bench), []);
        live(&mut bench, 500, false);
        assert_eq!(asked(&mut bench), [WorkloadAction::PollState]);
        assert!(
            bench.last_heartbeat().busy_workloads.contains(VM) && !bench.last_heartbeat().is_running(VM),
            "nobody starts it before that"
        );
        sees(&mut bench, if arrives { WorkloadRunState::Running } else { WorkloadRunState::Stopped });
        live(&mut bench, 500, false);
        assert_eq!(asked(&mut bench), if arrives { vec![] } else { vec![WorkloadAction::Start] });
        assert_eq!(bench.last_heartbeat().is_running(VM), arrives);
        assert!(!bench.has_alarm("vm"));
    }
}

/// It has arrived, and where it was from has not looked since; or somebody has started a second one.
#[test]
fn safe_1_a_guest_that_two_hosts_run_is_ended_where_it_came_later() {
    for gone in [true, false] {
        let mut bench = bench();
        sees(&mut bench, WorkloadRunState::Running);
        live(&mut bench, 3_000, true);
        assert_eq!(asked(&mut bench), []);
        live(&mut bench, 5_000, !gone);
        assert_eq!(asked(&mut bench), if gone { vec![] } else { vec![WorkloadAction::Kill] });
        assert_eq!(
            bench.has_alarm(
                "workload vm is killed on a, because the agent did not start it there and b already runs it"
            ),
            !gone
        );
    }
}

/// What has moved has not failed, however often.
#[test]
fn a_guest_that_moves_to_and_fro_is_no_failure() {
    let mut bench = bench();
    for _ in 0..4 {
        live(&mut bench, 300, false);
        sees(&mut bench, WorkloadRunState::Running);
        live(&mut bench, 300, false);
        assert!(bench.last_heartbeat().is_running(VM));
        sees(&mut bench, WorkloadRunState::Stopped);
        live(&mut bench, 300, true);
        assert!(
            !bench.last_heartbeat().busy_workloads.contains(VM)
                && !bench.last_heartbeat().refused_workloads.contains(VM)
        );
    }
    assert!(!bench.has_alarm("failed"));
}

#[test]
pub(crate) fn safe_1_a_guest_that_was_not_migrated_is_killed_if_the_other_host_may_run_it() {
    let no_route = || WorkloadReport::MigrationFailed("no route".to_owned());
    let lost = || WorkloadReport::MayHaveMigrated("the connection was lost".to_owned());
    for (report, b_runs, ends) in [
        (no_route(), false, None),
        (no_route(), true, Some(WorkloadAction::Kill)),
        (lost(), false, Some(WorkloadAction::Kill)),
    ] {
        let mut bench = bench();
        live(&mut bench, 300, false);
        sees(&mut bench, WorkloadRunState::Running);
        live(&mut bench, 300, false);
        asked(&mut bench);
        let host = HostId::new(0).unwrap();
        let drain = OrderRequest::SetDrain {
            host,
            drain: true,
            reason: "a new board".to_owned(),
            ordered_by: "root".to_owned(),
        };
        bench.engine.handle_request(drain, Time(bench.now)).unwrap();
        bench.drain();
        live(&mut bench, 300, false);
        let to = HostId::new(1).unwrap();
        assert_eq!(asked(&mut bench), [WorkloadAction::Migrate { destination: to }]);
        live(&mut bench, 300, b_runs);
        bench.engine.handle_workload_report(VM, report, Time(bench.now));
        bench.drain();
        assert_eq!(asked(&mut bench), Vec::from_iter(ends));
        assert_eq!(bench.has_alarm("guest vm stays on a"), ends.is_none());
    }
}

/// Host b looks as soon as host a announces the migration.
#[test]
fn safe_1_a_host_that_has_moved_a_guest_away_does_not_start_it_before_the_other_host_has_looked() {
    let mut bench = bench();
    live(&mut bench, 300, false);
    sees(&mut bench, WorkloadRunState::Running);
    live(&mut bench, 300, false);
    asked(&mut bench);
    let (to, by) = (HostId::new(1).unwrap(), "root".to_owned());
    let order = OrderRequest::Move {
        workload: VM,
        target_host: Some(to),
        reason: "a new board".to_owned(),
        ordered_by: by,
    };
    bench.engine.handle_request(order, Time(bench.now)).unwrap();
    bench.drain();
    live_beside(&mut bench, 300, |word| {
        word.busy_workloads.insert(VM);
        word.placements.push(Placement { workload: VM, target: life(1, 1) }).unwrap();
    });
    assert_eq!(asked(&mut bench), []);
    live(&mut bench, 300, false);
    assert_eq!(asked(&mut bench), [WorkloadAction::Migrate { destination: to }]);
    bench.engine.handle_workload_report(VM, WorkloadReport::Stopped, Time(bench.now));
    bench.drain();
    live(&mut bench, 1_000, false);
    assert!(bench.last_heartbeat().busy_workloads.contains(VM));
    live(&mut bench, 300, true);
    assert_eq!(asked(&mut bench), []);
    assert!(!bench.last_heartbeat().busy_workloads.contains(VM));
}
