//! The driver of kind `lun` at a LIO with sessions that write, over ssh: `fencing/devices/tests/peers/lio.rs`.

use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, LioArray, Lun, Rack, Sshd, binaries};
use crate::lab::error::Result;

const LUNS: [Lun; 2] =
    [Lun { serial: "f0000000000000000000000000000006" }, Lun { serial: "f1000000000000000000000000000007" }];
/// Some sixty logins at an emulated processor.
const LIMIT: Duration = Duration::from_secs(600);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "peers")?;
    let mut hardware = GuestHardware::default();
    let sshd = Sshd::install(rack, &mut hardware)?;
    let mut array = LioArray::start_with(rack, "array", &LUNS, hardware)?;
    // The first card is the one that the target is served at.
    sshd.start(array.guest(), "eth1")?;
    let (portal, iqn, folder) = (array.portal(), array.iqn(), sshd.folder().display());
    let target = format!("PALISADE_LIO={portal},{iqn},{},{folder}", sshd.address());
    // One after another: each begins with ACLs of its own.
    let arguments = [&target, &tests.display().to_string(), "lio::", "--ignored", "--test-threads=1"];
    let done = rack.try_run_within(LIMIT, "env", &arguments)?;
    ensure(done.exit_code == Some(0) && done.text.contains("ok. 5 passed"), || done.text.trim().to_owned())
}
