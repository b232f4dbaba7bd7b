//! Proves from this host that the fence devices of a configuration work. Switches nothing.

use std::time::Duration;

use palisade_agent::{fences, identity};
use palisade_config::{Cluster, Device, DeviceHints};
use palisade_devices::DeviceAccess;
use palisade_ladder::{DeviceError as DeviceFailure, DeviceReading, DeviceResponse, VerifiedFencePath};

use super::command::CommandError;

/// The result of the check of one device.
pub(crate) type DeviceCheckResult = Result<VerifiedFencePath, String>;

/// Why this host could not fence another one by one of these devices, a line for each cause. Its own BMC does not count: many boards share a port with their BMC,
/// and do not reach it.
pub(crate) fn find_fencing_gaps(cluster: &Cluster, devices: &[Device]) -> Result<Vec<String>, CommandError> {
    let me = identity::find_local_host(cluster).map(|host| host.id);
    let others: Vec<Device> = reachable_devices(cluster, devices)
        .filter(|device| Some(device.target_host) != me)
        .cloned()
        .collect();
    let tried = others.iter().zip(check_devices(cluster, &others)?);
    Ok(tried
        .filter_map(|(device, verdict)| Some(format!("device `{}`: {}", device.name, verdict.err()?)))
        .collect())
}

/// The devices that this host is meant to reach. With `power_from = "site"`, the other site checks its own.
pub(crate) fn reachable_devices<'a>(
    cluster: &'a Cluster,
    devices: &'a [Device],
) -> impl Iterator<Item = &'a Device> {
    let me = identity::find_local_host(cluster).map(|host| host.id);
    devices.iter().filter(move |device| me.is_none_or(|me| cluster.can_reach_device(me, device)))
}

pub(crate) fn check_devices(
    cluster: &Cluster,
    devices: &[Device],
) -> Result<Vec<DeviceCheckResult>, CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(format!("cannot start: {error}")))?;
    Ok(runtime.block_on(prove_all(cluster, devices)))
}

/// The hosts that no device can fence.
pub(crate) fn hosts_without_device(cluster: &Cluster) -> Vec<&str> {
    let hosts = cluster.hosts.iter().filter(|host| cluster.devices_of(host.id).next().is_none());
    hosts.map(|host| host.name.as_str()).collect()
}

/// The hosts that neither a fence device nor their watchdog could prove off.
pub(crate) fn hosts_without_off_proof(cluster: &Cluster) -> Vec<&str> {
    let has_watchdogs = cluster.watchdog.as_ref().is_some_and(|watchdog| watchdog.runs_while_frozen);
    if has_watchdogs { Vec::new() } else { hosts_without_device(cluster) }
}

/// All devices at once: a slow BMC does not delay the others.
async fn prove_all(cluster: &Cluster, devices: &[Device]) -> Vec<DeviceCheckResult> {
    let me = identity::find_local_host(cluster).map(|host| host.id);
    let tasks: Vec<_> = devices
        .iter()
        .map(|device| tokio::spawn(prove(device.clone(), fences::device_access(device, cluster, me))))
        .collect();
    let mut verdicts = Vec::with_capacity(tasks.len());
    for task in tasks {
        verdicts.push(task.await.unwrap_or_else(|error| Err(error.to_string())));
    }
    verdicts
}

async fn prove(device: Device, access: Result<DeviceAccess, String>) -> DeviceCheckResult {
    evaluate_response(&device, access?.check_path(Duration::from_millis(device.answer_timeout.0)).await)
}

/// What the answer of a device to a proof means.
pub(crate) fn evaluate_response(
    device: &Device,
    answer: Result<DeviceResponse, DeviceFailure>,
) -> DeviceCheckResult {
    match answer {
        Ok(DeviceResponse::PathVerified(proven)) if proven.may_fence => Ok(proven),
        Ok(DeviceResponse::PathVerified(_)) => Err(format!(
            "the device answers, but cannot fence the host. To fix this, {}",
            device.kind.hints().no_permission
        )),
        Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::Reading(_)) => {
            Err("internal error: the driver of the fence device gave an unexpected answer".to_owned())
        }
        Err(failure) => Err(format!("{failure}{}", failure_hint(device.kind.hints(), &failure))),
    }
}

/// The way out of a failure, if its message does not name it.
pub(crate) fn failure_hint(advice: DeviceHints, failure: &DeviceFailure) -> String {
    match failure {
        DeviceFailure::NoAnswer { .. } => {
            format!(". {}, and that the device's `deadline` is long enough", advice.no_answer)
        }
        DeviceFailure::Unreachable { .. } => {
            format!(". {}, and that this host has a route to the device", advice.no_answer)
        }
        DeviceFailure::WrongIdentity { .. } => format!(". To fix this, {}", advice.wrong_identity),
        DeviceFailure::NoCommonCipher { .. } => ". Try `cipher_suite = 3`, or remove that line if the device has it. If neither works, enable cipher suite 17 or 3 in the BMC".to_owned(),
        DeviceFailure::PrivilegeTooLow { .. } => format!(". To fix this, {}", advice.no_permission),
        DeviceFailure::LoginRefused { .. }
        | DeviceFailure::Refused { .. }
        | DeviceFailure::NotSent { .. }
        | DeviceFailure::NotReserved { .. }
        | DeviceFailure::MalformedResponse { .. }
        | DeviceFailure::Cancelled => String::new(),
    }
}

/// A reading in a word.
pub(crate) fn power_state_name(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "unknown",
    }
}
