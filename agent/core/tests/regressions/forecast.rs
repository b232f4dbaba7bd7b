//! The forecast: every member gives the same answer, from what each host reports of itself. The simulation compares it with the outcome.

use palisade_core::action::OrderRequest;
use palisade_core::status::{
    CoverageGapCause, DepartureKind, FailoverCoverage, Forecast, StartRefusal, Status,
};
use palisade_proto::{Duration, HostId};

use crate::cluster::{World, config};
use crate::common::WITNESS;
use crate::sites::two_sites;

/// Changes the status of each host, or withholds it.
type Spoil = fn(&mut Vec<Status>);

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

fn settled(text: &str, hosts: u8) -> World {
    let mut world = World::new(text, hosts);
    world.run(4_000);
    world
}

/// The answer that all hosts give, if their fence devices and the witness answer them, unless `spoil` changes that.
fn predict(world: &World, lost: &[u8], departure: DepartureKind, spoil: Spoil) -> Forecast {
    let hosts = 0..u8::try_from(world.status(0).view.len()).unwrap();
    let mut reports: Vec<Status> = hosts.clone().map(|host| world.status(host)).collect();
    for report in &mut reports {
        (report.witness.answered_ago_ms, report.witness.unanswered_for_ms) = (Some(100), None);
        report.fence_paths.iter_mut().for_each(|path| path.verified_ago_ms = Some(100));
    }
    spoil(&mut reports);
    let lost: Vec<HostId> = lost.iter().copied().map(host).collect();
    let mut answers: Vec<Forecast> = hosts
        .map(|on| world.ask(on, |engine, now| engine.forecast(&lost, departure, &reports, now)))
        .collect();
    answers.dedup();
    assert_eq!(answers.len(), 1, "{answers:#?}");
    let answer = answers.remove(0);
    assert_eq!(answer.is_safe(), answer.objections().is_empty(), "{answer:?}");
    assert_eq!(answer.is_safe(), answer.findings().iter().all(|finding| finding.is_met), "{answer:?}");
    answer
}

#[track_caller]
fn assert_says(prediction: &Forecast, expected: &str) {
    let objections = prediction.objections().join("\n");
    assert!(
        objections.contains(expected) && objections.is_empty() == expected.is_empty(),
        "{expected}: {objections}"
    );
}

/// Four hosts. Workload w0 runs on a, and b may run it too.
fn pair() -> String {
    config(4, 1).replace("[\"a\", \"b\", \"c\", \"d\"]", "[\"a\", \"b\"]")
}

#[test]
fn a_drained_host_takes_what_no_other_host_can_run() {
    let mut world = settled(&pair(), 4);
    let (reason, by) = (|| "a new fan".to_owned(), || "root".to_owned());
    world.order(1, OrderRequest::SetDrain { host: host(1), drain: true, reason: reason(), ordered_by: by() });
    world.run(500);
    let prediction = predict(&world, &[0], DepartureKind::Leave, |_| {});
    assert_says(&prediction, "");
    assert_eq!(prediction.workloads[0].starts_on.as_deref(), Some("b"));
    assert_says(
        &predict(&world, &[0], DepartureKind::Drain, |_| {}),
        "w0 stays on a, because no other host can run it: b is drained",
    );

    let maintain = OrderRequest::SetMaintenance {
        host: host(0),
        duration: Some(Duration::secs(60)),
        reason: reason(),
        ordered_by: by(),
    };
    let reports: Vec<Status> = (0..4).map(|host| world.status(host)).collect();
    assert_eq!(world.ask(2, |engine, now| engine.protection_losses(&maintain, Some(&reports), now)), [""; 0]);
    // An agent of version 0.3 does not report whether its drain is its only reason to refuse the workload.
    let mut older = reports;
    older[1].workloads[0].refusals = None;
    assert_says(
        &world.ask(2, |engine, now| engine.forecast(&[host(0)], DepartureKind::Leave, &older, now)),
        "b cannot run it now",
    );
    world.order(2, maintain);
    world.run(12_000);
    assert_eq!(world.status(2).workloads[0].running_host(), Some("b"));
}

#[test]
fn the_witness_must_answer_each_host_that_stays() {
    let world = settled(&two_sites(), 4);
    let cases: [(Spoil, &str); 5] = [
        // The hosts that go do not need it.
        (|reports| reports[0].witness.answered_ago_ms = None, ""),
        (|reports| reports[3].witness.unanswered_for_ms = Some(5_000), "the witness does not answer d"),
        (|reports| reports[2].witness.answered_ago_ms = Some(60_000), "the witness does not answer c"),
        (
            |reports| reports[2].witness.rejects_cluster = true,
            "the witness does not answer c, or cannot vote there",
        ),
        (|reports| reports.truncate(3), "no status of d shows that it answers"),
    ];
    for (spoil, expected) in cases {
        let prediction = predict(&world, &[0, 1], DepartureKind::PowerOutage, spoil);
        let objection = prediction.quorum_objection().unwrap_or_default();
        assert!(
            objection.contains(expected) && objection.is_empty() == expected.is_empty(),
            "{expected}: {objection}"
        );
        assert_says(&prediction, "no watchdog is known to reset a and b");
    }
}

/// The survivor of a pair needs the witness from the loss of the other host's power until the proof.
#[test]
fn a_fence_warns_if_the_quorum_is_lost_until_its_proof() {
    let world = settled(&(config(2, 1) + crate::common::WITNESS), 2);
    let fence = palisade_core::action::OrderRequest::Fence {
        host: host(1),
        reason: "x".to_owned(),
        ordered_by: "root".to_owned(),
    };
    for (answered_ms, warns) in [(100, false), (60_000, true)] {
        let mut reports = [world.status(0), world.status(1)];
        for report in &mut reports {
            (report.witness.answered_ago_ms, report.witness.unanswered_for_ms) = (Some(answered_ms), None);
        }
        let losses =
            world.ask(0, |engine, now| engine.protection_losses(&fence, Some(&reports), now)).join("\n");
        assert_eq!(losses.contains("loses its quorum until b is confirmed off"), warns, "{losses}");
    }
}

#[test]
fn the_hosts_that_stay_must_have_their_quorum_back_within_grace() {
    for (grace, expected) in [("3s", ""), ("1s", "may kill their workloads before they have a quorum again")]
    {
        let world = settled(&format!("{}[timing]\ngrace = \"{grace}\"\n", config(2, 1)), 2);
        assert_says(&predict(&world, &[1], DepartureKind::Leave, |_| {}), expected);
    }
}

#[test]
fn the_host_that_would_fence_must_reach_a_device() {
    let world = settled(&pair(), 4);
    let cases: [(Spoil, &str); 6] = [
        (|_| {}, ""),
        (|reports| reports[2].fence_paths[0].error = Some("no answer".to_owned()), ""),
        (
            |reports| reports[1].fence_paths[0].error = Some("no answer".to_owned()),
            "bmc-a does not work from b",
        ),
        (
            |reports| reports[1].fence_paths[0].verified_ago_ms = None,
            "b has not tested the fence device bmc-a",
        ),
        (|reports| reports[1].journal.is_writable = false, "b cannot write its audit log"),
        (|reports| reports.retain(|report| report.host != "b"), "b has not reported whether it reaches"),
    ];
    for (spoil, expected) in cases {
        assert_says(&predict(&world, &[0], DepartureKind::Crash, spoil), expected);
        let planned = predict(&world, &[0], DepartureKind::Leave, spoil);
        assert!(planned.is_safe() && planned.notes().concat().contains(expected), "{planned:?}");
    }
    assert_says(
        &predict(&world, &[2, 3], DepartureKind::Crash, |_| {}),
        "2 of the 3 hosts that a quorum needs",
    );
    // Only b knows why it refuses the workload.
    let mut reports: Vec<Status> = (0..4).map(|host| world.status(host)).collect();
    reports[1].workloads[0].refusals = Some(vec![StartRefusal::ProbeNotHealthy]);
    let prediction =
        world.ask(2, |engine, now| engine.forecast(&[host(0)], DepartureKind::Leave, &reports, now));
    assert_says(&prediction, "b has a health probe that does not pass");
}

#[test]
fn placement_counts_memory_and_the_order_of_starts() {
    let text = config(3, 0).replace("links = ", "memory = \"4GiB\"\nlinks = ");
    let workload = |id: u8, hosts: &str, more: &str| {
        format!(
            "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{hosts}]\n{more}\ncommand = {{ start = [\"/s\", \"{id}\"], stop = [\"/s\"], status = [\"/s\"] }}\n"
        )
    };
    let text = text
        + WITNESS
        + &workload(0, "\"a\"", "")
        + &workload(1, "\"a\", \"c\"", "start_after = [\"w0\"]")
        + &workload(2, "\"b\", \"c\"", "memory = \"3GiB\"")
        + &workload(3, "\"c\", \"a\"", "memory = \"3GiB\"");
    let world = settled(&text, 3);
    let each = [0, 1, 2].map(|lost| predict(&world, &[lost], DepartureKind::Crash, |_| {}));
    assert_says(&each[0], "w0 stops, and stays stopped until a is back, because no other host may run it");
    assert_says(&each[0], "w1 stops, and does not start elsewhere, because it starts after w0");
    assert_says(&each[1], "w2 starts elsewhere, but c has too little memory left");
    assert_says(&each[2], "");
    let coverage = FailoverCoverage::from_forecasts(&each, &[0, 1, 2].map(|host| world.status(host)));
    let gaps: Vec<String> = coverage.gaps.iter().map(ToString::to_string).collect();
    assert_eq!(
        gaps,
        ["the loss of b is not covered: w2 may stay down, because c has too little memory left for it"]
    );
    assert_eq!(coverage.manual_failover_workloads, ["w0", "w1"], "the configuration wants it so");
    assert_eq!(["a", "b"].map(|host| coverage.covers(host)), [true, false]);
    let unasked = FailoverCoverage::from_forecasts(&each, &[world.status(0), world.status(1)]);
    assert_eq!((unasked.gaps[0].cause, unasked.covers("a")), (CoverageGapCause::MemberUnreported, false));
}

#[test]
fn a_doubt_is_no_yes_unless_the_workload_has_started_with_the_same_doubt() {
    let world = settled(&pair(), 4);
    let doubts: Spoil = |all| all[1].workloads[0].start_warning = Some("no interface".to_owned());
    let prediction = predict(&world, &[0], DepartureKind::Crash, doubts);
    assert_says(&prediction, "w0 may not start elsewhere, because on b, no interface");
    assert_eq!(prediction.workloads[0].starts_on.as_deref(), Some("b"), "a doubt forbids no start");
    let provides: Spoil = |all| {
        all[1].workloads[0].start_warning = Some("no interface".to_owned());
        all[0].workloads[0].warning_before_start = Some("no interface".to_owned());
    };
    assert_says(&predict(&world, &[0], DepartureKind::Crash, provides), "");
}

#[test]
fn no_reboot_is_safe_while_a_workload_does_not_answer() {
    let hangs: Spoil = |all| {
        all[0].workloads[0].check =
            Some(palisade_core::status::CheckStatus { state: "hangs".into(), last_failure: None });
    };
    assert_says(
        &predict(&settled(&pair(), 4), &[2], DepartureKind::Leave, hangs),
        "w0 is down or does not answer",
    );
}

#[test]
fn a_reboot_needs_a_margin_only_while_a_host_is_missing() {
    let mut world = settled(&config(3, 1), 3);
    let whole = predict(&world, &[1], DepartureKind::Leave, |_| {});
    assert!(
        whole.is_safe() && whole.notes()[0].starts_with("until b is back, no other host may fail"),
        "{whole:?}"
    );
    let (reason, by) = ("a new fan".to_owned(), "root".to_owned());
    world.order(
        0,
        OrderRequest::SetMaintenance {
            host: host(2),
            duration: Some(Duration::secs(60)),
            reason,
            ordered_by: by,
        },
    );
    world.run(2_000);
    let last =
        "a is the only host left. If it fails too, every workload stops. First end the maintenance of c";
    assert_says(&predict(&world, &[1], DepartureKind::Leave, |_| {}), last);
    // The host in maintenance has no quorum. It knows only that it can go itself.
    let asked_on_c =
        |lost| world.ask(2, |engine, now| engine.forecast(&[host(lost)], DepartureKind::Leave, &[], now));
    assert_says(&asked_on_c(2), "");
    assert_says(&asked_on_c(1), "c has no quorum");
}

#[test]
fn storage_fencing_covers_an_address_only_if_the_owner_accepts_it() {
    for (proofs, suffices) in [("", false), ("proofs = [\"storage_revoked\"]", true)] {
        let tables = format!(
            "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n\
             [[device]]\nname = \"san-a\"\nkind = \"agent\"\nfences = \"a\"\nagent = \"fence_san\"\nlevel = 2\n\
             proof = \"storage_revoked\"\nstorage = [\"lun\"]\n\
             [[workload]]\nid = 0\nname = \"w0\"\nhosts = [\"a\", \"b\"]\nstorage = [\"lun\"]\n{proofs}\n\
             parts = [ {{ systemd = \"db.service\" }}, {{ address = \"10.0.0.50/24\" }} ]\n"
        );
        let mut world = settled(&(config(3, 0) + &tables), 3);
        world.report_healthy_storage();
        world.run(2_000);
        let prediction = predict(&world, &[0], DepartureKind::Crash, |_| {});
        assert_eq!(prediction.workloads.len(), 1);
        assert_eq!(prediction.fences[0].isolation_suffices, suffices, "{proofs}");
    }
}
