//! Tests the live migration of a guest (a virtual machine).
//!
//! The guest must keep running where it arrives, and no host may start it a second time in the meantime. An
//! agent *adopts* a guest by taking it under its management without a restart. A host is *busy* with a guest
//! while the guest may be running there. The engine under test runs on host a, and the test plays the other
//! hosts.
//!
//! A test prefix such as `safe_1` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_core::persisted::StateFileContent;
use palisade_proto::message::Placement;
use palisade_proto::{Heartbeat, HostId, Time, WorkloadId};

use crate::common::{Bench, HOST_B, incarnation, peers};
use crate::world::{World, world_config};

const VM: WorkloadId = WorkloadId(1);
const GUEST: &str = "[[workload]]\nid = 1\nname = \"vm\"\nhosts = [\"a\", \"b\"]\n\
    libvirt = { domain = \"vm\", xml = \"/srv/vm.xml\", migrate = true }\n";

/// Advances the clock while b and c send heartbeats. If `b_runs` is set, b reports that it runs the guest.
fn run_with_guest_state(bench: &mut Bench, ms: u64, b_runs: bool) {
    run_editing_b(bench, ms, |heartbeat| {
        if b_runs {
            heartbeat.busy_workloads.insert(VM);
        }
    });
}

/// Advances the clock while b and c send heartbeats. `change` edits those of b.
fn run_editing_b(bench: &mut Bench, ms: u64, change: impl Fn(&mut Heartbeat)) {
    let [b, c] = peers();
    for _ in 0..ms / 50 {
        bench.advance(50);
        for from in [b, c] {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
            heartbeat.max_wire_version = 6;
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            if from == b {
                change(&mut heartbeat);
            }
            bench.receive(heartbeat);
        }
    }
}

fn run_with_guest_on_b(bench: &mut Bench, ms: u64) {
    run_with_guest_state(bench, ms, true);
}

fn run_with_idle_peers(bench: &mut Bench, ms: u64) {
    run_with_guest_state(bench, ms, false);
}

fn report_state(bench: &mut Bench, state: WorkloadRunState) {
    bench.engine.handle_workload_report(VM, WorkloadReport::StateObserved(state), Time(bench.now));
    bench.process_actions();
}

fn take_guest_actions(bench: &mut Bench) -> Vec<WorkloadAction> {
    std::mem::take(&mut bench.workload_actions)
        .into_iter()
        .filter(|(id, _)| *id == VM)
        .map(|(_, action)| action)
        .collect()
}

fn with_guest_on_b() -> Bench {
    let mut bench = Bench::new(3, GUEST, &peers());
    run_with_guest_on_b(&mut bench, 2_500);
    report_state(&mut bench, WorkloadRunState::Stopped);
    assert_eq!(take_guest_actions(&mut bench), []);
    bench
}

/// The guest has shut itself down, and is configured to stay off. An administrator then starts it.
#[test]
fn a_manually_started_guest_is_adopted_whether_paused_or_running() {
    for state in [WorkloadRunState::Paused, WorkloadRunState::Running] {
        let guest = GUEST.replace("xml = \"/srv/vm.xml\", migrate = true", "on_shutdown = \"stay_off\"");
        let mut bench = Bench::new(3, &guest, &peers());
        run_with_idle_peers(&mut bench, 2_500);
        assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::Start]);
        let shut_down = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::ShutDown));
        for report in [WorkloadReport::Started, shut_down, WorkloadReport::Stopped] {
            bench.engine.handle_workload_report(VM, report, Time(bench.now));
            bench.process_actions();
        }
        run_with_idle_peers(&mut bench, 500);
        assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::Stop]);
        report_state(&mut bench, state);
        run_with_idle_peers(&mut bench, 500);
        assert_eq!(take_guest_actions(&mut bench), []);
        assert!(bench.last_heartbeat().is_running(VM));
    }
}

/// An operator has stopped the guest. When it is started by hand, the first report shows it as paused and
/// arriving, just as during an incoming migration.
#[test]
fn a_manual_start_that_looks_like_a_migration_is_adopted() {
    let guest = GUEST.replace("xml = \"/srv/vm.xml\", ", "");
    let mut bench = Bench::new(3, &guest, &peers());
    let report = |bench: &mut Bench, report| {
        bench.engine.handle_workload_report(VM, report, Time(bench.now));
        run_with_idle_peers(bench, 500);
    };
    run_with_idle_peers(&mut bench, 2_500);
    report(&mut bench, WorkloadReport::Started);
    let stop = OrderRequest::SetDesiredState {
        workload: VM,
        should_run: false,
        reason: "an edit".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(stop, Time(bench.now)).unwrap();
    report(&mut bench, WorkloadReport::Stopped);
    assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::Start, WorkloadAction::Stop]);
    for (condition, state) in [
        (GuestCondition::Arrived, WorkloadRunState::Paused),
        (GuestCondition::Ordinary, WorkloadRunState::Running),
    ] {
        report(&mut bench, WorkloadReport::Guest(GuestReport::Condition(condition)));
        report(&mut bench, WorkloadReport::StateObserved(state));
    }
    assert_eq!(take_guest_actions(&mut bench), []);
    assert!(bench.last_heartbeat().is_running(VM));
}

#[test]
fn safe_1_a_guest_that_vanishes_from_a_peer_is_adopted_if_it_has_arrived_here() {
    for arrives in [true, false] {
        let mut bench = with_guest_on_b();
        if arrives {
            // The guest is paused here while its memory is transferred.
            report_state(&mut bench, WorkloadRunState::Paused);
            run_with_guest_on_b(&mut bench, 30_000);
            report_state(&mut bench, WorkloadRunState::Paused);
        }
        assert_eq!(take_guest_actions(&mut bench), []);
        run_with_idle_peers(&mut bench, 500);
        assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::PollState]);
        assert!(
            bench.last_heartbeat().busy_workloads.contains(VM) && !bench.last_heartbeat().is_running(VM),
            "the guest is reported as busy, so that no host starts it before the poll"
        );
        report_state(&mut bench, if arrives { WorkloadRunState::Running } else { WorkloadRunState::Stopped });
        run_with_idle_peers(&mut bench, 500);
        assert_eq!(
            take_guest_actions(&mut bench),
            if arrives { vec![] } else { vec![WorkloadAction::Start] }
        );
        assert_eq!(bench.last_heartbeat().is_running(VM), arrives);
        assert!(!bench.has_alarm("vm"));
    }
}

/// An administrator destroys the guest during its migration, and starts it again on this host.
#[test]
fn safe_1_the_source_polls_a_guest_that_has_not_arrived_before_it_releases_it() {
    let mut bench = with_guest_on_b();
    run_with_idle_peers(&mut bench, 300);
    report_state(&mut bench, WorkloadRunState::Running);
    run_with_idle_peers(&mut bench, 300);
    let order = OrderRequest::Move {
        workload: VM,
        target_host: HostId::new(1),
        reason: "a new board".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(order, Time(bench.now)).unwrap();
    run_with_idle_peers(&mut bench, 300);
    take_guest_actions(&mut bench);
    bench.engine.handle_workload_report(VM, WorkloadReport::Stopped, Time(bench.now));
    run_with_idle_peers(&mut bench, 20_000);
    assert!(bench.last_heartbeat().busy_workloads.contains(VM));
    assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::PollState]);
    report_state(&mut bench, WorkloadRunState::Running);
    run_with_idle_peers(&mut bench, 300);
    assert!(bench.last_heartbeat().is_running(VM));
}

#[test]
fn a_guest_in_a_post_copy_migration_is_killed_only_after_its_source_has_lost_it() {
    let mut bench = with_guest_on_b();
    for b_has_guest in [true, false] {
        run_with_guest_state(&mut bench, 10_000, b_has_guest);
        let post_copy = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::ArrivingByPostCopy));
        bench.engine.handle_workload_report(VM, post_copy, Time(bench.now));
        report_state(&mut bench, WorkloadRunState::Paused);
        assert_eq!(take_guest_actions(&mut bench).contains(&WorkloadAction::Kill), !b_has_guest);
    }
    bench.engine.handle_workload_report(VM, WorkloadReport::Stopped, Time(bench.now));
    run_with_idle_peers(&mut bench, 2_500);
    assert!(take_guest_actions(&mut bench).contains(&WorkloadAction::Start));
}

#[test]
fn a_failed_post_copy_migration_ends_on_its_source_only_after_its_target_is_confirmed_off() {
    let [b, c] = peers();
    let is_killed = |bench: &mut Bench| {
        let failure = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::PostCopyFailed));
        bench.engine.handle_workload_report(VM, failure, Time(bench.now));
        report_state(bench, WorkloadRunState::Paused);
        take_guest_actions(bench).contains(&WorkloadAction::Kill)
    };
    for is_b_the_target in [true, false] {
        let mut bench = with_guest_on_b();
        report_state(&mut bench, WorkloadRunState::Running);
        run_with_idle_peers(&mut bench, 1_000);
        run_editing_b(&mut bench, 1_000, |heartbeat| {
            if is_b_the_target {
                heartbeat.busy_workloads.insert(VM);
                heartbeat.placements.push(Placement { workload: VM, target: b }).unwrap();
            }
        });
        bench.run_with_peers(5_000, &[c]);
        assert!(!is_killed(&mut bench));

        bench.confirm_off(HOST_B).unwrap();
        bench.run_with_peers(500, &[c]);
        assert_eq!(is_killed(&mut bench), is_b_the_target);
    }
}

#[test]
fn an_arriving_guest_survives_a_restart_of_the_agent_but_not_a_lasting_loss_of_quorum() {
    for regains_quorum in [true, false] {
        let mut bench = with_guest_on_b();
        report_state(&mut bench, WorkloadRunState::Paused);
        run_with_guest_on_b(&mut bench, 300);

        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start_unpolled(bench.cluster.clone(), saved, bench.now + 50);
        report_state(&mut bench, WorkloadRunState::Paused);
        assert!(!take_guest_actions(&mut bench).contains(&WorkloadAction::Kill));
        if regains_quorum {
            run_with_guest_on_b(&mut bench, 2_500);
            assert!(bench.last_heartbeat().busy_workloads.contains(VM));
            report_state(&mut bench, WorkloadRunState::Running);
            run_with_idle_peers(&mut bench, 300);
            assert!(bench.last_heartbeat().is_running(VM));
        } else {
            for _ in 0..1_200 {
                bench.advance(100);
            }
        }
        assert_eq!(take_guest_actions(&mut bench).contains(&WorkloadAction::Kill), !regains_quorum);
    }
}

#[test]
fn a_post_copy_migration_that_is_first_seen_without_quorum_is_not_killed_at_once() {
    let mut bench = with_guest_on_b();
    while bench.engine.is_quorate(Time(bench.now)) {
        bench.advance(100);
    }

    let post_copy = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::ArrivingByPostCopy));
    bench.engine.handle_workload_report(VM, post_copy, Time(bench.now));
    report_state(&mut bench, WorkloadRunState::Paused);

    assert!(!take_guest_actions(&mut bench).contains(&WorkloadAction::Kill));
}

/// Either the guest has migrated here and b has not noticed yet, or a person has started a second instance.
#[test]
fn safe_1_a_guest_that_runs_on_two_hosts_is_killed_where_it_appeared_later() {
    for is_gone_from_b in [true, false] {
        let mut bench = with_guest_on_b();
        report_state(&mut bench, WorkloadRunState::Running);
        run_with_guest_on_b(&mut bench, 3_000);
        assert_eq!(take_guest_actions(&mut bench), []);
        run_with_guest_state(&mut bench, 5_000, !is_gone_from_b);
        assert_eq!(
            take_guest_actions(&mut bench),
            if is_gone_from_b { vec![] } else { vec![WorkloadAction::Kill] }
        );
        assert_eq!(
            bench.has_alarm(
                "workload vm is killed on a, because the agent did not start it there and b already runs it"
            ),
            !is_gone_from_b
        );
    }
}

/// An administrator moves the guest with `virsh save` on this host and `virsh restore` on b.
#[test]
fn a_saved_guest_is_released_when_another_host_runs_it() {
    let mut bench = with_guest_on_b();
    run_with_idle_peers(&mut bench, 300);
    report_state(&mut bench, WorkloadRunState::Running);
    let saved = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::SavedToFile));
    bench.engine.handle_workload_report(VM, saved, Time(bench.now));
    take_guest_actions(&mut bench);
    run_with_idle_peers(&mut bench, 1_000);
    assert!(bench.last_heartbeat().is_running(VM));
    run_with_guest_on_b(&mut bench, 300);
    assert_eq!(take_guest_actions(&mut bench).last(), Some(&WorkloadAction::Kill));
    assert!(!bench.last_heartbeat().is_running(VM));
}

#[test]
fn repeated_migrations_do_not_count_as_failures() {
    let mut bench = with_guest_on_b();
    for _ in 0..4 {
        run_with_idle_peers(&mut bench, 300);
        report_state(&mut bench, WorkloadRunState::Running);
        run_with_idle_peers(&mut bench, 300);
        assert!(bench.last_heartbeat().is_running(VM));
        report_state(&mut bench, WorkloadRunState::Stopped);
        run_with_guest_on_b(&mut bench, 300);
        assert!(
            !bench.last_heartbeat().busy_workloads.contains(VM)
                && !bench.last_heartbeat().refused_workloads.contains(VM)
        );
    }
    assert!(!bench.has_alarm("failed"));
}

#[test]
pub(crate) fn safe_1_a_guest_whose_migration_failed_is_killed_if_the_other_host_may_run_it() {
    let no_route = || WorkloadReport::MigrationFailed("no route".to_owned());
    let connection_lost = || WorkloadReport::MayHaveMigrated("the connection was lost".to_owned());
    for (report, b_runs, expected_action) in [
        (no_route(), false, None),
        (no_route(), true, Some(WorkloadAction::Kill)),
        (connection_lost(), false, Some(WorkloadAction::Kill)),
    ] {
        let mut bench = with_guest_on_b();
        run_with_idle_peers(&mut bench, 300);
        report_state(&mut bench, WorkloadRunState::Running);
        run_with_idle_peers(&mut bench, 300);
        take_guest_actions(&mut bench);
        let host = HostId::new(0).unwrap();
        let drain = OrderRequest::SetDrain {
            host,
            drain: true,
            reason: "a new board".to_owned(),
            ordered_by: "root".to_owned(),
        };
        bench.engine.handle_request(drain, Time(bench.now)).unwrap();
        bench.process_actions();
        run_with_idle_peers(&mut bench, 300);
        let destination = HostId::new(1).unwrap();
        assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::Migrate { destination }]);
        run_with_guest_state(&mut bench, 300, b_runs);
        bench.engine.handle_workload_report(VM, report, Time(bench.now));
        bench.process_actions();
        assert_eq!(take_guest_actions(&mut bench), Vec::from_iter(expected_action));
        assert_eq!(bench.has_alarm("guest vm stays on a"), expected_action.is_none());
    }
}

/// Host b polls the guest as soon as host a announces the migration, and the migration waits for that poll.
/// Afterwards, host a remains busy with the guest until b reports it, so that no host starts it in between.
#[test]
fn safe_1_the_source_stays_busy_until_the_destination_reports_the_guest() {
    let mut bench = with_guest_on_b();
    run_with_idle_peers(&mut bench, 300);
    report_state(&mut bench, WorkloadRunState::Running);
    run_with_idle_peers(&mut bench, 300);
    take_guest_actions(&mut bench);
    let destination = HostId::new(1).unwrap();
    let ordered_by = "root".to_owned();
    let order = OrderRequest::Move {
        workload: VM,
        target_host: Some(destination),
        reason: "a new board".to_owned(),
        ordered_by,
    };
    bench.engine.handle_request(order, Time(bench.now)).unwrap();
    bench.process_actions();
    run_editing_b(&mut bench, 300, |heartbeat| {
        heartbeat.busy_workloads.insert(VM);
        heartbeat.placements.push(Placement { workload: VM, target: incarnation(HOST_B, 1) }).unwrap();
    });
    assert_eq!(take_guest_actions(&mut bench), []);
    run_with_idle_peers(&mut bench, 300);
    assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::Migrate { destination }]);
    bench.engine.handle_workload_report(VM, WorkloadReport::Stopped, Time(bench.now));
    bench.process_actions();
    run_with_idle_peers(&mut bench, 1_000);
    assert!(bench.last_heartbeat().busy_workloads.contains(VM));
    run_with_guest_on_b(&mut bench, 300);
    assert_eq!(take_guest_actions(&mut bench), []);
    assert!(!bench.last_heartbeat().busy_workloads.contains(VM));
}

/// The agent crashes during a migration to b. The next process must neither kill the guest nor release it
/// before the driver has reported where the guest runs.
#[test]
fn safe_1_a_restarted_agent_finds_out_where_its_migrating_guest_runs() {
    for (report, expected_actions, runs_here) in [
        (WorkloadReport::MigrationFailed("aborted".to_owned()), vec![], true),
        (WorkloadReport::Stopped, vec![], false),
        (WorkloadReport::MayHaveMigrated("no answer".to_owned()), vec![WorkloadAction::Kill], false),
    ] {
        let mut bench = with_guest_on_b();
        run_with_idle_peers(&mut bench, 300);
        report_state(&mut bench, WorkloadRunState::Running);
        run_with_idle_peers(&mut bench, 300);
        let destination = HostId::new(1).unwrap();
        let order = OrderRequest::Move {
            workload: VM,
            target_host: Some(destination),
            reason: "a new board".to_owned(),
            ordered_by: "root".to_owned(),
        };
        bench.engine.handle_request(order, Time(bench.now)).unwrap();
        run_with_idle_peers(&mut bench, 300);
        assert!(take_guest_actions(&mut bench).contains(&WorkloadAction::Migrate { destination }));

        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
        run_with_idle_peers(&mut bench, 2_500);
        assert_eq!(take_guest_actions(&mut bench), [WorkloadAction::AbortMigration { destination }]);
        bench.engine.handle_workload_report(VM, report, Time(bench.now));
        run_with_idle_peers(&mut bench, 300);
        assert_eq!(take_guest_actions(&mut bench), expected_actions);
        assert!(bench.last_heartbeat().busy_workloads.contains(VM));
        assert_eq!(bench.last_heartbeat().is_running(VM), runs_here);
    }
}

/// Returns a cluster in which the guest prefers a, but runs on b since a failover.
fn world_with_guest_on_b() -> World {
    let guest = GUEST.replace("xml = \"/srv/vm.xml\", ", "");
    let mut world = World::new(&(world_config(3, 0) + &guest), 3);
    world.run_until(20_000, "a runs the guest", |world| world.runs_on(1) == Some(0));
    world.run(5_000);
    world.panic(0);
    world.run_until(20_000, "b runs the guest", |world| world.runs_on(1) == Some(1));
    world.run_until(60_000, "a is back", |world| world.hosts.len() == 3 && world.all_quorate());
    world.run(10_000);
    world
}

/// An administrator who has just run `virsh destroy` on b may be about to run `virsh start` there.
#[test]
fn safe_1_a_guest_that_ends_restarts_on_its_host_until_it_has_failed_too_often() {
    let mut world = world_with_guest_on_b();
    for expected_host in [1, 1, 0] {
        world.hosts.get_mut(&1).unwrap().runs.remove(&VM);
        world.report_state(1, VM, WorkloadRunState::Stopped);
        world.run(3_000);
        assert_eq!(world.runs_on(1), Some(expected_host), "{}", world.event_log());
    }
}

/// Power-offs neither cause a failover, nor bring the failover after crashes forward.
#[test]
fn safe_1_a_guest_that_is_powered_off_always_restarts_on_its_host() {
    let mut world = world_with_guest_on_b();
    let power_offs = [const { (GuestCondition::PoweredOff, 1) }; 5];
    let crashes = [1, 1, 0].map(|expected_host| (GuestCondition::Ordinary, expected_host));
    for (condition, expected_host) in power_offs.into_iter().chain(crashes) {
        let now = Time(world.now);
        let host = world.hosts.get_mut(&1).unwrap();
        host.runs.remove(&VM);
        host.engine.handle_workload_report(VM, WorkloadReport::Guest(GuestReport::Condition(condition)), now);
        world.report_state(1, VM, WorkloadRunState::Stopped);
        world.run(3_000);
        assert_eq!(world.runs_on(1), Some(expected_host), "{}", world.event_log());
    }
}

#[test]
fn a_guest_that_an_operator_has_stopped_starts_on_its_preferred_host() {
    let mut world = world_with_guest_on_b();
    for (should_run, expected_host) in [(false, None), (true, Some(0))] {
        let order = OrderRequest::SetDesiredState {
            workload: VM,
            should_run,
            reason: "an edit".to_owned(),
            ordered_by: "root".to_owned(),
        };
        world.submit(1, order);
        world.run(3_000);
        assert_eq!(world.runs_on(1), expected_host, "{}", world.event_log());
    }
}
