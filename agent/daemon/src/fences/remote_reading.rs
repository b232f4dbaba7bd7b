//! Reads the state of a power device that can be reached only from another site, by asking the agent of a
//! host there.
//!
//! That agent queries the device when it receives the request, so the reading is never older than the
//! request. Only readings are requested from another host, never power commands. See
//! `witness/proto/PROTOCOL.md`, "Sites", rule 12.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::Duration;

use palisade_config::Cluster;
use palisade_devices::Warrant;
use palisade_ladder::{DeviceError, DeviceId, DeviceResponse, FenceEffect};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::FenceWork;
use crate::api::peers::PeerClient;

/// The route by which one host asks another to read a device.
pub(crate) const POWER_ROUTE: &str = "/v1/power";
/// The time allowed for the round trip to the other site, including one lost packet.
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the agent on `via_host` for a reading. `path` must come from [`request_path`].
pub(crate) async fn request_reading(
    peers: &PeerClient,
    via_host: &str,
    path: String,
    device_timeout: Duration,
) -> Result<DeviceResponse, DeviceError> {
    let unreachable =
        |error: String| DeviceError::Unreachable { error: format!("{via_host} cannot read it: {error}") };
    let answer = timeout(device_timeout + ROUND_TRIP_TIMEOUT, peers.fetch(via_host, path)).await;
    let body = answer.unwrap_or_else(|_| Err("no answer".to_owned())).map_err(unreachable)?;
    serde_json::from_slice(&body).map_err(|error| unreachable(error.to_string()))?
}

/// Returns the path of the request for `device`.
///
/// SAFE-4: a reading must never be attributed to the wrong host. The path includes the name of the host that
/// the device fences as well as that of the device, because the other agent may have a different
/// configuration.
pub(crate) fn request_path(cluster: &Cluster, device: DeviceId) -> Option<String> {
    let device = cluster.devices.get(usize::from(device.0))?;
    Some(format!("{POWER_ROUTE}?host={}&names={}", cluster.host(device.target_host)?.name, device.name))
}

/// Reads the power device `device_name` of `host` with this agent's own driver. Returns `None` if there is no
/// such device, or if the agent is busy.
pub(crate) async fn read_directly(
    cluster: &Cluster,
    work: &mpsc::WeakSender<FenceWork>,
    host: &str,
    device_name: &str,
) -> Option<Result<DeviceResponse, DeviceError>> {
    let host = cluster.host_named(host)?.id;
    let mut devices = (0u16..).map(DeviceId).zip(&cluster.devices);
    let (device, settings) =
        devices.find(|(_, device)| device.name == device_name && device.effect == FenceEffect::Power)?;
    let warrant = Warrant::from(Instant::now() + Duration::from_millis(settings.answer_timeout.0));
    let (reply, answer) = oneshot::channel();
    work.upgrade()?.try_send(FenceWork::ReadForPeer { device, host, warrant, reply }).ok()?;
    answer.await.ok()
}
