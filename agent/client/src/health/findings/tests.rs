use super::*;

const EVERY: Duration = Duration::secs(30);

/// One check with one part, read every 30 s.
#[derive(Default)]
struct Bench {
    findings: FindingTracker,
    now: Time,
}

impl Bench {
    fn take(&mut self, items: Vec<PartReading>, is_complete: bool) {
        let mut settings = HostCheckSettings::default();
        (settings.failure_threshold, settings.recovery_threshold) = (3, 3);
        self.now = self.now.after(EVERY);
        let result = CheckResult {
            check: BMC_CHECK.to_owned(),
            level: ProbeLevel::Readiness,
            next_run_in_ms: EVERY.0,
            is_complete,
            parts: items,
            bmc_progress: None,
        };
        self.findings.record_result(result, &settings, Duration::secs(15), self.now);
    }

    /// Readings: `o` ok, `f` a fault, `g` another fault, `!` failing, `?` not checked, `-` gone, `x` the check has failed, `1` and `2` its links, and `A` is an
    /// acceptance. After each: `.` no alarm, `f` faulty, `r` recovered, `!` failing.
    fn play(&mut self, readings: &str) -> String {
        let item = || PartReading::ok(PartGroup::Cooling, "CPU Temp", "");
        let mut after = |reading| {
            match reading {
                'o' => self.take(vec![item()], true),
                'f' | 'g' => self
                    .take(vec![item().with_finding(PartHealth::Fault, &format!("{reading}"), "bad")], true),
                '!' => self.take(vec![item().with_finding(PartHealth::HostFailing, "hot", "hot")], true),
                '?' => self.take(vec![item().with_id("unknown").not_checked("asleep")], true),
                '1' | '2' => self.take(
                    vec![PartReading { link_count: Some(if reading == '1' { 1 } else { 2 }), ..item() }],
                    true,
                ),
                '-' | 'x' => self.take(Vec::new(), reading == '-'),
                _ => drop(self.findings.accept("cpu temp", self.now).unwrap()),
            }
            match self.findings.alarms("a", true, self.now).first() {
                None => '.',
                Some(alarm) if alarm.code == AlarmCode::HostFailing => '!',
                Some(_) if self.findings.part_reports(self.now)[0].has_recovered => 'r',
                Some(_) => 'f',
            }
        };
        readings.chars().map(&mut after).collect()
    }
}

#[test]
fn a_finding_begins_ends_and_is_accepted_by_readings_in_a_row() {
    for (readings, alarms) in [
        ("ffoffo", "......"),
        ("fffooo", "..fff."),
        ("fff???xxxx", "..ffffffff"),
        ("fff---", "..fff."),
        ("1112111222", "......fff."),
        // One wrong reading moves no workload.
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
        assert_eq!(Bench::default().play(readings), alarms, "{readings}");
    }
}

#[test]
fn a_restart_keeps_the_findings_and_a_reboot_keeps_the_acceptances() {
    let mut bench = Bench::default();
    bench.play("!!!ooo");
    let remembered = std::mem::take(&mut bench.findings).remembered("machine");
    bench.findings.restore(remembered, bench.now);
    assert_eq!(bench.play("o"), "r");
    assert!(bench.findings.part_reports(bench.now)[0].blocks_placement());
    bench.now = bench.now.after(RETURN_DELAY);
    assert_eq!(bench.play("offfA"), "...f.");
    let mut rebooted = Bench::default();
    rebooted.findings.restore_accepted(bench.findings.accepted().clone());
    assert_eq!(rebooted.play("xoffff"), "......");
    let mut repaired = Bench::default();
    repaired.findings.restore_accepted(bench.findings.accepted().clone());
    assert_eq!(repaired.play("---fff"), ".....f");
}

#[test]
fn a_change_is_read_again_soon_and_an_old_reading_does_not_pass() {
    let mut bench = Bench::default();
    let is_due_soon = |bench: &Bench| bench.findings.is_due(bench.now.after(Duration::secs(15)));
    for (readings, is_due) in
        [("o", false), ("f", true), ("ff", false), ("x", false), ("o", true), ("oo", false)]
    {
        bench.play(readings);
        assert_eq!(is_due_soon(&bench), is_due, "{readings}");
    }
    let verdict = |after| bench.findings.probe_reports(bench.now.after(Duration::secs(after)))[0].1.verdict;
    assert_eq!([verdict(200), verdict(220)], [ProbeVerdict::Healthy, ProbeVerdict::Unknown]);
}

#[test]
fn a_disk_that_fills_and_a_module_that_wears_are_named() {
    let mut bench = Bench::default();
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
        bench.take(vec![disk("/srv", 70.0), disk("/new", 10.0), module], true);
    }
    let alarms: Vec<String> =
        bench.findings.alarms("a", true, bench.now).into_iter().map(|alarm| alarm.message).collect();
    assert_eq!(
        alarms,
        [
            "/srv will be full in about two days, if it keeps growing. If this is intended, run `palisade health accept a /srv`",
            "DIMM A1 had 19 corrected errors within a day. Replace the module soon. If this is intended, run `palisade health accept a DIMM-A1`"
        ]
    );
}

#[test]
fn many_findings_of_one_check_raise_few_alarms_and_twins_are_told_apart() {
    let mut bench = Bench::default();
    for _ in 0..3 {
        bench.take(
            vec![
                PartReading::ok(PartGroup::Drives, "Status", "").with_finding(PartHealth::Fault, "", "bad");
                2 * PARTS_MAX
            ],
            true,
        );
    }
    let alarms = bench.findings.alarms("a", false, bench.now);
    assert_eq!((alarms.len(), alarms[1].part.as_str()), (ALARMS_MAX, "Status#2"));
    assert!(alarms[ALARMS_MAX - 1].message.ends_with("shows 392 more of this kind"));
    assert_eq!(bench.findings.accept("Status#2", bench.now).unwrap().len(), 1);
    assert!(
        bench
            .findings
            .accept("x", bench.now)
            .unwrap_err()
            .starts_with("x has no finding. Write one of: Status, Status#3")
    );
}

#[test]
fn a_probe_of_kind_bmc_fails_only_by_a_threshold() {
    for (fails_probe, verdict) in [(false, ProbeVerdict::Degraded), (true, ProbeVerdict::Failed)] {
        let mut bench = Bench::default();
        assert_eq!(bench.findings.bmc_finding(bench.now), None);
        for _ in 0..3 {
            bench.take(
                vec![PartReading {
                    fails_bmc_probe: fails_probe,
                    ..PartReading::ok(PartGroup::Power, "x", "").with_finding(PartHealth::Fault, "", "bad")
                }],
                true,
            );
        }
        assert_eq!(bench.findings.bmc_finding(bench.now).unwrap().verdict, verdict);
    }
}

#[test]
fn a_lost_redundancy_is_accepted_with_its_cause_and_a_later_one_is_not() {
    let fault = |name| PartReading::ok(PartGroup::Power, name, "").with_finding(PartHealth::Fault, "", "bad");
    let lost = || PartReading { is_alarm_redundant: true, ..fault("Redundancy") };
    for (at_acceptance, later, alarms, verdict) in [
        (vec![fault("PS2"), lost()], vec![fault("PS2"), lost()], "", ProbeVerdict::Healthy),
        (vec![fault("PS2")], vec![fault("PS2"), lost()], "Redundancy", ProbeVerdict::Failed),
        (
            vec![fault("PS2"), fault("PS3"), lost()],
            vec![fault("PS2"), lost()],
            "Redundancy",
            ProbeVerdict::Failed,
        ),
        (vec![fault("PS2")], vec![fault("PS2"), fault("PS3"), lost()], "PS3", ProbeVerdict::Failed),
    ] {
        let mut bench = Bench::default();
        (0..3).for_each(|_| bench.take(at_acceptance.clone(), true));
        bench.findings.accept("PS2", bench.now).unwrap();
        (0..3).for_each(|_| bench.take(later.clone(), true));
        let parts: String =
            bench.findings.alarms("a", true, bench.now).into_iter().map(|alarm| alarm.part).collect();
        assert_eq!((parts.as_str(), bench.findings.probe_reports(bench.now)[0].1.verdict), (alarms, verdict));
    }
}

#[test]
fn a_bridge_whose_last_port_is_removed_cuts_off_until_that_is_accepted() {
    let mut bench = Bench::default();
    for (ports, cuts_off) in [(0, false), (2, false), (1, false), (0, true)] {
        bench.take(
            vec![PartReading { link_count: Some(ports), ..PartReading::ok(PartGroup::Network, "br0", "") }],
            true,
        );
        assert_eq!(bench.findings.part_reports(bench.now)[0].may_break_network(), cuts_off, "{ports}");
    }
    bench.findings.accept("br0", bench.now).unwrap();
    assert!(!bench.findings.part_reports(bench.now)[0].may_break_network());
}
