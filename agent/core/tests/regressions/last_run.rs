//! A workload starts again where it last ran, although a lost host cannot be fenced.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_core::record::AlarmCode;
use palisade_ladder::DeviceReading;
use palisade_proto::message::Placement;
use palisade_proto::{Heartbeat, Incarnation, Time, WorkloadId};

use crate::common::{Bench, life};
use crate::orders_under_way::live;

const W0: WorkloadId = WorkloadId(0);
/// Long enough for a lost host to leave the view, and for its fence to fail.
const LOSS_MS: u64 = 30_000;

fn host_b() -> Incarnation {
    life(1, 1)
}

fn host_c() -> Incarnation {
    life(2, 1)
}

/// No BMC reports a power state, so no fence succeeds.
fn pass(bench: &mut Bench, ms: u64, members: &[Incarnation]) {
    live(bench, ms, members, DeviceReading::Unknown, |_| ());
}

fn report(bench: &mut Bench, id: WorkloadId, report: WorkloadReport) {
    bench.engine.handle_workload_report(id, report, Time(bench.now));
    bench.drain();
}

fn desire(bench: &mut Bench, workload: WorkloadId, run: bool) {
    let request = OrderRequest::SetDesiredState {
        workload,
        should_run: run,
        reason: "test".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(request, Time(bench.now)).unwrap();
    bench.drain();
}

/// Host a of three runs the workload.
fn running_on_a() -> Bench {
    let mut bench = Bench::new(3, "", &[host_b(), host_c()]);
    pass(&mut bench, 3_000, &[host_b(), host_c()]);
    bench.report(WorkloadReport::Started);
    bench.acts.clear();
    bench
}

fn stop(bench: &mut Bench) {
    desire(bench, W0, false);
    bench.report(WorkloadReport::Stopped);
}

fn has_started(bench: &Bench, id: WorkloadId) -> bool {
    bench.acts.contains(&(id, WorkloadAction::Start))
}

/// The hosts that the status says the workload waits for. The alarm must agree with them.
fn waits_for(bench: &Bench) -> Vec<String> {
    let status = bench.engine.status(Time(bench.now));
    let hosts = status.workloads[0].awaits_fencing_of.clone();
    let has_alarm = status.active_alarms().any(|alarm| alarm.code == AlarmCode::RunsNowhere);
    assert_eq!(has_alarm, !hosts.is_empty(), "{hosts:?}");
    hosts
}

#[test]
fn a_stopped_workload_starts_again_on_its_host_while_an_idle_host_is_lost() {
    let mut bench = running_on_a();
    pass(&mut bench, LOSS_MS, &[host_c()]);
    stop(&mut bench);
    pass(&mut bench, 2_000, &[host_c()]);
    desire(&mut bench, W0, true);
    assert!(!has_started(&bench, W0), "c is in the view, and has not answered yet");
    pass(&mut bench, 1_000, &[host_c()]);
    assert!(has_started(&bench, W0) && !bench.is_dead(host_b()));
    assert!(waits_for(&bench).is_empty());
}

#[test]
pub(crate) fn safe_1_a_workload_that_stopped_before_the_loss_waits_for_the_lost_host() {
    let mut bench = running_on_a();
    stop(&mut bench);
    pass(&mut bench, LOSS_MS, &[host_c()]);
    desire(&mut bench, W0, true);
    pass(&mut bench, 2_000, &[host_c()]);
    assert!(!has_started(&bench, W0));
    assert_eq!(waits_for(&bench), ["b"]);
}

#[test]
pub(crate) fn safe_1_a_workload_waits_for_a_lost_host_that_has_claimed_it() {
    let mut bench = running_on_a();
    let mut claim = bench.word(host_b(), bench.now * 1000 + 1, &[host_b(), host_c()]);
    claim.busy_workloads.insert(W0);
    claim.placements.push(Placement { workload: W0, target: host_b() }).unwrap();
    bench.hear(claim);
    pass(&mut bench, LOSS_MS, &[host_c()]);
    stop(&mut bench);
    desire(&mut bench, W0, true);
    pass(&mut bench, 2_000, &[host_c()]);
    assert!(!has_started(&bench, W0));
}

#[test]
pub(crate) fn safe_1_a_stray_that_was_killed_waits_for_the_lost_host() {
    let mut bench = running_on_a();
    stop(&mut bench);
    pass(&mut bench, LOSS_MS, &[host_c()]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    assert!(bench.acts.contains(&(W0, WorkloadAction::Kill)));
    bench.report(WorkloadReport::Stopped);
    desire(&mut bench, W0, true);
    pass(&mut bench, 2_000, &[host_c()]);
    assert!(!has_started(&bench, W0));
}

#[test]
pub(crate) fn safe_1_a_guest_that_was_migrated_away_waits_for_the_lost_host() {
    const VM: WorkloadId = WorkloadId(1);
    let guest = "[[workload]]\nid = 1\nname = \"vm\"\nhosts = [\"a\", \"b\"]\n\
        libvirt = { domain = \"vm\", xml = \"/srv/vm.xml\", migrate = true }\n";
    let mut bench = Bench::new(3, guest, &[host_b(), host_c()]);
    pass(&mut bench, 3_000, &[host_b(), host_c()]);
    assert!(has_started(&bench, VM));
    report(&mut bench, VM, WorkloadReport::Started);
    pass(&mut bench, LOSS_MS, &[host_c()]);
    bench.acts.clear();

    // The agent on b is gone, but its libvirt still takes the guest.
    report(&mut bench, VM, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway)));
    report(&mut bench, VM, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    pass(&mut bench, 20_000, &[host_c()]);
    desire(&mut bench, VM, true);
    pass(&mut bench, 2_000, &[host_c()]);
    assert!(!has_started(&bench, VM));
}

#[test]
pub(crate) fn the_coordinator_places_a_workload_where_it_last_ran_while_a_host_is_lost() {
    let runs_on_b = |said: &mut Heartbeat| {
        if said.from == host_b() {
            said.busy_workloads.insert(W0);
        }
    };
    let mut bench = Bench::new(3, "", &[host_b(), host_c()]);
    live(&mut bench, 3_000, &[host_b(), host_c()], DeviceReading::Unknown, runs_on_b);
    live(&mut bench, LOSS_MS, &[host_b()], DeviceReading::Unknown, runs_on_b);
    desire(&mut bench, W0, false);
    pass(&mut bench, 1_000, &[host_b()]);
    desire(&mut bench, W0, true);
    pass(&mut bench, 1_000, &[host_b()]);
    assert_eq!(bench.last_heartbeat().placements.as_slice(), [Placement { workload: W0, target: host_b() }]);
    assert!(waits_for(&bench).is_empty() && !has_started(&bench, W0));
}

#[test]
fn a_move_is_refused_while_a_lost_host_would_keep_the_workload_down() {
    let mut bench = running_on_a();
    pass(&mut bench, LOSS_MS, &[host_b()]);
    let request = OrderRequest::Move {
        workload: W0,
        target_host: Some(host_b().host),
        ordered_by: "root".to_owned(),
        reason: "test".to_owned(),
    };
    let refusal = bench.engine.handle_request(request, Time(bench.now)).unwrap_err();
    assert!(refusal.to_string().contains("until c is back or confirmed off"), "{refusal}");
}

#[test]
fn a_workload_that_another_host_has_claimed_waits_for_the_lost_host() {
    let mut bench = running_on_a();
    pass(&mut bench, LOSS_MS, &[host_c()]);
    stop(&mut bench);
    let claims = |heartbeat: &mut Heartbeat| {
        heartbeat.busy_workloads.insert(W0);
        heartbeat.placements.push(Placement { workload: W0, target: heartbeat.from }).unwrap();
    };
    live(&mut bench, 500, &[host_c()], DeviceReading::Unknown, claims);
    desire(&mut bench, W0, true);
    live(&mut bench, 2_000, &[host_c()], DeviceReading::Unknown, claims);
    assert_eq!(waits_for(&bench), ["b"]);
}
