//! Tests of how readings confirm and end *findings*, the faults of a host's parts. An operator can *accept* a
//! finding, which silences its alarm.

use palisade_core::health::ProbeVerdict;

use super::*;
use crate::health::MeasureKind;

const INTERVAL: Duration = Duration::secs(30);

/// A tracker with a single check that runs every 30 s.
#[derive(Default)]
struct Fixture {
    tracker: FindingTracker,
    now: Time,
}

impl Fixture {
    fn record(&mut self, readings: Vec<PartReading>, is_complete: bool) {
        let mut settings = HostCheckSettings::default();
        settings.failure_threshold = 3;
        settings.recovery_threshold = 3;
        self.now = self.now.after(INTERVAL);
        let result = CheckResult {
            check: BMC_CHECK.to_owned(),
            level: ProbeLevel::Readiness,
            next_run_in_ms: INTERVAL.0,
            is_complete,
            parts: readings,
            bmc_progress: None,
        };
        self.tracker.record_result(result, &settings, Duration::secs(15), self.now);
    }

    /// Plays a sequence of events for one part, and returns the alarm state after each event.
    ///
    /// Each character of `events` is one event:
    /// - `o`: the part is healthy
    /// - `f`, `g`: the part has one of two different faults
    /// - `!`: the host is about to fail
    /// - `?`: the part was not checked
    /// - `-`: the part is not listed
    /// - `x`: the check has failed
    /// - `1`, `2`: the part has this number of links
    /// - `A`: an operator accepts the finding
    ///
    /// The alarm states are `.` (no alarm), `f` (faulty), `r` (recently recovered) and `!` (about to fail).
    fn play(&mut self, events: &str) -> String {
        let healthy = || PartReading::ok(PartGroup::Cooling, "CPU Temp", "");
        let mut alarm_state_after = |event| {
            match event {
                'o' => self.record(vec![healthy()], true),
                'f' | 'g' => self.record(
                    vec![healthy().with_finding(PartHealth::Fault, &format!("{event}"), "bad")],
                    true,
                ),
                '!' => self.record(vec![healthy().with_finding(PartHealth::HostFailing, "hot", "hot")], true),
                '?' => self.record(vec![healthy().with_id("unknown").not_checked("asleep")], true),
                '1' | '2' => self.record(
                    vec![PartReading { link_count: Some(if event == '1' { 1 } else { 2 }), ..healthy() }],
                    true,
                ),
                '-' | 'x' => self.record(Vec::new(), event == '-'),
                _ => drop(self.tracker.accept("cpu temp", self.now).unwrap()),
            }
            match self.tracker.alarms("a", true, self.now).first() {
                None => '.',
                Some(alarm) if alarm.code == AlarmCode::HostFailing => '!',
                Some(_) if self.tracker.part_reports(self.now)[0].has_recovered => 'r',
                Some(_) => 'f',
            }
        };
        events.chars().map(&mut alarm_state_after).collect()
    }
}

#[test]
fn consecutive_readings_confirm_and_end_findings() {
    for (events, alarms) in [
        ("ffoffo", "......"),
        ("fffooo", "..fff."),
        ("fff???xxxx", "..ffffffff"),
        ("fff---", "..fff."),
        ("1112111222", "......fff."),
        // A single wrong reading must not cause an evacuation.
        ("ff!ff!!f", "..ffffff"),
        ("f!!!!!", "..fff!"),
        ("!!!oooooA", "..!!!rrr."),
        ("!!!---", "..!!!r"),
        ("!!!ooo!!!", "..!!!rrr!"),
        ("!!!A!!oooo", "..!......."),
        // An acceptance lasts until the finding changes.
        ("fffAffxxfofff", "..f.........."),
        ("fffAg", "..f.f"),
        ("fffA!!!", "..f...!"),
        ("fffAooofff", "..f......f"),
        ("fffA---fff", "..f......f"),
        ("fAffff", "......"),
    ] {
        assert_eq!(Fixture::default().play(events), alarms, "{events}");
    }
}

#[test]
fn findings_and_acceptances_can_be_restored() {
    let mut fixture = Fixture::default();
    fixture.play("!!!ooo");
    let remembered = std::mem::take(&mut fixture.tracker).remembered("machine");
    fixture.tracker.restore(remembered, fixture.now);
    assert_eq!(fixture.play("o"), "r");
    assert!(fixture.tracker.part_reports(fixture.now)[0].blocks_placement());
    fixture.now = fixture.now.after(RETURN_DELAY);
    assert_eq!(fixture.play("offfA"), "...f.");
    let mut rebooted = Fixture::default();
    rebooted.tracker.restore_accepted(fixture.tracker.accepted().clone());
    assert_eq!(rebooted.play("xoffff"), "......");
    let mut repaired = Fixture::default();
    repaired.tracker.restore_accepted(fixture.tracker.accepted().clone());
    assert_eq!(repaired.play("---fff"), ".....f");
}

/// Also checks that an overdue result no longer counts as healthy.
#[test]
fn an_unconfirmed_change_is_rechecked_early() {
    let mut fixture = Fixture::default();
    let is_due_soon = |fixture: &Fixture| fixture.tracker.is_due(fixture.now.after(Duration::secs(15)));
    for (events, is_due) in
        [("o", false), ("f", true), ("ff", false), ("x", false), ("o", true), ("oo", false)]
    {
        fixture.play(events);
        assert_eq!(is_due_soon(&fixture), is_due, "{events}");
    }
    let verdict =
        |after| fixture.tracker.probe_reports(fixture.now.after(Duration::secs(after)))[0].1.verdict;
    assert_eq!([verdict(200), verdict(220)], [ProbeVerdict::Healthy, ProbeVerdict::Unknown]);
}

#[test]
fn trends_warn_of_a_filling_disk_and_a_wearing_memory_module() {
    let mut fixture = Fixture::default();
    for round in 0..1000 {
        let round = f64::from(round);
        let disk = |name, from: f64| {
            PartReading::ok(PartGroup::Storage, name, "").with_measurement(
                "disk",
                from + round / 200.0,
                MeasureKind::FillPercent,
            )
        };
        let module = PartReading::ok(PartGroup::Memory, "DIMM A1", "").with_measurement(
            "errors",
            500.0 + round / 50.0,
            MeasureKind::CorrectedErrors,
        );
        fixture.record(vec![disk("/srv", 70.0), disk("/new", 10.0), module], true);
    }
    let alarms: Vec<String> =
        fixture.tracker.alarms("a", true, fixture.now).into_iter().map(|alarm| alarm.message).collect();
    assert_eq!(
        alarms,
        [
            "/srv will be full in about two days, if it keeps growing. If this is intended, run `palisade health accept a /srv`",
            "DIMM A1 had 19 corrected errors within a day. Replace the module soon. If this is intended, run `palisade health accept a DIMM-A1`"
        ]
    );
}

/// Also checks that parts with the same id get distinct suffixes.
#[test]
fn the_number_of_alarms_per_check_is_limited() {
    let mut fixture = Fixture::default();
    for _ in 0..3 {
        fixture.record(
            vec![
                PartReading::ok(PartGroup::Drives, "Status", "").with_finding(PartHealth::Fault, "", "bad");
                2 * PARTS_MAX
            ],
            true,
        );
    }
    let alarms = fixture.tracker.alarms("a", false, fixture.now);
    assert_eq!((alarms.len(), alarms[1].part.as_str()), (ALARMS_MAX, "Status#2"));
    assert!(alarms[ALARMS_MAX - 1].message.ends_with("to see 392 more of this kind"));
    assert_eq!(fixture.tracker.accept("Status#2", fixture.now).unwrap().len(), 1);
    assert!(
        fixture
            .tracker
            .accept("x", fixture.now)
            .unwrap_err()
            .starts_with("x has no finding. Write one of: Status, Status#3")
    );
}

#[test]
fn only_findings_with_fails_bmc_probe_fail_the_probe() {
    for (fails_probe, verdict) in [(false, ProbeVerdict::Degraded), (true, ProbeVerdict::Failed)] {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.tracker.bmc_finding(fixture.now), None);
        for _ in 0..3 {
            fixture.record(
                vec![PartReading {
                    fails_bmc_probe: fails_probe,
                    ..PartReading::ok(PartGroup::Power, "x", "").with_finding(PartHealth::Fault, "", "bad")
                }],
                true,
            );
        }
        assert_eq!(fixture.tracker.bmc_finding(fixture.now).unwrap().verdict, verdict);
    }
}

#[test]
fn accepting_a_fault_covers_only_the_redundancy_loss_that_it_caused() {
    let fault = |name| PartReading::ok(PartGroup::Power, name, "").with_finding(PartHealth::Fault, "", "bad");
    let lost_redundancy = || PartReading { is_alarm_redundant: true, ..fault("Redundancy") };
    for (readings_at_acceptance, later_readings, alarms, verdict) in [
        (
            vec![fault("PS2"), lost_redundancy()],
            vec![fault("PS2"), lost_redundancy()],
            "",
            ProbeVerdict::Healthy,
        ),
        (vec![fault("PS2")], vec![fault("PS2"), lost_redundancy()], "Redundancy", ProbeVerdict::Failed),
        (
            vec![fault("PS2"), fault("PS3"), lost_redundancy()],
            vec![fault("PS2"), lost_redundancy()],
            "Redundancy",
            ProbeVerdict::Failed,
        ),
        (
            vec![fault("PS2")],
            vec![fault("PS2"), fault("PS3"), lost_redundancy()],
            "PS3",
            ProbeVerdict::Failed,
        ),
    ] {
        let mut fixture = Fixture::default();
        for _ in 0..3 {
            fixture.record(readings_at_acceptance.clone(), true);
        }
        fixture.tracker.accept("PS2", fixture.now).unwrap();
        for _ in 0..3 {
            fixture.record(later_readings.clone(), true);
        }
        let parts: String =
            fixture.tracker.alarms("a", true, fixture.now).into_iter().map(|alarm| alarm.part).collect();
        assert_eq!(
            (parts.as_str(), fixture.tracker.probe_reports(fixture.now)[0].1.verdict),
            (alarms, verdict)
        );
    }
}

#[test]
fn a_bridge_without_ports_breaks_the_network_until_accepted() {
    let mut fixture = Fixture::default();
    for (ports, breaks_network) in [(0, false), (2, false), (1, false), (0, true)] {
        fixture.record(
            vec![PartReading { link_count: Some(ports), ..PartReading::ok(PartGroup::Network, "br0", "") }],
            true,
        );
        assert_eq!(
            fixture.tracker.part_reports(fixture.now)[0].may_break_network(),
            breaks_network,
            "{ports}"
        );
    }
    fixture.tracker.accept("br0", fixture.now).unwrap();
    assert!(!fixture.tracker.part_reports(fixture.now)[0].may_break_network());
}
