//! Lets a host read its hardware sensors from its own management controller (BMC) over the network.
//!
//! The types here wrap the fence drivers, but use separate connections and offer no power commands.

use std::time::Duration;

use ipmi_rs_core::connection::Message;
use palisade_config::{Device, DeviceKind};
use palisade_ladder::DeviceError;
use tokio::time::{Instant, timeout};

use crate::access::DeviceSettings as _;
use crate::warrant::no_answer;
use crate::{DriverContext, FenceDriver as _, ipmi, redfish};

/// A client for a BMC. The client connects when it is first used.
pub enum RemoteBmc {
    /// A client that uses IPMI over LAN.
    Ipmi(Box<IpmiSensors>),
    /// A client that uses Redfish.
    Redfish(Box<RedfishSensors>),
}

/// Reads sensors in a separate IPMI session, after verifying that the BMC has the configured GUID.
pub struct IpmiSensors(ipmi::IpmiDriver);

/// Reads sensors in a separate Redfish session. Fencing still works if this session takes the last free slot
/// on the BMC, because the fence driver then falls back to basic authentication.
pub struct RedfishSensors(redfish::RedfishDriver);

/// Loads the secrets of `device` and creates a client for it. Returns `None` if the device is not a BMC.
pub fn open(device: &Device, context: &DriverContext<'_>) -> Option<Result<RemoteBmc, String>> {
    if let DeviceKind::Ipmi(settings) = &device.kind {
        return Some(settings.driver_config(context).map(open_ipmi));
    }
    if let DeviceKind::Redfish(settings) = &device.kind {
        return Some(settings.driver_config(context).map(open_redfish));
    }
    None
}

fn open_ipmi(config: ipmi::IpmiConfig) -> RemoteBmc {
    RemoteBmc::Ipmi(Box::new(IpmiSensors(ipmi::IpmiDriver::new(config))))
}

fn open_redfish(config: redfish::RedfishConfig) -> RemoteBmc {
    RemoteBmc::Redfish(Box::new(RedfishSensors(redfish::RedfishDriver::new(config.for_sensors()))))
}

impl IpmiSensors {
    /// Sends `request` to the logical unit `lun` of the BMC. Returns the completion code and the data of the
    /// response.
    ///
    /// # Errors
    /// Fails if the login fails, or if no response arrives in time.
    pub async fn query(
        &mut self,
        request: &Message,
        lun: u8,
        time_limit: Duration,
    ) -> Result<(u8, Vec<u8>), DeviceError> {
        timeout(time_limit, self.0.query_lun(request, lun)).await.map_err(|_| no_answer(time_limit))?
    }

    /// Logs out, which frees the session on the BMC.
    pub async fn close(&mut self, time_limit: Duration) {
        self.0.close(Instant::now() + time_limit).await;
    }
}

impl RedfishSensors {
    /// Returns the path of the `ComputerSystem` resource that has the configured identity.
    ///
    /// # Errors
    /// Fails if the login fails, if no system has that identity, or if no response arrives in time.
    pub async fn find_system_path(&mut self, time_limit: Duration) -> Result<String, DeviceError> {
        timeout(time_limit, self.0.find_system_path()).await.map_err(|_| no_answer(time_limit))?
    }

    /// Fetches the resource at `path`. Returns `None` if the resource does not exist.
    ///
    /// # Errors
    /// Fails if the BMC rejects the request for any other reason, or if no response arrives in time.
    pub async fn get(
        &mut self,
        path: &str,
        time_limit: Duration,
    ) -> Result<Option<serde_json::Value>, DeviceError> {
        timeout(time_limit, self.0.read_resource(path)).await.map_err(|_| no_answer(time_limit))?
    }

    /// Logs out, which frees the session on the BMC.
    pub async fn close(&mut self, time_limit: Duration) {
        self.0.close(Instant::now() + time_limit).await;
    }
}
