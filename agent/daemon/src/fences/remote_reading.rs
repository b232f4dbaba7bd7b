//! Readings of a power device that only the other site reaches (PROTOCOL, "Sites", rule 12). The agent of a host there asks the device when
//! it gets the request, so a reading is never older than its order. Nothing is ever switched this way.

use std::time::Duration;

use palisade_config::Cluster;
use palisade_devices::Warrant;
use palisade_ladder::{DeviceError, DeviceId, DeviceResponse, FenceEffect};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::FenceWork;
use crate::api::peers::PeerClient;

/// The route between the hosts.
pub(crate) const POWER_ROUTE: &str = "/v1/power";
/// The way to the other site and back, with one lost packet.
const WAY: Duration = Duration::from_secs(2);

/// Asks the agent of `neighbour`. `path` is that of [`request_path`].
pub(crate) async fn request_reading(
    peers: &PeerClient,
    neighbour: &str,
    path: String,
    within: Duration,
) -> Result<DeviceResponse, DeviceError> {
    let unreachable =
        |why: String| DeviceError::Unreachable { error: format!("{neighbour} cannot read it: {why}") };
    let answer = timeout(within + WAY, peers.fetch(neighbour, path)).await;
    let body = answer.unwrap_or_else(|_| Err("no answer".to_owned())).map_err(unreachable)?;
    serde_json::from_slice(&body).map_err(|error| unreachable(error.to_string()))?
}

/// SAFE-4: it names the host too, because the other agent may have read another configuration since.
pub(crate) fn request_path(cluster: &Cluster, device: DeviceId) -> Option<String> {
    let device = cluster.devices.get(usize::from(device.0))?;
    Some(format!("{POWER_ROUTE}?host={}&names={}", cluster.host(device.target_host)?.name, device.name))
}

/// The answer to such a request. `None`: this host has no such device, or is busy.
pub(crate) async fn answer_request(
    cluster: &Cluster,
    work: &mpsc::WeakSender<FenceWork>,
    host: &str,
    name: &str,
) -> Option<Result<DeviceResponse, DeviceError>> {
    let host = cluster.host_named(host)?.id;
    let mut devices = (0u16..).map(DeviceId).zip(&cluster.devices);
    let (device, settings) = devices.find(|(_, one)| one.name == name && one.effect == FenceEffect::Power)?;
    let warrant = Warrant::from(Instant::now() + Duration::from_millis(settings.answer_timeout.0));
    let (reply, answer) = oneshot::channel();
    work.upgrade()?.try_send(FenceWork::ReadForPeer { device, host, warrant, reply }).ok()?;
    answer.await.ok()
}
