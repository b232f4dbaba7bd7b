//! Tests of the findings (faults of a host's parts) that survive a reboot, and of parts whose disappearance
//! is a fault.

use palisade_core::health::ProbeVerdict;

use super::*;
use crate::format_versions::HOST_PARTS;

#[derive(Default)]
struct Host {
    tracker: FindingTracker,
    now: Time,
}

impl Host {
    /// Records the same readings `times` times, and returns the ids of the parts that then have an alarm.
    fn record_readings(&mut self, times: usize, parts: &[PartReading], is_complete: bool) -> String {
        let mut settings = HostCheckSettings::default();
        settings.failure_threshold = 3;
        settings.recovery_threshold = 3;
        for _ in 0..times {
            self.now = self.now.after(Duration::secs(30));
            let result = CheckResult {
                check: BMC_CHECK.to_owned(),
                level: ProbeLevel::Readiness,
                next_run_in_ms: 30_000,
                is_complete,
                parts: parts.to_vec(),
                bmc_progress: None,
            };
            self.tracker.record_result(result, &settings, Duration::secs(15), self.now);
        }
        self.alarms()
    }

    fn alarms(&self) -> String {
        self.tracker
            .alarms("a", true, self.now)
            .into_iter()
            .map(|alarm| alarm.part)
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn reboot(&mut self) {
        let old = std::mem::take(self).tracker;
        let file = HOST_PARTS.encode(&old.remembered("machine")).unwrap();
        self.tracker.restore_accepted(old.accepted);
        self.tracker.restore(HOST_PARTS.decode(&file).unwrap(), self.now);
    }

    fn accept(&mut self, id: &str) {
        self.tracker.accept(id, self.now).unwrap();
    }
}

/// Parses a list of drives such as `sda=A`, each with its name and serial number.
///
/// Three serial numbers are special: `z` is a sleeping drive, `v` a RAID volume or a dead drive, and `u` a
/// removable drive.
fn drives(list: &str) -> Vec<PartReading> {
    let drive = |entry: &str| {
        let (name, serial) = entry.split_once('=').unwrap();
        let part = PartReading::ok(PartGroup::Drives, name, "");
        match serial {
            "z" => PartReading { tracking: PartTracking::Unidentified, ..part.not_checked("asleep") },
            "v" => part.not_checked("no SMART"),
            "u" => part.with_id(serial),
            _ => PartReading { tracking: PartTracking::Installed, ..part.with_id(serial) },
        }
    };
    list.split_whitespace().map(drive).collect()
}

#[test]
fn a_drive_that_vanishes_is_a_fault_unless_it_is_replaced_or_removable() {
    for (before, after, alarms) in [
        ("sda=A sdb=B", "sda=A", "B"),
        ("sda=A sdb=B", "sda=B", "A"),
        ("sda=A", "", "A"),
        ("sda=v sdb=A sdc=B", "sda=v sdb=A", "B"),
        ("sda=A sdb=B sdc=C", "sda=A sdc=D", "B"),
        ("sda=A sdb=B", "sda=A sdb=v", "B"),
        ("sda=A sdb=B sdc=v", "sda=A sdb=v", "B"),
        ("sda=A sdb=B", "sda=B sdb=A", ""),
        ("sda=A sdb=B", "sda=A sdb=z", ""),
        ("sda=A sdb=B", "sda=z sdb=A", ""),
        ("sda=A sdb=B", "sda=A sdc=C", ""),
        ("sda=A sdb=u", "sda=A", ""),
        ("sda=A sdb=z", "sda=A sdb=B", ""),
    ] {
        for should_reboot in [false, true] {
            let mut host = Host::default();
            host.record_readings(1, &drives(before), true);
            if should_reboot {
                host.reboot();
            }
            assert_eq!(host.record_readings(3, &[], false), "");
            assert_eq!(host.record_readings(3, &drives(after), true), alarms, "{before} -> {after}");
        }
    }
}

/// The alarm ends if the drive returns or is replaced, or if an operator accepts the loss.
#[test]
fn the_alarm_for_a_missing_drive_lasts_until_it_is_resolved() {
    for (later_drives, is_accepted) in [("sda=A sdb=B", false), ("sda=A sdc=C", false), ("sda=A", true)] {
        let mut host = Host::default();
        host.record_readings(1, &drives("sda=A sdb=B"), true);
        host.record_readings(3, &drives("sda=A"), true);
        host.reboot();
        assert_eq!(host.record_readings(5, &drives("sda=A"), true), "B");
        if is_accepted {
            host.accept("B");
            host.reboot();
        }
        assert_eq!(host.record_readings(3, &drives(later_drives), true), "", "{later_drives}");
    }
}

#[test]
fn an_array_fault_persists_when_the_array_disappears() {
    let healthy =
        PartReading { tracking: PartTracking::Array, ..PartReading::ok(PartGroup::Storage, "md0", "") };
    let degraded = [healthy.clone().with_finding(PartHealth::Fault, "1", "bad")];
    let healthy = [healthy];
    let mut host = Host::default();
    host.record_readings(3, &healthy, true);
    assert_eq!(host.record_readings(5, &[], true), "");

    host.record_readings(3, &degraded, true);
    host.reboot();
    assert_eq!(host.record_readings(9, &[], true), "md0");
    assert_eq!(host.record_readings(3, &healthy, true), "");

    host.record_readings(3, &degraded, true);
    host.record_readings(3, &[], true);
    host.accept("md0");
    assert_eq!(host.record_readings(5, &[], true), "");

    host.record_readings(3, &degraded, true);
    host.accept("md0");
    assert_eq!(host.record_readings(9, &[], true), "", "an array with an accepted fault may be removed");
}

#[test]
fn a_logged_or_counted_error_raises_an_alarm_until_accepted() {
    for tracking in [PartTracking::LogEntry, PartTracking::ErrorCounter] {
        let healthy = PartReading::ok(PartGroup::Memory, "DIMM", "");
        let error = |key| {
            [PartReading { tracking, ..healthy.clone() }.with_finding(PartHealth::HostFailing, key, "bad")]
        };
        let mut host = Host::default();
        assert_eq!(host.record_readings(1, &error("2"), true), "DIMM");
        host.reboot();
        assert_eq!(host.record_readings(5, &[], true), "DIMM");
        host.now = host.now.after(RETURN_DELAY);
        assert_eq!(host.record_readings(5, std::slice::from_ref(&healthy), true), "DIMM");
        host.accept("DIMM");
        host.reboot();
        assert_eq!(host.record_readings(5, &error("2"), true), "");
        assert_eq!(host.record_readings(1, &error("1"), true), "DIMM");
        host.accept("DIMM");
        assert_eq!(host.record_readings(5, std::slice::from_ref(&healthy), true), "");
    }
}

/// After a reboot, the restored finding still raises an alarm. Until the part has been read again, the
/// finding makes the BMC probe `Degraded` instead of `Failed`.
#[test]
fn a_remembered_finding_lasts_until_the_part_reads_healthy() {
    let healthy = PartReading::ok(PartGroup::Cooling, "FAN1", "");
    let failed =
        PartReading { fails_bmc_probe: true, ..healthy.clone() }.with_finding(PartHealth::Fault, "", "bad");
    let mut host = Host::default();
    host.record_readings(3, &[failed], true);
    host.reboot();
    assert_eq!((host.alarms().as_str(), host.tracker.bmc_finding(host.now)), ("FAN1", None));
    assert_eq!(host.record_readings(5, &[], false), "FAN1");
    assert_eq!(host.tracker.bmc_finding(host.now).unwrap().verdict, ProbeVerdict::Degraded);
    assert_eq!(host.record_readings(3, &[healthy], true), "");
}

#[test]
fn a_link_that_is_lost_during_a_reboot_raises_an_alarm() {
    let bond =
        |links| [PartReading { link_count: Some(links), ..PartReading::ok(PartGroup::Network, "bond0", "") }];
    let mut host = Host::default();
    host.record_readings(1, &bond(2), true);
    host.reboot();
    assert_eq!(host.record_readings(3, &bond(1), true), "bond0");
    host.accept("bond0");
    host.reboot();
    assert_eq!(host.record_readings(3, &bond(1), true), "");
    assert_eq!(host.tracker.part_reports(host.now)[0].reading.state, PartHealth::Ok);
}

#[test]
fn drifting_values_do_not_change_what_is_stored() {
    let parts = |value: &str| {
        let drive = PartReading {
            tracking: PartTracking::Installed,
            ..PartReading::ok(PartGroup::Drives, "sda", value)
        };
        [
            drive,
            PartReading::ok(PartGroup::Cooling, "CPU", value).with_finding(
                PartHealth::Warning,
                "warm",
                value,
            ),
        ]
    };
    let mut host = Host::default();
    host.record_readings(3, &parts("70 °C"), true);
    let stored = host.tracker.remembered("machine");
    host.record_readings(3, &parts("71 °C"), true);
    assert!(stored.has_same_parts(&host.tracker.remembered("machine")));
    host.reboot();
    assert!(stored.has_same_parts(&host.tracker.remembered("machine")));
}
