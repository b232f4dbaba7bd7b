//! The agent's own look at the kernel's clock (`agent/daemon/src/health/sampler.rs`, test `of_a_guest`), at a kernel whose clock may be
//! told to be disciplined, and not.

use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, QemuGuest, Rack, binaries};
use crate::lab::error::Result;

/// It takes no time but that of a program's start on an emulated processor.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut hardware = GuestHardware::default();
    hardware.files.add_program(&binaries::build_tests(rack, "palisade_agent")?, "/opt/unit")?;
    let mut guest = QemuGuest::start(rack, "guest", hardware)?;
    let test = "/opt/unit --ignored --exact health::sampler::tests::of_a_guest";
    let done = guest.try_run_within(LIMIT, test)?;
    ensure(done.exit_code == Some(0) && done.text.contains("1 passed"), || done.text.trim().to_owned())
}
