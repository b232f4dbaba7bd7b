//! Checks that this host can use the configured fence devices: it logs in to each device, and verifies its
//! identity and permissions. No host is powered on or off.

use std::time::Duration;

use palisade_agent::{fences, identity};
use palisade_config::{Cluster, Device, DeviceHints};
use palisade_devices::DeviceAccess;
use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse, VerifiedFencePath};

use super::command::CommandError;

/// The result of the check of one device.
pub(crate) type DeviceCheckResult = Result<VerifiedFencePath, String>;

/// Returns an error message for each device that this host cannot use to fence another host. Devices that
/// fence this host are skipped, because a host that shares its network port with its BMC (management
/// controller) often cannot reach that BMC.
pub(crate) fn find_fencing_gaps(cluster: &Cluster, devices: &[Device]) -> Result<Vec<String>, CommandError> {
    let local_host = identity::find_local_host(cluster).map(|host| host.id);
    let remote_devices: Vec<Device> = reachable_devices(cluster, devices)
        .filter(|device| Some(device.target_host) != local_host)
        .cloned()
        .collect();
    let results = remote_devices.iter().zip(check_devices(cluster, &remote_devices)?);
    Ok(results
        .filter_map(|(device, result)| Some(format!("device `{}`: {}", device.name, result.err()?)))
        .collect())
}

/// Returns the devices that this host is expected to reach. With `power_from = "site"`, that excludes the
/// devices of the other site.
pub(crate) fn reachable_devices<'a>(
    cluster: &'a Cluster,
    devices: &'a [Device],
) -> impl Iterator<Item = &'a Device> {
    let local_host = identity::find_local_host(cluster).map(|host| host.id);
    devices.iter().filter(move |device| {
        local_host.is_none_or(|local_host| cluster.can_reach_device(local_host, device))
    })
}

/// Checks the devices, and returns the results in the same order.
pub(crate) fn check_devices(
    cluster: &Cluster,
    devices: &[Device],
) -> Result<Vec<DeviceCheckResult>, CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(format!("cannot start: {error}")))?;
    Ok(runtime.block_on(check_concurrently(cluster, devices)))
}

/// The hosts that no device can fence.
pub(crate) fn hosts_without_device(cluster: &Cluster) -> Vec<&str> {
    let hosts = cluster.hosts.iter().filter(|host| cluster.devices_of(host.id).next().is_none());
    hosts.map(|host| host.name.as_str()).collect()
}

/// Returns the hosts that could never be confirmed off, because there is neither a fence device nor a
/// suitable watchdog.
pub(crate) fn hosts_without_off_proof(cluster: &Cluster) -> Vec<&str> {
    let has_watchdogs = cluster.watchdog.as_ref().is_some_and(|watchdog| watchdog.runs_while_frozen);
    if has_watchdogs { Vec::new() } else { hosts_without_device(cluster) }
}

/// Checks all devices concurrently, so that a slow one does not delay the others.
async fn check_concurrently(cluster: &Cluster, devices: &[Device]) -> Vec<DeviceCheckResult> {
    let local_host = identity::find_local_host(cluster).map(|host| host.id);
    let tasks: Vec<_> = devices
        .iter()
        .map(|device| {
            tokio::spawn(check_device(device.clone(), fences::device_access(device, cluster, local_host)))
        })
        .collect();
    let mut results = Vec::with_capacity(tasks.len());
    for task in tasks {
        results.push(task.await.unwrap_or_else(|error| Err(error.to_string())));
    }
    results
}

async fn check_device(device: Device, access: Result<DeviceAccess, String>) -> DeviceCheckResult {
    evaluate_response(&device, access?.check_path(Duration::from_millis(device.answer_timeout.0)).await)
}

/// Interprets a device's response to a check. An error is a message for the operator.
pub(crate) fn evaluate_response(
    device: &Device,
    answer: Result<DeviceResponse, DeviceError>,
) -> DeviceCheckResult {
    match answer {
        Ok(DeviceResponse::PathVerified(verified)) if verified.may_fence => Ok(verified),
        Ok(DeviceResponse::PathVerified(_)) => Err(format!(
            "the device answers, but cannot fence the host. To fix this, {}",
            device.kind.hints().no_permission
        )),
        Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::Reading(_)) => {
            Err("internal error: the driver of the fence device returned an unexpected result".to_owned())
        }
        Err(failure) => Err(format!("{failure}{}", failure_hint(device.kind.hints(), &failure))),
    }
}

/// Returns advice to append to the message of `failure`, or an empty string if the message needs none.
pub(crate) fn failure_hint(hints: DeviceHints, failure: &DeviceError) -> String {
    match failure {
        DeviceError::NoAnswer { .. } => {
            format!(". {}, and that the device's `deadline` is long enough", hints.no_answer)
        }
        DeviceError::Unreachable { .. } => {
            format!(". {}, and that this host has a route to the device", hints.no_answer)
        }
        DeviceError::WrongIdentity { .. } => format!(". To fix this, {}", hints.wrong_identity),
        DeviceError::NoCommonCipher { .. } => ". Try `cipher_suite = 3`, or remove that line if the device has it. If neither works, enable cipher suite 17 or 3 in the BMC".to_owned(),
        DeviceError::PrivilegeTooLow { .. } => format!(". To fix this, {}", hints.no_permission),
        DeviceError::LoginRefused { .. }
        | DeviceError::Refused { .. }
        | DeviceError::NotSent { .. }
        | DeviceError::NotReserved { .. }
        | DeviceError::MalformedResponse { .. }
        | DeviceError::Cancelled => String::new(),
    }
}

pub(crate) fn power_state_name(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "unknown",
    }
}
