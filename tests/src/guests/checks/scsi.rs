//! Runs the `lio_*` tests of the `scsi` fence driver (`fencing/devices/tests/peers/scsi.rs`) against a LIO
//! target, which fully implements persistent reservations.

use std::time::Duration;

use super::ensure;
use crate::guests::{LioArray, Lun, Rack, binaries};
use crate::lab::error::Result;

const LUNS: [Lun; 2] =
    [Lun { serial: "d0000000000000000000000000000004" }, Lun { serial: "e0000000000000000000000000000005" }];
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "peers")?;
    let array = LioArray::start(rack, "array", &LUNS)?;
    let target = format!("PALISADE_ISCSI={},{},0,1", array.portal(), array.iqn());
    // The tests run serially, because each one expects an array without registrations.
    let arguments = [&target, &tests.display().to_string(), "scsi::lio_", "--ignored", "--test-threads=1"];
    let output = rack.try_run_within(TEST_TIMEOUT, "env", &arguments)?;
    ensure(output.exit_code == Some(0) && output.text.contains("ok. 3 passed"), || {
        output.text.trim().to_owned()
    })
}
