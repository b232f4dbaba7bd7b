//! Runs the tests of the `lun` fence driver (`fencing/devices/tests/peers/lio.rs`) against a real LIO target.
//! The driver logs in over SSH, and cuts off initiators while they write.

use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, LioArray, Lun, Rack, Sshd, binaries};
use crate::lab::error::Result;

const LUNS: [Lun; 2] =
    [Lun { serial: "f0000000000000000000000000000006" }, Lun { serial: "f1000000000000000000000000000007" }];
/// Long, because the tests make about sixty SSH logins to an emulated machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "peers")?;
    let mut hardware = GuestHardware::default();
    let sshd = Sshd::install(rack, &mut hardware)?;
    let mut array = LioArray::start_with(rack, "array", &LUNS, hardware)?;
    // `eth0` already serves the iSCSI target.
    sshd.start(array.guest(), "eth1")?;
    let (portal, iqn, folder) = (array.portal(), array.iqn(), sshd.folder().display());
    let target = format!("PALISADE_LIO={portal},{iqn},{},{folder}", sshd.address());
    // The tests run serially, because each one sets up its own ACLs.
    let arguments = [&target, &tests.display().to_string(), "lio::", "--ignored", "--test-threads=1"];
    let output = rack.try_run_within(TEST_TIMEOUT, "env", &arguments)?;
    ensure(output.exit_code == Some(0) && output.text.contains("ok. 5 passed"), || {
        output.text.trim().to_owned()
    })
}
