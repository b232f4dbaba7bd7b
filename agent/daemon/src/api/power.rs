//! Reads the power devices of a host that an operator is about to confirm off.
//!
//! This module only sends readings, and never switches power. `run/confirmation.rs` decides what the readings mean.

use std::fmt;
use std::time::Duration;

use palisade_config::{Cluster, Host};
use palisade_core::status::Status;
use palisade_ladder::{DeviceId, DeviceReading, DeviceResponse, FenceEffect};
use palisade_proto::HostId;
use tokio::time::{Instant, sleep, timeout_at};

use super::routes::{self, ApiError, ApiState};
use crate::fences::remote_reading;
use crate::order_deadline::ANSWER_TIMEOUT;

/// How long the host that carries out a confirmation waits for the devices. This is the default `deadline` of a BMC.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a host waits for the devices before it passes a confirmation on. The wait is shorter, because the other host reads them again
/// while the operator's connection is still open.
pub(super) const READ_TIMEOUT_BEFORE_FORWARDING: Duration = Duration::from_secs(2);
// A silent device must not make a forwarded confirmation too old to be carried out.
const _: () = assert!(READ_TIMEOUT.as_millis() < ANSWER_TIMEOUT.as_millis());

/// The longest wait for the `min_off_time` of an outlet, and for the reading after it. The operator's connection allows no more.
const OUTLET_WAIT_MAX: Duration = Duration::from_secs(5);
const REREAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The answer of one power device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PowerReading {
    /// The name of the host that the device switches.
    pub(crate) host: String,
    /// The name of the device.
    pub(crate) device: String,
    /// The host at the other site that was asked to read the device, if this host cannot reach it.
    pub(crate) read_by: Option<String>,
    /// `Unknown` if the device has failed, or has not answered in time.
    pub(crate) power: DeviceReading,
}

impl fmt::Display for PowerReading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.power {
            DeviceReading::On => write!(f, "{} reports `on`", self.device),
            DeviceReading::Off => write!(f, "{} reports `off`", self.device),
            DeviceReading::Unknown => write!(f, "{} could not be read", self.device),
        }
    }
}

/// The power readings that were taken for one confirmation. Other orders have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PowerCheck {
    pub(crate) readings: Vec<PowerReading>,
    /// The operator wants the confirmation to count even if a device reports `on`.
    pub(crate) even_if_on: bool,
}

impl PowerCheck {
    /// The first device that reports `on`. One is enough, because a host keeps running on one of its two feeds.
    pub(crate) fn first_on(&self) -> Option<&PowerReading> {
        self.readings.iter().find(|reading| reading.power == DeviceReading::On)
    }

    /// The reading because of which the confirmation must be refused.
    pub(crate) fn blocking_reading(&self) -> Option<&PowerReading> {
        if self.even_if_on { None } else { self.first_on() }
    }

    /// Lists what each power device of `host` has reported.
    pub(crate) fn describe(&self, host: &str) -> String {
        let of_host = self.readings.iter().filter(|reading| reading.host == host);
        of_host.map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// The words for the audit log, if the operator has overridden a reading of `on`.
    pub(crate) fn describe_override(&self) -> Option<String> {
        if !self.even_if_on {
            return None;
        }
        let on = self.first_on()?;
        Some(format!("the operator overrode the power check ({})", self.describe(&on.host)))
    }
}

/// Reads all power devices of the named hosts at the same time, and waits for at most `limit`.
///
/// With `waits_for_outlets`, an outlet that reports `off` is read again after its `min_off_time`, because the operator may have switched it
/// only a moment ago.
pub(super) async fn read_devices(
    names: &[String],
    limit: Duration,
    waits_for_outlets: bool,
    shared: &ApiState,
) -> Result<Vec<PowerReading>, ApiError> {
    let deadline = Instant::now() + limit;
    let (Some(here), Some(work)) = (shared.peers.config(), &shared.fence_work) else {
        return Ok(Vec::new());
    };
    let status = routes::read_status(shared).await?;
    let mut pending = Vec::new();
    for (id, device) in (0u16..).map(DeviceId).zip(&here.cluster.devices) {
        let Some(host) = here.cluster.host(device.target_host) else { continue };
        if device.effect != FenceEffect::Power || host.id == here.me || !names.contains(&host.name) {
            continue;
        }
        let mut reading = PowerReading {
            host: host.name.clone(),
            device: device.name.clone(),
            read_by: None,
            power: DeviceReading::Unknown,
        };
        if !here.cluster.can_reach_device(here.me, device) {
            let Some(reader) = reader_at_site(&here.cluster, &status, host.id) else { continue };
            reading.read_by = Some(reader.name.clone());
        }
        let min_off_time = Duration::from_millis(device.min_off_time.0).min(OUTLET_WAIT_MAX);
        let cluster = here.cluster.clone();
        let work = work.clone();
        let peers = shared.peers.clone();
        pending.push(tokio::spawn(async move {
            let ask = async || match &reading.read_by {
                Some(reader) => remote_reading::request_reading(
                    &peers,
                    reader,
                    remote_reading::request_path(&cluster, id)?,
                    limit,
                )
                .await
                .ok(),
                None => remote_reading::answer_request(&cluster, &work, &reading.host, &reading.device)
                    .await?
                    .ok(),
            };
            let read_until = async |deadline| match timeout_at(deadline, ask()).await {
                Ok(Some(DeviceResponse::Reading(power))) => Some(power),
                Ok(_) | Err(_) => None,
            };
            let mut power = read_until(deadline).await;
            if power == Some(DeviceReading::Off) && waits_for_outlets && !min_off_time.is_zero() {
                sleep(min_off_time).await;
                power = read_until(Instant::now() + REREAD_TIMEOUT).await.or(power);
            }
            reading.power = power.unwrap_or(DeviceReading::Unknown);
            reading
        }));
    }
    let mut readings = Vec::new();
    for task in pending {
        // A task fails only while the agent is stopping.
        readings.extend(task.await.ok());
    }
    Ok(readings)
}

/// A running host that reaches the power devices of `silent`, which only their own site can reach.
fn reader_at_site<'a>(cluster: &'a Cluster, status: &Status, silent: HostId) -> Option<&'a Host> {
    cluster.hosts.iter().find(|host| {
        host.id != silent
            && cluster.can_reach_power_devices(host.id, silent)
            && status.host_named(&host.name).is_some_and(|known| known.is_heard())
    })
}
