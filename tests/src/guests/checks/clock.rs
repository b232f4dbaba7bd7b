//! Runs the agent's unit test for clock synchronisation (`of_a_guest` in
//! `agent/daemon/src/health/sampler.rs`). The test changes the kernel's synchronisation status, so it needs a
//! guest with its own kernel.

use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, QemuGuest, Rack, binaries};
use crate::lab::error::Result;

/// The test itself is instant, but programs start slowly on an emulated processor.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut hardware = GuestHardware::default();
    hardware.files.add_program(&binaries::build_tests(rack, "palisade_agent")?, "/opt/unit")?;
    let mut guest = QemuGuest::start(rack, "guest", hardware)?;
    let test = "/opt/unit --ignored --exact health::sampler::tests::of_a_guest";
    let output = guest.try_run_within(TEST_TIMEOUT, test)?;
    ensure(output.exit_code == Some(0) && output.text.contains("1 passed"), || output.text.trim().to_owned())
}
