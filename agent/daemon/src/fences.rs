//! The fence devices of the other hosts, each with a task of its own that keeps its session warm. Carries out single
//! commands and tells what came back; which command, and whether it proves anything, is decided elsewhere (SAFE-4).

pub(crate) mod remote_reading;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use palisade_config::{Cluster, Device, IpmiIdentity, SecretRef};
use palisade_core::action::DeviceOrderId;
use palisade_devices::ipmi::{mac_address_request, parse_mac_address};
use palisade_devices::scsi::FenceSender;
use palisade_devices::{DeviceAccess, DeviceHandle, DriverContext, PathCheckSchedule, Secret, Warrant};
use palisade_ladder::attempt::may_have_acted;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceIdentity, DeviceResponse, FenceEffect, VerifiedFencePath,
};
use palisade_os::secret;
use palisade_proto::HostId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use crate::api::peers::PeerClient;
use crate::health::bmc;

/// Orders and cancellations that may wait for their device. A fence has one order a device under way.
pub(crate) const MAX_QUEUED_WORK: usize = 128;
/// Answers that may wait for the run loop.
pub(crate) const MAX_QUEUED_REPLIES: usize = 128;
/// How often a host that may have to fence proves each path: the session stays warm.
const WARM_PATH_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often the others do: often enough that a changed password is found before the incident (FIELD, what hurts, 3).
const COLD_PATH_CHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// A start and a reload wait for this host's own BMC.
const LOCAL_BMC_TIMEOUT: Duration = Duration::from_secs(1);

/// A task of the run loop for the fence devices.
#[derive(Debug)]
pub(crate) enum FenceWork {
    /// Carry out one command now.
    Order {
        /// Quoted in the answer.
        id: DeviceOrderId,
        /// Which device, by position.
        device: DeviceId,
        /// The host it must fence: an order that a reload has overtaken must not reach another host's device.
        host: HostId,
        /// The command.
        command: DeviceCommand,
        /// When to give up, and until when a power order may be sent.
        warrant: Warrant,
    },
    /// Have the agent of another host read a device.
    ReadViaPeer { id: DeviceOrderId, via_host: String, path: String, timeout: Duration },
    /// Read a device for the agent of another host.
    ReadForPeer {
        device: DeviceId,
        host: HostId,
        warrant: Warrant,
        reply: oneshot::Sender<Result<DeviceResponse, DeviceError>>,
    },
    /// The answer no longer matters.
    Cancel(DeviceOrderId),
    /// Whether this host may have to fence: the coordinator and its deputy keep every session warm.
    KeepSessionsWarm(bool),
    /// Another configuration.
    Reload(Vec<LoadedDevice>),
}

/// A report of the fence devices to the run loop.
#[derive(Debug)]
pub(crate) enum FenceReply {
    /// An order ended; exactly one for each order that was not cancelled.
    OrderResult(DeviceOrderId, Result<DeviceResponse, DeviceError>),
    /// A fence path was proven, or was not.
    PathChecked(DeviceId, Result<VerifiedFencePath, DeviceError>),
}

/// One configured device with its secrets, ready to be spoken to.
#[derive(Debug)]
pub(crate) struct LoadedDevice {
    device: Device,
    access: DeviceAccess,
    /// Of this host itself: proven now and then, never kept warm, since nobody fences itself.
    fences_this_host: bool,
    /// Only the hosts of the other site can reach it, so its path is not tested.
    is_far: bool,
    /// Never spoken to: why.
    refused: Option<DeviceError>,
}

impl LoadedDevice {
    /// Why the device is not used, if it is not.
    pub(crate) fn refusal_reason(&self) -> Option<String> {
        self.refused.as_ref().map(|failure| format!("device `{}`: {failure}", self.device.name))
    }
}

/// In the place of a device that would switch another host than it is said to.
struct Refused(DeviceError);

impl palisade_devices::FenceDriver for Refused {
    async fn run(
        &mut self,
        _command: DeviceCommand,
        _warrant: Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        Err(self.0.clone())
    }
}

/// How `me`, if it is a host of the cluster, reaches a device. Fails with what is wrong, and where.
pub fn device_access(device: &Device, cluster: &Cluster, me: Option<HostId>) -> Result<DeviceAccess, String> {
    with_driver_context(device, cluster, me, DeviceAccess::new)
}

/// Calls `open` with what a driver of this device needs from this host.
pub fn with_driver_context<T>(
    device: &Device,
    cluster: &Cluster,
    me: Option<HostId>,
    open: fn(&Device, &DriverContext<'_>) -> T,
) -> T {
    let load = |reference: &SecretRef| match secret::load(reference) {
        Ok(secret) => Ok(Secret::new(secret.into_bytes())),
        Err(error) => Err(error.to_string()),
    };
    let me = me.and_then(|me| cluster.host(me));
    let read = |path: &Path| std::fs::read(path);
    open(
        device,
        &DriverContext {
            load_secret: &load,
            read_file: &read,
            cluster,
            fenced_host: device.target_host,
            local_host: me,
        },
    )
}

/// The MAC address of this host's own BMC, if the BMC answers at once.
#[must_use]
pub fn read_local_bmc_mac() -> Option<DeviceIdentity> {
    let channel = bmc::read_lan_config()?.channel;
    let deadline = std::time::Instant::now() + LOCAL_BMC_TIMEOUT;
    let mut device = bmc::LocalBmc::open(&bmc::device_path()?, deadline).ok()?;
    parse_mac_address(&device.query_lun(&mac_address_request(channel), 0).ok()?)
}

/// The GUID and the MAC address of this host's own BMC, each only if a device of another host is bound by such an identity.
fn own_bmc(cluster: &Cluster, me: HostId) -> Vec<DeviceIdentity> {
    let of_others = cluster.devices.iter().filter(|device| device.target_host != me);
    let identities: Vec<_> = of_others.filter_map(|device| device.kind.bmc_identity()).collect();
    let mut own = Vec::new();
    if identities.iter().any(|identity| matches!(identity, IpmiIdentity::Guid(_))) {
        own.extend(bmc::read_guid());
    }
    if identities.iter().any(|identity| matches!(identity, IpmiIdentity::Mac(_))) {
        own.extend(read_local_bmc_mac());
    }
    own
}

/// Which devices of other hosts are this host's own BMC.
pub fn devices_using_local_bmc(cluster: &Cluster, me: HostId) -> Vec<String> {
    let own = own_bmc(cluster, me);
    let devices = (0u16..).map(DeviceId).zip(&cluster.devices);
    devices
        // Contradictions within the configuration are hazards, and reported as such.
        .filter(|(id, _)| cluster.device_hazard(*id).is_none())
        .filter_map(|(id, device)| {
            let failure = device_refusal_reason(cluster, (id, device), me, &own)?;
            Some(format!("device `{}`: {failure}", device.name))
        })
        .collect()
}

/// SAFE-4: why a device must not be used, as far as the configuration and this host's own BMC tell.
fn device_refusal_reason(
    cluster: &Cluster,
    (id, device): (DeviceId, &Device),
    me: HostId,
    own: &[DeviceIdentity],
) -> Option<DeviceError> {
    if let Some(hazard) = cluster.device_hazard(id) {
        return Some(DeviceError::Refused { code: hazard.error().message().to_owned() });
    }
    let identity = device.kind.bmc_identity()?;
    let is_ours = device.target_host != me && own.iter().any(|own| own.is_same_uuid(identity.digits()));
    let name = |host| cluster.host(host).map_or("", |host| &host.name);
    is_ours.then(|| DeviceError::Refused {
        code: format!(
            "the configured BMC belongs to {}, but should fence {}. Correct `fences`, or `address` and `{}`, of this device. If both BMCs have the same GUID, identify them by `mac`",
            name(me),
            name(device.target_host),
            identity.setting_name()
        ),
    })
}

/// The devices of `cluster` in its order, each with its secrets, as `me` uses them.
///
/// Fails with the device's name and what is wrong with it.
pub(crate) fn load_devices(cluster: &Cluster, me: HostId) -> Result<Vec<LoadedDevice>, String> {
    let own_bmc = own_bmc(cluster, me);
    let one = |(id, device): (DeviceId, &Device)| {
        let access = device_access(device, cluster, Some(me))
            .map_err(|error| format!("device `{}`: {error}", device.name))?;
        let refused = device_refusal_reason(cluster, (id, device), me, &own_bmc);
        let (own, is_far) = (device.target_host == me, !cluster.can_reach_device(me, device));
        Ok(LoadedDevice { device: device.clone(), access, fences_this_host: own, is_far, refused })
    };
    (0u16..).map(DeviceId).zip(&cluster.devices).map(one).collect()
}

/// Serves the devices, by the orders of `me`, until `work` closes.
pub(crate) async fn run(
    me: FenceSender,
    known: Vec<LoadedDevice>,
    mut work: mpsc::Receiver<FenceWork>,
    replies: mpsc::Sender<FenceReply>,
    peers: PeerClient,
) {
    let mut fences = FenceDeviceRunner {
        sender: me,
        devices: Vec::new(),
        running_orders: BTreeMap::new(),
        keeps_sessions_warm: false,
        replies,
    };
    fences.arrange(known);
    let mut done = Vec::new();
    while let Some(work) = work.recv().await {
        match work {
            FenceWork::Order { id, device, host, command, warrant } => {
                fences.order(id, device, host, command, warrant);
            }
            FenceWork::ReadViaPeer { id, via_host: neighbour, path, timeout: within } => {
                let (peers, replies) = (peers.clone(), fences.replies.clone());
                tokio::spawn(async move {
                    let result = remote_reading::request_reading(&peers, &neighbour, path, within).await;
                    drop(replies.send(FenceReply::OrderResult(id, result)).await);
                });
            }
            FenceWork::ReadForPeer { device, host, warrant, reply } => {
                if let Some(handle) = fences.handle(device, host) {
                    tokio::spawn(
                        async move { drop(reply.send(handle.run(DeviceCommand::Read, warrant).await)) },
                    );
                }
            }
            FenceWork::Cancel(id) => {
                if let Some(task) = fences.running_orders.remove(&id) {
                    task.abort();
                }
            }
            FenceWork::KeepSessionsWarm(warm) => fences.interest(warm),
            FenceWork::Reload(known) => fences.arrange(known),
        }
        done.extend(fences.running_orders.iter().filter(|(_, task)| task.is_finished()).map(|(id, _)| *id));
        done.drain(..).for_each(|id| {
            fences.running_orders.remove(&id);
        });
    }
}

struct FenceDeviceRunner {
    sender: FenceSender,
    devices: Vec<Held>,
    running_orders: BTreeMap<DeviceOrderId, AbortHandle>,
    keeps_sessions_warm: bool,
    replies: mpsc::Sender<FenceReply>,
}

struct Held {
    device: Device,
    access: DeviceAccess,
    handle: DeviceHandle,
    own: bool,
    is_far: bool,
    /// Passes on what each proof came to.
    watch: AbortHandle,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

impl FenceDeviceRunner {
    /// Takes the devices of a configuration; one that has not changed keeps its session.
    fn arrange(&mut self, known: Vec<LoadedDevice>) {
        let mut old = std::mem::take(&mut self.devices);
        for (index, known) in known.into_iter().enumerate() {
            let id = DeviceId(u16::try_from(index).unwrap_or(u16::MAX));
            let is_same = |held: &Held| {
                (&held.device, &held.access, held.is_far) == (&known.device, &known.access, known.is_far)
            };
            let same = old.iter().position(is_same);
            let handle = same.map(|at| old.swap_remove(at).handle.clone());
            let reprove =
                (!known.is_far).then(|| self.path_check_schedule(&known.device, known.fences_this_host));
            // An operator who has repaired a device can reload the agent, and need not wait for its next test.
            if let Some(handle) = &handle
                && matches!(handle.health().borrow().last_result, Some(Err(_)))
            {
                handle.set_schedule(reprove);
            }
            let handle = handle.unwrap_or_else(|| match known.refused {
                Some(failure) => palisade_devices::spawn(Refused(failure), reprove),
                None => known.access.spawn(self.sender, reprove),
            });
            let watch = tokio::spawn(pass_on(id, handle.clone(), self.replies.clone())).abort_handle();
            self.devices.push(Held {
                device: known.device,
                access: known.access,
                handle,
                own: known.fences_this_host,
                is_far: known.is_far,
                watch,
            });
        }
    }

    fn interest(&mut self, warm: bool) {
        if std::mem::replace(&mut self.keeps_sessions_warm, warm) != warm {
            for held in self.devices.iter().filter(|held| !held.is_far) {
                held.handle.set_schedule(Some(self.path_check_schedule(&held.device, held.own)));
            }
        }
    }

    fn path_check_schedule(&self, device: &Device, own: bool) -> PathCheckSchedule {
        let warm = self.keeps_sessions_warm && !own;
        // This test is how a host notices that a disk has lost its reservation.
        let is_own_disk = own && device.kind.is_unfenced_by_own_host();
        let every = if is_own_disk || (warm && device.kind.keeps_session()) {
            WARM_PATH_CHECK_INTERVAL
        } else {
            COLD_PATH_CHECK_INTERVAL
        };
        PathCheckSchedule {
            interval: every,
            timeout: Duration::from_millis(device.answer_timeout.0),
            keeps_session: warm,
        }
    }

    /// The paths that work only once this host has opened its own.
    fn proven_by_own_key(&self) -> Vec<(DeviceHandle, PathCheckSchedule)> {
        let ours = self.devices.iter().filter(|held| held.device.kind.is_unfenced_by_own_host());
        ours.map(|held| (held.handle.clone(), self.path_check_schedule(&held.device, held.own))).collect()
    }

    fn handle(&self, device: DeviceId, host: HostId) -> Option<DeviceHandle> {
        let held = self.devices.get(usize::from(device.0)).filter(|held| held.device.target_host == host);
        held.map(|held| held.handle.clone())
    }

    fn order(
        &mut self,
        id: DeviceOrderId,
        device: DeviceId,
        host: HostId,
        command: DeviceCommand,
        warrant: Warrant,
    ) {
        let handle = self.handle(device, host);
        let is_power = self
            .devices
            .get(usize::from(device.0))
            .is_some_and(|held| held.device.effect == FenceEffect::Power);
        let cuts_power = is_power && command == DeviceCommand::Off;
        let replies = self.replies.clone();
        let proven_anew = if command == DeviceCommand::On { self.proven_by_own_key() } else { Vec::new() };
        let send_deadline = warrant.send_deadline.clone().filter(|_| cuts_power);
        let task = tokio::spawn(async move {
            let mut result = match handle {
                Some(handle) => handle.run(command, warrant).await,
                // Gone from the configuration while the order was on its way.
                None => Err(DeviceError::Cancelled),
            };
            if let Err(failure) = &result
                && may_have_acted(failure)
                && send_deadline.is_some_and(|send_deadline| !send_deadline.was_used())
            {
                result = Err(DeviceError::NotSent { reason: failure.to_string() });
            }
            if result.is_ok() {
                proven_anew.into_iter().for_each(|(handle, reprove)| handle.set_schedule(Some(reprove)));
            }
            // The run loop is gone only when the agent ends.
            drop(replies.send(FenceReply::OrderResult(id, result)).await);
        });
        self.running_orders.insert(id, task.abort_handle());
    }
}

/// Tells each proof of one device.
async fn pass_on(id: DeviceId, device: DeviceHandle, replies: mpsc::Sender<FenceReply>) {
    let mut health = device.health();
    // Without its handle the device would not be held by this task alone.
    drop(device);
    // A path that was proven before a reload also counts for the new configuration.
    let known = health.borrow_and_update().last_result.clone();
    if let Some(last) = known {
        drop(replies.send(FenceReply::PathChecked(id, last)).await);
    }
    while health.changed().await.is_ok() {
        let last = health.borrow_and_update().last_result.clone();
        if let Some(last) = last
            && replies.send(FenceReply::PathChecked(id, last)).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
