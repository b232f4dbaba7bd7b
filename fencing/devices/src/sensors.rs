//! A BMC as the source of its own host's sensors. These connections are apart from those of a fence, and cannot switch power.

use std::time::Duration;

use ipmi_rs_core::connection::Message;
use palisade_config::{Device as Configured, DeviceKind};
use palisade_ladder::DeviceError;
use tokio::time::{Instant, timeout};

use crate::access::DeviceSettings as _;
use crate::warrant::no_answer;
use crate::{DriverContext, FenceDriver as _, ipmi, redfish};

/// A BMC that has not been asked anything yet.
pub enum RemoteBmc {
    /// By IPMI over LAN.
    Ipmi(Box<IpmiSensors>),
    /// By Redfish.
    Redfish(Box<RedfishSensors>),
}

/// A session of its own with a BMC that has shown the configured GUID.
pub struct IpmiSensors(ipmi::IpmiDriver);

/// A Redfish service, with one session of its own for all requests. If that session is the service's last free one, a fence still logs in,
/// with user and password in each request.
pub struct RedfishSensors(redfish::RedfishDriver);

/// Reads the secrets of a device. `None`: it is not a BMC.
pub fn open(device: &Configured, around: &DriverContext<'_>) -> Option<Result<RemoteBmc, String>> {
    if let DeviceKind::Ipmi(settings) = &device.kind {
        return Some(
            settings
                .driver_config(around)
                .map(|config| RemoteBmc::Ipmi(Box::new(IpmiSensors(ipmi::IpmiDriver::new(config))))),
        );
    }
    let DeviceKind::Redfish(settings) = &device.kind else { return None };
    let open = |config: redfish::RedfishConfig| {
        RemoteBmc::Redfish(Box::new(RedfishSensors(redfish::RedfishDriver::new(config.for_sensors()))))
    };
    Some(settings.driver_config(around).map(open))
}

impl IpmiSensors {
    /// The completion code and the data of the answer. `lun` is the logical unit of a sensor.
    ///
    /// # Errors
    /// The login fails, or no answer comes in time.
    pub async fn query(
        &mut self,
        question: &Message,
        lun: u8,
        within: Duration,
    ) -> Result<(u8, Vec<u8>), DeviceError> {
        timeout(within, self.0.query_lun(question, lun)).await.map_err(|_| no_answer(within))?
    }

    /// Gives the session back.
    pub async fn close(&mut self, within: Duration) {
        self.0.close(Instant::now() + within).await;
    }
}

impl RedfishSensors {
    /// The path of the system that has the configured identity.
    ///
    /// # Errors
    /// The login fails, no system has that identity, or no answer comes in time.
    pub async fn find_system_path(&mut self, within: Duration) -> Result<String, DeviceError> {
        timeout(within, self.0.find_system_path()).await.map_err(|_| no_answer(within))?
    }

    /// A resource. `None`: the service does not have it.
    ///
    /// # Errors
    /// Any other refusal, or no answer in time.
    pub async fn get(
        &mut self,
        path: &str,
        within: Duration,
    ) -> Result<Option<serde_json::Value>, DeviceError> {
        timeout(within, self.0.read_resource(path)).await.map_err(|_| no_answer(within))?
    }

    /// Gives the session back.
    pub async fn close(&mut self, within: Duration) {
        self.0.close(Instant::now() + within).await;
    }
}
