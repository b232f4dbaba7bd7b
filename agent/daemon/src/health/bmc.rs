//! This host's own BMC, through the kernel's driver (`/dev/ipmi0`). Its sensors are read by `palisade read-health`, outside the agent.

mod account;
mod device;
mod lan;

use std::path::PathBuf;

use ipmi_rs_core::connection::{Message, NetFn};
use palisade_ladder::DeviceIdentity;

use super::Health;
use super::sampler::{Duration, Instant, Look, ProbeContext, ProbeSample, probe};

pub use account::{USER, make as make_account};
pub use device::{Device, Error};
pub use lan::{Lan, lan};

/// Where the driver puts it (Documentation/driver-api/ipmi.rst).
const DEVICES: [&str; 3] = ["/dev/ipmi0", "/dev/ipmi/0", "/dev/ipmidev/0"];
/// IPMI 2.0, table G-1.
const GET_SYSTEM_GUID: u8 = 0x37;
/// A start and a reload wait for it.
const GUID_LIMIT: Duration = Duration::from_secs(1);

impl Look for probe::Bmc {
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let found = || context.parts.findings().bmc_finding(Health::now());
        // After the agent's start, the first reading is under way.
        drop(tokio::time::timeout(timeout, context.parts.alarms().wait_for(|_| found().is_some())).await);
        found().map_or_else(
            || ProbeSample::NotMeasurable("the BMC has not been read yet".to_owned()),
            ProbeSample::Bmc,
        )
    }
}

/// The device of this host's BMC, if the driver has one.
#[must_use]
pub fn device() -> Option<PathBuf> {
    DEVICES.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// The GUID of this host's own BMC, if the BMC answers at once (IPMI 2.0, 22.14).
pub fn guid() -> Option<DeviceIdentity> {
    let mut device = Device::open(&device()?, Instant::now() + GUID_LIMIT).ok()?;
    let data = device.ask(&Message::new_request(NetFn::App, GET_SYSTEM_GUID, Vec::new())).ok()?;
    let bytes: [u8; 16] = data.try_into().ok()?;
    Some(DeviceIdentity(hex::encode(bytes))).filter(|guid| !guid.is_blank())
}
