//! The driver of kind `scsi` at an array that does all of it: `fencing/devices/tests/peers/scsi.rs`, its tests `lio_*`.

use std::time::Duration;

use super::ensure;
use crate::guests::{LioArray, Lun, Rack, binaries};
use crate::lab::error::Result;

const LUNS: [Lun; 2] =
    [Lun { serial: "d0000000000000000000000000000004" }, Lun { serial: "e0000000000000000000000000000005" }];
const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "peers")?;
    let array = LioArray::start(rack, "array", &LUNS)?;
    let target = format!("PALISADE_ISCSI={},{},0,1", array.portal(), array.iqn());
    // One after another: each begins with an array that nobody is registered at.
    let arguments = [&target, &tests.display().to_string(), "scsi::lio_", "--ignored", "--test-threads=1"];
    let done = rack.try_run_within(LIMIT, "env", &arguments)?;
    ensure(done.exit_code == Some(0) && done.text.contains("ok. 3 passed"), || done.text.trim().to_owned())
}
