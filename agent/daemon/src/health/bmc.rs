//! Access to this host's own BMC (baseboard management controller) through the kernel's IPMI driver.
//!
//! The `bmc` probe does not query the BMC itself. The program `palisade read-health` reads the sensors
//! outside the agent, and the probe reports the latest result.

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

/// The paths at which the driver's device may appear (the kernel's Documentation/driver-api/ipmi.rst).
const DEVICE_PATHS: [&str; 3] = ["/dev/ipmi0", "/dev/ipmi/0", "/dev/ipmidev/0"];
/// The command number, from IPMI 2.0, table G-1.
const GET_SYSTEM_GUID: u8 = 0x37;
/// The time limit for reading the GUID or the network settings. The limit is short, because the agent waits
/// for these queries when it starts or reloads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl ProbeDriver for probe::Bmc {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let latest_finding = || context.part_findings.lock().bmc_finding(SharedHealth::now());
        // Just after the agent has started, the first reading is still in progress, so wait for it.
        let mut updates = context.part_findings.alarms();
        drop(tokio::time::timeout(timeout, updates.wait_for(|_| latest_finding().is_some())).await);
        match latest_finding() {
            Some(finding) => ProbeSample::Bmc(finding),
            None => ProbeSample::NotMeasurable("the BMC has not been read yet".to_owned()),
        }
    }
}

/// Returns the path of the IPMI device, or `None` if the driver has not found a BMC.
#[must_use]
pub fn device_path() -> Option<PathBuf> {
    DEVICE_PATHS.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// Reads the system GUID from this host's BMC (IPMI 2.0, 22.14). Returns `None` if the BMC does not answer
/// promptly, or if the GUID is blank.
pub fn read_guid() -> Option<DeviceIdentity> {
    let mut device = LocalBmc::open(&device_path()?, Instant::now() + QUERY_TIMEOUT).ok()?;
    let data = device.query(&Message::new_request(NetFn::App, GET_SYSTEM_GUID, Vec::new())).ok()?;
    let bytes: [u8; 16] = data.try_into().ok()?;
    let guid = DeviceIdentity(hex::encode(bytes));
    if guid.is_blank() { None } else { Some(guid) }
}
