//! This host's own BMC, through the kernel's driver (`/dev/ipmi0`). Its sensors are read by `palisade read-health`, outside the agent.

mod account;
mod device;
mod lan;

use std::path::PathBuf;

use ipmi_rs_core::connection::{Message, NetFn};
use palisade_ladder::DeviceIdentity;

use super::SharedHealth;
use super::sampler::{Duration, Instant, ProbeContext, ProbeDriver, ProbeSample, probe};

pub use account::{USER, create as make_account};
pub use device::{LocalBmc, LocalBmcError};
pub use lan::{BmcLanConfig, read_lan_config};

/// Where the driver puts it (Documentation/driver-api/ipmi.rst).
const DEVICES: [&str; 3] = ["/dev/ipmi0", "/dev/ipmi/0", "/dev/ipmidev/0"];
/// IPMI 2.0, table G-1.
const GET_SYSTEM_GUID: u8 = 0x37;
/// A start and a reload wait for it.
const GUID_TIMEOUT: Duration = Duration::from_secs(1);

impl ProbeDriver for probe::Bmc {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let found = || context.part_findings.lock().bmc_finding(SharedHealth::now());
        // After the agent's start, the first reading is under way.
        drop(
            tokio::time::timeout(timeout, context.part_findings.alarms().wait_for(|_| found().is_some()))
                .await,
        );
        found().map_or_else(
            || ProbeSample::NotMeasurable("the BMC has not been read yet".to_owned()),
            ProbeSample::Bmc,
        )
    }
}

/// The device of this host's BMC, if the driver has one.
#[must_use]
pub fn device_path() -> Option<PathBuf> {
    DEVICES.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// The GUID of this host's own BMC, if the BMC answers at once (IPMI 2.0, 22.14).
pub fn read_guid() -> Option<DeviceIdentity> {
    let mut device = LocalBmc::open(&device_path()?, Instant::now() + GUID_TIMEOUT).ok()?;
    let data = device.query(&Message::new_request(NetFn::App, GET_SYSTEM_GUID, Vec::new())).ok()?;
    let bytes: [u8; 16] = data.try_into().ok()?;
    Some(DeviceIdentity(hex::encode(bytes))).filter(|guid| !guid.is_blank())
}
