//! Runs commands on the *fence devices*: the BMCs, PDUs, firewalls and storage targets that can power off or
//! isolate a host.
//!
//! Each device has its own task, which also regularly checks the *fence path*, this host's ability to log in
//! to the device and use it. A host that may soon have to fence keeps its sessions *warm*, or logged in, so
//! that a fence is not delayed by a login.
//!
//! This module only executes *orders*, which are single commands from the agent's main loop (the run loop),
//! and reports their results. `palisade-core` decides which commands to send, and whether their results prove
//! that a host is off (SAFE-4).
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

pub(crate) mod remote_reading;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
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
use palisade_os::sync::lock;
use palisade_proto::HostId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use crate::api::peers::PeerClient;
use crate::health::bmc;

/// The limit for queued [`FenceWork`]. A fence has at most one order in progress on each device.
pub(crate) const MAX_QUEUED_WORK: usize = 128;
/// The limit for replies that are waiting for the run loop.
pub(crate) const MAX_QUEUED_REPLIES: usize = 128;
/// The interval between path checks on a host that may have to fence. This is short enough to keep a session
/// alive.
const WARM_PATH_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between all other path checks. This is short enough to notice a changed password before the
/// device is needed.
const COLD_PATH_CHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The timeout for querying this host's own BMC. This is short, because it delays the agent's start and every
/// reload.
const LOCAL_BMC_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the task that manages the fence devices.
#[derive(Debug)]
pub(crate) enum FenceWork {
    /// Execute one command.
    Order {
        /// Identifies the order in its reply.
        id: DeviceOrderId,
        /// The index of the device in the configuration.
        device: DeviceId,
        /// The host that the device is expected to fence. After a reload, the index may refer to another
        /// host's device, which must not receive the order.
        host: HostId,
        command: DeviceCommand,
        /// The conditions under which the driver may execute the command, such as its deadlines.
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
    /// Abort an order whose result is no longer needed.
    Cancel(DeviceOrderId),
    /// Set whether to keep sessions warm. The host that coordinates fencing does so, as does the host that
    /// would replace it.
    KeepSessionsWarm(bool),
    /// Switch to the devices of a new configuration.
    Reload(Vec<LoadedDevice>),
}

/// A message from the fence devices to the run loop.
#[derive(Debug)]
pub(crate) enum FenceReply {
    /// The result of an order. Every order that is not cancelled gets exactly one.
    OrderResult(DeviceOrderId, Result<DeviceResponse, DeviceError>),
    /// The result of a path check.
    PathChecked(DeviceId, Result<VerifiedFencePath, DeviceError>),
}

/// A configured device whose secrets have been loaded.
#[derive(Debug)]
pub(crate) struct LoadedDevice {
    device: Device,
    access: DeviceAccess,
    /// Whether this host is the device's target. A host never fences itself, so it checks the path to such a
    /// device but does not keep the session warm.
    fences_this_host: bool,
    /// Whether the device can be reached only from another site. This host then does not check its path.
    is_at_other_site: bool,
    /// If set, the device is unsafe to use, and every command fails with this error.
    refusal: Option<DeviceError>,
}

impl LoadedDevice {
    /// Returns the reason why the device must not be used, if any.
    pub(crate) fn refusal_reason(&self) -> Option<String> {
        self.refusal.as_ref().map(|failure| format!("device `{}`: {failure}", self.device.name))
    }
}

/// A driver that fails every command. This is used for a device that might power off the wrong host.
struct RefusingDriver(DeviceError);

impl palisade_devices::FenceDriver for RefusingDriver {
    async fn run(
        &mut self,
        _command: DeviceCommand,
        _warrant: Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        Err(self.0.clone())
    }
}

/// Loads the addresses and credentials for a device. `me` is the local host, or `None` on a machine outside
/// the cluster.
pub fn device_access(device: &Device, cluster: &Cluster, me: Option<HostId>) -> Result<DeviceAccess, String> {
    with_driver_context(device, cluster, me, DeviceAccess::new)
}

/// Calls `open` with the context through which the device's driver reads its secrets and files.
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

/// Returns the MAC address of this host's own BMC, or `None` if it cannot be read within a second.
#[must_use]
pub fn read_local_bmc_mac() -> Option<DeviceIdentity> {
    let channel = bmc::read_lan_config()?.channel;
    let deadline = std::time::Instant::now() + LOCAL_BMC_TIMEOUT;
    let mut device = bmc::LocalBmc::open(&bmc::device_path()?, deadline).ok()?;
    parse_mac_address(&device.query_lun(&mac_address_request(channel), 0).ok()?)
}

/// The last GUID or MAC address that was successfully read from this host's own BMC.
///
/// SAFE-4: the agent refuses a device that should fence another host but has the identity of this host's BMC.
/// The identity is cached so that the device stays refused even if the BMC times out during a reload.
struct LastKnownIdentity(Mutex<Option<DeviceIdentity>>);

impl LastKnownIdentity {
    const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Stores `reading` if it is `Some`, and returns the last known identity.
    fn update(&self, reading: Option<DeviceIdentity>) -> Option<DeviceIdentity> {
        let mut identity = lock(&self.0);
        if reading.is_some() {
            *identity = reading;
        }
        identity.clone()
    }
}

/// Reads the GUID and the MAC address of this host's own BMC. Each is read only if the configuration
/// identifies another host's BMC in that way.
fn local_bmc_identities(cluster: &Cluster, me: HostId) -> Vec<DeviceIdentity> {
    static GUID: LastKnownIdentity = LastKnownIdentity::new();
    static MAC_ADDRESS: LastKnownIdentity = LastKnownIdentity::new();

    let devices_of_other_hosts = cluster.devices.iter().filter(|device| device.target_host != me);
    let identities: Vec<_> = devices_of_other_hosts.filter_map(|device| device.kind.bmc_identity()).collect();
    let mut local_identities = Vec::new();
    if identities.iter().any(|identity| matches!(identity, IpmiIdentity::Guid(_))) {
        local_identities.extend(GUID.update(bmc::read_guid()));
    }
    if identities.iter().any(|identity| matches!(identity, IpmiIdentity::Mac(_))) {
        local_identities.extend(MAC_ADDRESS.update(read_local_bmc_mac()));
    }
    local_identities
}

/// Returns an error message for each device that should fence another host, but is in fact this host's own
/// BMC.
pub fn devices_using_local_bmc(cluster: &Cluster, me: HostId) -> Vec<String> {
    let local_identities = local_bmc_identities(cluster, me);
    let devices = (0u16..).map(DeviceId).zip(&cluster.devices);
    devices
        // A device whose configuration contradicts itself is reported by the configuration check instead.
        .filter(|(id, _)| cluster.device_hazard(*id).is_none())
        .filter_map(|(id, device)| {
            let failure = device_refusal_reason(cluster, id, device, me, &local_identities)?;
            Some(format!("device `{}`: {failure}", device.name))
        })
        .collect()
}

/// Returns an error if the configuration of the device contradicts itself, or if the device should fence
/// another host but is this host's own BMC. Such a device could power off the wrong host (SAFE-4).
fn device_refusal_reason(
    cluster: &Cluster,
    id: DeviceId,
    device: &Device,
    me: HostId,
    local_identities: &[DeviceIdentity],
) -> Option<DeviceError> {
    if let Some(hazard) = cluster.device_hazard(id) {
        return Some(DeviceError::Refused { code: hazard.error().message().to_owned() });
    }
    let identity = device.kind.bmc_identity()?;
    let is_local_bmc = device.target_host != me
        && local_identities.iter().any(|local| local.is_same_uuid(identity.digits()));
    if !is_local_bmc {
        return None;
    }
    let name = |host| cluster.host(host).map_or("", |host| &host.name);
    Some(DeviceError::Refused {
        code: format!(
            "the configured BMC belongs to {}, but should fence {}. Correct `fences`, or `address` and `{}`, of this device. If both BMCs have the same GUID, identify them by `mac`",
            name(me),
            name(device.target_host),
            identity.setting_name()
        ),
    })
}

/// Loads all devices for use by the host `me`, in the order of the configuration. An error names the device
/// that could not be loaded.
pub(crate) fn load_devices(cluster: &Cluster, me: HostId) -> Result<Vec<LoadedDevice>, String> {
    let local_identities = local_bmc_identities(cluster, me);
    let mut devices = Vec::new();
    for (id, device) in (0u16..).map(DeviceId).zip(&cluster.devices) {
        let access = device_access(device, cluster, Some(me))
            .map_err(|error| format!("device `{}`: {error}", device.name))?;
        devices.push(LoadedDevice {
            device: device.clone(),
            access,
            fences_this_host: device.target_host == me,
            is_at_other_site: !cluster.can_reach_device(me, device),
            refusal: device_refusal_reason(cluster, id, device, me, &local_identities),
        });
    }
    Ok(devices)
}

/// Manages the devices, and executes `work` until its channel is closed.
pub(crate) async fn run(
    sender: FenceSender,
    devices: Vec<LoadedDevice>,
    mut work: mpsc::Receiver<FenceWork>,
    replies: mpsc::Sender<FenceReply>,
    peers: PeerClient,
) {
    let mut runner = FenceDeviceRunner {
        sender,
        devices: Vec::new(),
        running_orders: BTreeMap::new(),
        keeps_sessions_warm: false,
        replies,
    };
    runner.set_devices(devices);
    while let Some(work) = work.recv().await {
        match work {
            FenceWork::Order { id, device, host, command, warrant } => {
                runner.start_order(id, device, host, command, warrant);
            }
            FenceWork::ReadViaPeer { id, via_host, path, timeout } => {
                let peers = peers.clone();
                let replies = runner.replies.clone();
                tokio::spawn(async move {
                    let result = remote_reading::request_reading(&peers, &via_host, path, timeout).await;
                    drop(replies.send(FenceReply::OrderResult(id, result)).await);
                });
            }
            FenceWork::ReadForPeer { device, host, warrant, reply } => {
                if let Some(handle) = runner.handle(device, host) {
                    tokio::spawn(
                        async move { drop(reply.send(handle.run(DeviceCommand::Read, warrant).await)) },
                    );
                }
            }
            FenceWork::Cancel(id) => {
                if let Some(task) = runner.running_orders.remove(&id) {
                    task.abort();
                }
            }
            FenceWork::KeepSessionsWarm(keep_warm) => runner.set_keep_sessions_warm(keep_warm),
            FenceWork::Reload(devices) => runner.set_devices(devices),
        }
        runner.running_orders.retain(|_, task| !task.is_finished());
    }
}

struct FenceDeviceRunner {
    sender: FenceSender,
    devices: Vec<RunningDevice>,
    running_orders: BTreeMap<DeviceOrderId, AbortHandle>,
    keeps_sessions_warm: bool,
    replies: mpsc::Sender<FenceReply>,
}

/// A device whose task is running.
struct RunningDevice {
    device: Device,
    access: DeviceAccess,
    handle: DeviceHandle,
    fences_this_host: bool,
    is_at_other_site: bool,
    refusal: Option<DeviceError>,
    /// The task that forwards the results of path checks to the run loop.
    forwarding_task: AbortHandle,
}

impl Drop for RunningDevice {
    fn drop(&mut self) {
        self.forwarding_task.abort();
    }
}

impl FenceDeviceRunner {
    /// Switches to the devices of a new configuration. A device that has not changed keeps its task and its
    /// session.
    fn set_devices(&mut self, devices: Vec<LoadedDevice>) {
        let mut old_devices = std::mem::take(&mut self.devices);
        for (index, loaded) in devices.into_iter().enumerate() {
            let id = DeviceId(u16::try_from(index).unwrap_or(u16::MAX));
            let is_same = |running: &RunningDevice| {
                running.device == loaded.device
                    && running.access == loaded.access
                    && running.is_at_other_site == loaded.is_at_other_site
                    && running.refusal == loaded.refusal
            };
            let old_index = old_devices.iter().position(is_same);
            let handle = old_index.map(|position| old_devices.swap_remove(position).handle.clone());
            let schedule = if loaded.is_at_other_site {
                None
            } else {
                Some(self.path_check_schedule(&loaded.device, loaded.fences_this_host))
            };
            // Setting the schedule triggers a check, so an operator who has repaired a device can verify that
            // with a reload.
            if let Some(handle) = &handle
                && matches!(handle.health().borrow().last_result, Some(Err(_)))
            {
                handle.set_schedule(schedule);
            }
            let handle = handle.unwrap_or_else(|| match &loaded.refusal {
                Some(failure) => palisade_devices::spawn(RefusingDriver(failure.clone()), schedule),
                None => loaded.access.spawn(self.sender, schedule),
            });
            let forwarding_task =
                tokio::spawn(forward_path_checks(id, handle.clone(), self.replies.clone())).abort_handle();
            self.devices.push(RunningDevice {
                device: loaded.device,
                access: loaded.access,
                handle,
                fences_this_host: loaded.fences_this_host,
                is_at_other_site: loaded.is_at_other_site,
                refusal: loaded.refusal,
                forwarding_task,
            });
        }
    }

    fn set_keep_sessions_warm(&mut self, keep_warm: bool) {
        if self.keeps_sessions_warm == keep_warm {
            return;
        }
        self.keeps_sessions_warm = keep_warm;
        for running in self.devices.iter().filter(|running| !running.is_at_other_site) {
            running
                .handle
                .set_schedule(Some(self.path_check_schedule(&running.device, running.fences_this_host)));
        }
    }

    fn path_check_schedule(&self, device: &Device, fences_this_host: bool) -> PathCheckSchedule {
        let keep_warm = self.keeps_sessions_warm && !fences_this_host;
        // A host checks its own access to a shared disk often, because that is how it notices a lost SCSI
        // reservation.
        let is_own_disk = fences_this_host && device.kind.is_unfenced_by_own_host();
        let interval = if is_own_disk || (keep_warm && device.kind.keeps_session()) {
            WARM_PATH_CHECK_INTERVAL
        } else {
            COLD_PATH_CHECK_INTERVAL
        };
        PathCheckSchedule {
            interval,
            timeout: Duration::from_millis(device.answer_timeout.0),
            keeps_session: keep_warm,
        }
    }

    /// Returns the devices whose path check fails until this host has *unfenced* itself, that is, restored
    /// its own access. On a shared SCSI disk, it does so by registering its reservation key.
    fn devices_that_need_unfencing(&self) -> Vec<(DeviceHandle, PathCheckSchedule)> {
        let devices = self.devices.iter().filter(|running| running.device.kind.is_unfenced_by_own_host());
        devices
            .map(|running| {
                (running.handle.clone(), self.path_check_schedule(&running.device, running.fences_this_host))
            })
            .collect()
    }

    /// Returns the handle of `device`, provided that it fences `host`.
    fn handle(&self, device: DeviceId, host: HostId) -> Option<DeviceHandle> {
        let running =
            self.devices.get(usize::from(device.0)).filter(|running| running.device.target_host == host);
        running.map(|running| running.handle.clone())
    }

    fn start_order(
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
            .is_some_and(|running| running.device.effect == FenceEffect::Power);
        let cuts_power = is_power && command == DeviceCommand::Off;
        let replies = self.replies.clone();
        let devices_to_recheck =
            if command == DeviceCommand::On { self.devices_that_need_unfencing() } else { Vec::new() };
        let send_deadline = if cuts_power { warrant.send_deadline.clone() } else { None };
        let task = tokio::spawn(async move {
            let mut result = match handle {
                Some(handle) => handle.run(command, warrant).await,
                // A reload has removed the device while the order was queued.
                None => Err(DeviceError::Cancelled),
            };
            // A driver checks the send deadline just before it sends a power-off command. If the deadline was
            // never checked, the driver failed earlier, for example at the login. The command was then not
            // sent, and cannot take effect later.
            if let Err(failure) = &result
                && may_have_acted(failure)
                && send_deadline.is_some_and(|send_deadline| !send_deadline.was_used())
            {
                result = Err(DeviceError::NotSent { reason: failure.to_string() });
            }
            if result.is_ok() {
                for (handle, schedule) in devices_to_recheck {
                    handle.set_schedule(Some(schedule));
                }
            }
            // This fails only if the agent is exiting.
            drop(replies.send(FenceReply::OrderResult(id, result)).await);
        });
        self.running_orders.insert(id, task.abort_handle());
    }
}

/// Forwards the result of each path check of one device to the run loop.
async fn forward_path_checks(id: DeviceId, device: DeviceHandle, replies: mpsc::Sender<FenceReply>) {
    let mut health = device.health();
    // The device's task ends when its last handle is dropped, so this task must not keep one.
    drop(device);
    // A device that a reload has left unchanged may already have a result. Forward that result again, because
    // the index of the device may have changed.
    let initial_result = health.borrow_and_update().last_result.clone();
    if let Some(last_result) = initial_result {
        drop(replies.send(FenceReply::PathChecked(id, last_result)).await);
    }
    while health.changed().await.is_ok() {
        let last_result = health.borrow_and_update().last_result.clone();
        if let Some(last_result) = last_result
            && replies.send(FenceReply::PathChecked(id, last_result)).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
