//! Tests the forecast, which predicts what would happen if some hosts went away.
//!
//! A forecast is computed from the status that each host reports of itself, so every member must give the
//! same answer. An *objection* is a reason why the departure would not be safe. The simulation also compares
//! forecasts with the real outcome.

use palisade_core::action::OrderRequest;
use palisade_core::status::{
    CheckStatus, CoverageGapCause, DepartureKind, FailoverCoverage, Forecast, StartRefusal, Status,
};
use palisade_proto::{Duration, HostId};

use crate::common::{HOST_A, HOST_B, HOST_C, WITNESS};
use crate::sites::two_sites;
use crate::world::{World, world_config};

/// Edits or removes the status reports of the hosts, to simulate a fault.
type ReportEdit = fn(&mut Vec<Status>);

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

fn settled_world(text: &str, hosts: u8) -> World {
    let mut world = World::new(text, hosts);
    world.run(4_000);
    world
}

/// Returns the forecast for the loss of these hosts, and asserts that all hosts agree on it. The fence
/// devices and the witness (the tie-breaker on a third machine) count as reachable, unless `edit` changes
/// that.
fn agreed_forecast(world: &World, lost: &[u8], departure: DepartureKind, edit: ReportEdit) -> Forecast {
    let hosts = 0..u8::try_from(world.status(HOST_A).view.len()).unwrap();
    let mut reports: Vec<Status> = hosts.clone().map(|host| world.status(host)).collect();
    for report in &mut reports {
        report.witness.answered_ago_ms = Some(100);
        report.witness.unanswered_for_ms = None;
        for path in &mut report.fence_paths {
            path.verified_ago_ms = Some(100);
        }
    }
    edit(&mut reports);
    let lost: Vec<HostId> = lost.iter().copied().map(host).collect();
    let mut answers: Vec<Forecast> = hosts
        .map(|asked_host| {
            world.query(asked_host, |engine, now| engine.forecast(&lost, departure, &reports, now))
        })
        .collect();
    answers.dedup();
    assert_eq!(answers.len(), 1, "{answers:#?}");
    let answer = answers.remove(0);
    assert_eq!(answer.is_safe(), answer.objections().is_empty(), "{answer:?}");
    assert_eq!(answer.is_safe(), answer.findings().iter().all(|finding| finding.is_met), "{answer:?}");
    answer
}

/// Asserts that an objection contains `expected`, or that there is none if `expected` is empty.
#[track_caller]
fn assert_objection(forecast: &Forecast, expected: &str) {
    let objections = forecast.objections().join("\n");
    assert!(
        objections.contains(expected) && objections.is_empty() == expected.is_empty(),
        "{expected}: {objections}"
    );
}

/// Returns a configuration of four hosts. Workload w0 runs on a, and b may run it too.
fn four_hosts() -> String {
    world_config(4, 1).replace("[\"a\", \"b\", \"c\", \"d\"]", "[\"a\", \"b\"]")
}

/// An operator *drains* a host to move its workloads away. A drained host still accepts a workload that would
/// otherwise stay down.
#[test]
fn a_drained_host_takes_a_workload_that_no_other_host_can_run() {
    let mut world = settled_world(&four_hosts(), 4);
    let reason = || "a new fan".to_owned();
    let ordered_by = || "root".to_owned();
    world.submit(
        HOST_B,
        OrderRequest::SetDrain { host: host(1), drain: true, reason: reason(), ordered_by: ordered_by() },
    );
    world.run(500);
    let forecast = agreed_forecast(&world, &[0], DepartureKind::Leave, |_| {});
    assert_objection(&forecast, "");
    assert_eq!(forecast.workloads[0].starts_on.as_deref(), Some("b"));
    assert_objection(
        &agreed_forecast(&world, &[0], DepartureKind::Drain, |_| {}),
        "w0 stays on a, because no other host can run it: b is drained",
    );

    let maintenance = OrderRequest::SetMaintenance {
        host: host(0),
        duration: Some(Duration::secs(60)),
        reason: reason(),
        ordered_by: ordered_by(),
    };
    let reports: Vec<Status> = (0..4).map(|host| world.status(host)).collect();
    assert_eq!(
        world.query(HOST_C, |engine, now| engine.protection_losses(&maintenance, Some(&reports), now)),
        [""; 0]
    );

    // An agent of version 0.3 does not report why it refuses a workload. The forecast therefore cannot tell
    // whether b refuses it only because b is drained.
    let mut reports_with_older_agent = reports;
    reports_with_older_agent[1].workloads[0].refusals = None;
    assert_objection(
        &world.query(HOST_C, |engine, now| {
            engine.forecast(&[host(0)], DepartureKind::Leave, &reports_with_older_agent, now)
        }),
        "b cannot run it now",
    );
    world.submit(HOST_C, maintenance);
    world.run(12_000);
    assert_eq!(world.status(HOST_C).workloads[0].running_host(), Some("b"));
}

#[test]
fn the_witness_must_answer_each_remaining_host() {
    let world = settled_world(&two_sites(), 4);
    let cases: [(ReportEdit, &str); 5] = [
        // The departing hosts do not need the witness.
        (|reports| reports[0].witness.answered_ago_ms = None, ""),
        (|reports| reports[3].witness.unanswered_for_ms = Some(5_000), "the witness does not answer d"),
        (|reports| reports[2].witness.answered_ago_ms = Some(60_000), "the witness does not answer c"),
        (
            |reports| reports[2].witness.rejects_cluster = true,
            "the witness does not answer c, or withholds its vote",
        ),
        (|reports| reports.truncate(3), "d has not reported whether it reaches the witness"),
    ];
    for (edit, expected) in cases {
        let forecast = agreed_forecast(&world, &[0, 1], DepartureKind::PowerOutage, edit);
        let objection = forecast.quorum_objection().unwrap_or_default();
        assert!(
            objection.contains(expected) && objection.is_empty() == expected.is_empty(),
            "{expected}: {objection}"
        );
        assert_objection(&forecast, "no watchdog is known to reset a and b");
    }
}

/// In a cluster of two hosts, the fencing host needs the witness's vote from the power-off until the fence
/// device confirms that the peer is off. The operator is warned if the witness does not answer.
#[test]
fn a_manual_fence_warns_about_a_temporary_loss_of_quorum() {
    let world = settled_world(&(world_config(2, 1) + WITNESS), 2);
    let fence = OrderRequest::Fence { host: host(1), reason: "x".to_owned(), ordered_by: "root".to_owned() };
    for (answered_ms, warns) in [(100, false), (60_000, true)] {
        let mut reports = [world.status(HOST_A), world.status(HOST_B)];
        for report in &mut reports {
            report.witness.answered_ago_ms = Some(answered_ms);
            report.witness.unanswered_for_ms = None;
        }
        let losses = world
            .query(HOST_A, |engine, now| engine.protection_losses(&fence, Some(&reports), now))
            .join("\n");
        assert_eq!(losses.contains("loses quorum until b is confirmed off"), warns, "{losses}");
    }
}

#[test]
fn the_remaining_hosts_must_regain_their_quorum_within_the_grace_period() {
    for (grace, expected) in [("3s", ""), ("1s", "may kill their workloads before they regain quorum")] {
        let world = settled_world(&format!("{}[timing]\ngrace = \"{grace}\"\n", world_config(2, 1)), 2);
        assert_objection(&agreed_forecast(&world, &[1], DepartureKind::Leave, |_| {}), expected);
    }
}

#[test]
fn the_host_that_would_fence_must_be_able_to_reach_a_fence_device() {
    let world = settled_world(&four_hosts(), 4);
    let cases: [(ReportEdit, &str); 6] = [
        (|_| {}, ""),
        (|reports| reports[2].fence_paths[0].error = Some("no answer".to_owned()), ""),
        (
            |reports| reports[1].fence_paths[0].error = Some("no answer".to_owned()),
            "bmc-a does not work from b",
        ),
        (|reports| reports[1].fence_paths[0].verified_ago_ms = None, "b has not tested fence device bmc-a"),
        (|reports| reports[1].journal.is_writable = false, "b cannot write its audit log"),
        (|reports| reports.retain(|report| report.host != "b"), "b has not reported whether it reaches"),
    ];
    for (edit, expected) in cases {
        assert_objection(&agreed_forecast(&world, &[0], DepartureKind::Crash, edit), expected);
        let planned = agreed_forecast(&world, &[0], DepartureKind::Leave, edit);
        assert!(planned.is_safe() && planned.notes().concat().contains(expected), "{planned:?}");
    }
    assert_objection(
        &agreed_forecast(&world, &[2, 3], DepartureKind::Crash, |_| {}),
        "only 2 of the 3 required hosts would be left",
    );

    // Only b knows why it refuses the workload.
    let mut reports: Vec<Status> = (0..4).map(|host| world.status(host)).collect();
    reports[1].workloads[0].refusals = Some(vec![StartRefusal::ProbeNotHealthy]);
    let forecast =
        world.query(HOST_C, |engine, now| engine.forecast(&[host(0)], DepartureKind::Leave, &reports, now));
    assert_objection(&forecast, "b has a failing health probe");
}

#[test]
fn the_forecast_considers_memory_and_start_dependencies() {
    let text = world_config(3, 0).replace("links = ", "memory = \"4GiB\"\nlinks = ");
    let workload = |id: u8, hosts: &str, settings: &str| {
        format!(
            "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{hosts}]\n{settings}\ncommand = {{ start = [\"/s\", \"{id}\"], stop = [\"/s\"], status = [\"/s\"] }}\n"
        )
    };
    let text = text
        + WITNESS
        + &workload(0, "\"a\"", "")
        + &workload(1, "\"a\", \"c\"", "start_after = [\"w0\"]")
        + &workload(2, "\"b\", \"c\"", "memory = \"3GiB\"")
        + &workload(3, "\"c\", \"a\"", "memory = \"3GiB\"");
    let world = settled_world(&text, 3);
    let forecasts = [0, 1, 2].map(|lost| agreed_forecast(&world, &[lost], DepartureKind::Crash, |_| {}));
    assert_objection(
        &forecasts[0],
        "w0 stops, and stays stopped until a is back, because no other host may run it",
    );
    assert_objection(&forecasts[0], "w1 stops, and does not start elsewhere, because it starts after w0");
    assert_objection(&forecasts[1], "w2 starts elsewhere, but c has too little memory left");
    assert_objection(&forecasts[2], "");
    let coverage = FailoverCoverage::from_forecasts(&forecasts, &[0, 1, 2].map(|host| world.status(host)));
    let gaps: Vec<String> = coverage.gaps.iter().map(ToString::to_string).collect();
    assert_eq!(gaps, ["if b fails, w2 may stay down, because c has too little memory left for it"]);
    assert_eq!(
        coverage.manual_failover_workloads,
        ["w0", "w1"],
        "the configuration requires a manual failover"
    );
    assert_eq!(["a", "b"].map(|host| coverage.covers(host)), [true, false]);
    let without_report_of_c =
        FailoverCoverage::from_forecasts(&forecasts, &[world.status(HOST_A), world.status(HOST_B)]);
    assert_eq!(
        (without_report_of_c.gaps[0].cause, without_report_of_c.covers("a")),
        (CoverageGapCause::MemberUnreported, false)
    );
}

/// A host reports a *start warning* if it finds something that may prevent a workload from starting there.
/// The warning is known to be harmless if the workload's current host had the same warning, and started the
/// workload anyway.
#[test]
fn a_start_warning_is_an_objection_unless_known_to_be_harmless() {
    let world = settled_world(&four_hosts(), 4);
    let warns_on_b: ReportEdit =
        |reports| reports[1].workloads[0].start_warning = Some("no interface".to_owned());
    let forecast = agreed_forecast(&world, &[0], DepartureKind::Crash, warns_on_b);
    assert_objection(&forecast, "w0 may not start elsewhere, because on b, no interface");
    assert_eq!(forecast.workloads[0].starts_on.as_deref(), Some("b"), "a warning does not prevent a start");
    let warns_on_both: ReportEdit = |reports| {
        reports[1].workloads[0].start_warning = Some("no interface".to_owned());
        reports[0].workloads[0].warning_before_start = Some("no interface".to_owned());
    };
    assert_objection(&agreed_forecast(&world, &[0], DepartureKind::Crash, warns_on_both), "");
}

#[test]
fn no_reboot_is_safe_while_a_workload_fails_its_health_check() {
    let hangs: ReportEdit = |reports| {
        reports[0].workloads[0].check = Some(CheckStatus { state: "hangs".into(), last_failure: None });
    };
    assert_objection(
        &agreed_forecast(&settled_world(&four_hosts(), 4), &[2], DepartureKind::Leave, hangs),
        "w0 is down or does not answer",
    );
}

/// The *margin* is the number of further hosts that could fail without ending the quorum.
#[test]
fn a_reboot_that_leaves_no_quorum_margin_is_unsafe_only_if_a_host_is_already_missing() {
    let mut world = settled_world(&world_config(3, 1), 3);
    let with_all_hosts = agreed_forecast(&world, &[1], DepartureKind::Leave, |_| {});
    assert!(
        with_all_hosts.is_safe()
            && with_all_hosts.notes()[0].starts_with("until b is back, no other host may fail"),
        "{with_all_hosts:?}"
    );
    let reason = "a new fan".to_owned();
    let ordered_by = "root".to_owned();
    world.submit(
        HOST_A,
        OrderRequest::SetMaintenance {
            host: host(2),
            duration: Some(Duration::secs(60)),
            reason,
            ordered_by,
        },
    );
    world.run(2_000);
    let objection =
        "a is the only host left. If it fails too, every workload stops. First end the maintenance of c";
    assert_objection(&agreed_forecast(&world, &[1], DepartureKind::Leave, |_| {}), objection);

    // The host in maintenance has no quorum, so it can only say that its own departure is safe.
    let asked_on_c = |lost| {
        world.query(HOST_C, |engine, now| engine.forecast(&[host(lost)], DepartureKind::Leave, &[], now))
    };
    assert_objection(&asked_on_c(2), "");
    assert_objection(&asked_on_c(1), "c has no quorum");
}

#[test]
fn storage_fencing_suffices_for_a_virtual_ip_only_if_configured() {
    for (proofs, suffices) in [("", false), ("proofs = [\"storage_revoked\"]", true)] {
        let tables = format!(
            "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n\
             [[device]]\nname = \"san-a\"\nkind = \"agent\"\nfences = \"a\"\nagent = \"fence_san\"\nlevel = 2\n\
             proof = \"storage_revoked\"\nstorage = [\"lun\"]\n\
             [[workload]]\nid = 0\nname = \"w0\"\nhosts = [\"a\", \"b\"]\nstorage = [\"lun\"]\n{proofs}\n\
             parts = [ {{ systemd = \"db.service\" }}, {{ address = \"10.0.0.50/24\" }} ]\n"
        );
        let mut world = settled_world(&(world_config(3, 0) + &tables), 3);
        world.report_healthy_storage();
        world.run(2_000);
        let forecast = agreed_forecast(&world, &[0], DepartureKind::Crash, |_| {});
        assert_eq!(forecast.workloads.len(), 1);
        assert_eq!(forecast.fences[0].isolation_suffices, suffices, "{proofs}");
    }
}
