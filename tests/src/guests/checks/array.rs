//! Validates the emulated storage array that other checks rely on. The array must report the configured
//! serial numbers, and pass libiscsi's conformance tests for persistent reservations.

use std::time::Duration;

use super::ensure;
use crate::guests::{LioArray, Lun, Rack};
use crate::lab::error::{Context, Result};

const LUNS: [Lun; 2] =
    [Lun { serial: "a0000000000000000000000000000001" }, Lun { serial: "b0000000000000000000000000000002" }];
/// The suites of `iscsi-test-cu`, each with its number of tests.
const SUITES: [(&str, &str); 7] = [
    ("PrinReadKeys", "2"),
    ("PrinServiceactionRange", "1"),
    ("PrinReportCapabilities", "1"),
    ("ProutRegister", "1"),
    ("ProutReserve", "13"),
    ("ProutClear", "1"),
    ("ProutPreempt", "1"),
];
const SUITE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut array = LioArray::start(rack, "array", &LUNS)?;
    for (lun_index, lun) in LUNS.iter().enumerate() {
        let serial_page = rack
            .run("iscsi-inq", &["-e", "1", "-c", "128", &array.url(lun_index)])
            .context("iscsi-inq (package libiscsi-bin)")?;
        ensure(serial_page.contains(lun.serial), || {
            format!("LUN {lun_index} has another serial number: {serial_page}")
        })?;
    }
    for (suite, test_count) in SUITES {
        // `--dataloss` allows the tests to write to the disk.
        let arguments = ["--dataloss", "--test", &format!("SCSI.{suite}"), &array.url(0)];
        let output = rack.try_run_within(SUITE_TIMEOUT, "iscsi-test-cu", &arguments)?;
        let summary = output.text.lines().find(|line| line.trim().starts_with("tests")).unwrap_or_default();
        let columns: Vec<&str> = summary.split_whitespace().collect();
        // The columns count the tests: total, run, passed and failed.
        let all_passed = columns.get(1..5) == Some(&[test_count, test_count, test_count, "0"]);
        let skipped = output.text.contains("Skipping");
        ensure(output.exit_code == Some(0) && all_passed && !skipped, || {
            format!("{suite}: {}", output.text.trim())
        })?;
    }
    let reservations = array.reservations(0)?;
    ensure(reservations.contains("No SPC-3 Reservation holder"), || {
        format!("the tests left a reservation: {reservations}")
    })
}
