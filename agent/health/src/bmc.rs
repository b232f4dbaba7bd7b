//! Checks the sensors and the event log of this host's baseboard management controller (BMC). The BMC is read
//! through the kernel's IPMI driver if there is one, and otherwise over the network as the host's fence
//! device.
//!
//! Monitoring must never get in the way of fencing. So the fence device is read only while this host has
//! quorum, with one request at a time, and never with the BMC's last free sessions. After a timeout or a
//! refused login, the device is not contacted for a while.

mod events;
mod ipmi;
mod persistent;
mod redfish;
mod redfish_log;
mod sdr;
mod sensor_interpretation;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use ipmi_rs_core::connection::{Message, NetFn};
use palisade_agent::fences;
use palisade_agent::health::bmc::{self as local, LocalBmc};
use palisade_client::{AGENT_SOCKET, routes};
use palisade_devices::sensors::{self, IpmiSensors, RemoteBmc};
use palisade_ladder::DeviceError;
use palisade_os::config_file;
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::{HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading};
use ipmi::IpmiResponse;

/// Limits a whole reading through the driver. It is long because the first reading fetches every sensor
/// record in small pieces.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(240);
/// Limits the IPMI login together with the first response. `RESPONSE_TIMEOUT` limits each later response.
/// A slower BMC is not monitored, so that it stays available for fencing.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const REDFISH_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay after a refused login. A BMC locks an account after a few failed logins in a short time, and
/// fencing needs that account.
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(3600);
/// The delay after any other failure of a fence device.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(300);
/// How many sessions must stay free besides ours: one for the host that fences this one, and one for a host
/// that may have to take that fence over.
const RESERVED_SESSIONS: u8 = 2;
/// IPMI 2.0, 22.20.
const GET_SESSION_INFO: u8 = 0x3d;
const NO_DRIVER: &str =
    "there is no /dev/ipmi0 (on a server with a BMC, run `modprobe -a ipmi_si ipmi_devintf`)";

/// The state that is carried from one reading to the next. It is stored in the runtime folder, which a reboot
/// clears.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct BmcCache {
    #[serde(rename = "repository")]
    sdr_repository: sdr::SdrRepository,
    #[serde(rename = "log")]
    event_log: events::EventLogCursor,
    /// The IDs of the parts that have had a reading. Some BMCs report nothing about a supply that is pulled
    /// out.
    #[serde(rename = "present")]
    seen_part_ids: BTreeSet<String>,
    /// The IDs of the parts that are remembered across a reboot, so that their absence is noticed: power
    /// supplies, and parts with a finding.
    #[serde(rename = "lasting_part_ids")]
    persistent_part_ids: BTreeSet<String>,
    redfish_log: redfish_log::RedfishLog,
    /// How many failed readings have been retried after a short delay since this host booted.
    #[serde(rename = "quick_retries")]
    quick_retry_count: u8,
    /// Whether this reading has reached the end of the event log.
    #[serde(skip)]
    is_log_read: bool,
}

/// The reading of a hardware part, such as a fan or a power supply, and how it affects the judgement of the
/// other parts in its group.
#[derive(Debug)]
struct BmcPart {
    reading: PartReading,
    role: SensorRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SensorRole {
    Plain,
    PowerSupply,
    /// A power supply bay that is empty.
    EmptySupplyBay,
    /// A sensor without a reading, such as that of an empty socket.
    NoReading,
    /// A sensor that covers several parts, such as one for their redundancy.
    Summary,
    /// A drive that is being rebuilt, which explains a degraded array.
    RebuildingDrive,
}

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let path = host.runtime_dir.join("bmc.json");
    // A cache that cannot be parsed was written by another version. Then everything is read again.
    let stored_json = file::read_if_exists(&path)?.unwrap_or_default();
    let mut cache: BmcCache = serde_json::from_slice(&stored_json).unwrap_or_default();
    cache.restore(&host.request.bmc_memory);
    let parts = match (local::device_path(), &host.request.remote_bmc) {
        (Some(device), _) => read_local(&device, &mut cache),
        (None, Some((config, name))) => read_remote(config, name, &mut cache),
        (None, None) => {
            cache.is_log_read = true;
            Err(format!("{NO_DRIVER}, and `remote_bmc` is false").into())
        }
    };
    let parts = cache.retry_soon_after_boot(parts);
    if let Ok(parts) = &parts {
        cache.update_persistent_parts(parts);
    }
    *palisade_os::sync::lock(&host.bmc_progress) = Some(cache.progress());
    let readings = parts.map(|parts| combine_part_readings(parts, &mut cache.seen_part_ids));
    if let Ok(new_json) = serde_json::to_vec(&cache)
        && new_json != stored_json
    {
        file::replace(&path, &new_json, FileAccess::Private, Durability::ProcessCrash)
            .map_err(file::with_path(&path))?;
    }
    readings
}

fn read_local(path: &Path, cache: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let mut device =
        LocalBmc::open(path, Instant::now() + LOCAL_READ_TIMEOUT).map_err(file::with_path(path))?;
    let mut is_unresponsive = false;
    let mut send = |request: &Message, lun| match device.query_lun(request, lun) {
        Ok(data) => Ok(IpmiResponse::Data(data)),
        Err(local::LocalBmcError::CompletionCode(code)) => Ok(IpmiResponse::Refused(code)),
        Err(error) => {
            is_unresponsive = true;
            Err(HostCheckError::from(format!("{}: {error}", path.display())))
        }
    };
    ipmi::read(&mut send, cache).map_err(|error| {
        let message = format!(
            "the BMC cannot be read ({}). The other hosts may be unable to fence this one",
            error.reason
        );
        let fault = PartReading {
            fails_bmc_probe: is_unresponsive,
            ..PartReading::ok(PartGroup::Board, ipmi::BMC_PART_NAME, "")
        }
        .with_finding(PartHealth::Fault, "silent", &message);
        HostCheckError { part_fault: Some(Box::new(fault)), ..error }
    })
}

fn read_remote(config: &Path, name: &str, cache: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let usable = config_file::accepted::load_usable(config)?;
    let cluster = usable.config.cluster();
    let host_id = cluster.host_named(name).map(|host| host.id);
    let mut devices = host_id.into_iter().flat_map(|host_id| cluster.devices_of(host_id));
    let opened = devices.find_map(|device| {
        Some((&device.name, fences::with_driver_context(device, cluster, host_id, sensors::open)?))
    });
    let Some((device, bmc)) = opened else {
        return Err(HostCheckError {
            retry_delay: RETRY_AFTER_FAILURE,
            ..format!("{NO_DRIVER}, and no fence device of this host is a BMC").into()
        });
    };
    // Without a quorum, this host may be about to be fenced.
    if !routes::status().send(Path::new(AGENT_SOCKET)).is_ok_and(|status| status.quorate) {
        return Err(format!("the fence device {device} is not read while this host has no quorum").into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;

    let result = match bmc? {
        RemoteBmc::Ipmi(mut bmc) => {
            let parts = read_over_lan(&runtime, &mut bmc, cache);
            runtime.block_on(bmc.close(RESPONSE_TIMEOUT));
            parts
        }
        RemoteBmc::Redfish(mut bmc) => {
            let parts = runtime
                .block_on(bmc.find_system_path(REDFISH_TIMEOUT))
                .map_err(to_check_error)
                .and_then(|system_path| {
                    let mut get =
                        |path: &str| runtime.block_on(bmc.get(path, REDFISH_TIMEOUT)).map_err(to_check_error);
                    read_over_redfish(&system_path, &mut get, cache)
                });
            runtime.block_on(bmc.close(REDFISH_TIMEOUT));
            parts
        }
    };
    result.and_then(require_sensors).map_err(|error| HostCheckError {
        reason: format!("fence device {device}: {}", error.reason),
        retry_delay: error.retry_delay.max(RETRY_AFTER_FAILURE),
        part_fault: None,
    })
}

/// Rejects a reading that only shows that the BMC itself is alive.
fn require_sensors(parts: Vec<BmcPart>) -> Result<Vec<BmcPart>, HostCheckError> {
    if parts.iter().all(|part| part.reading.group == PartGroup::Board && part.reading.state == PartHealth::Ok)
    {
        return Err("the BMC has no sensors".to_owned().into());
    }
    Ok(parts)
}

fn read_over_redfish(
    system_path: &str,
    get: redfish::GetResource<'_>,
    cache: &mut BmcCache,
) -> Result<Vec<BmcPart>, HostCheckError> {
    let mut parts = redfish::read(system_path, get)?;
    parts.extend(cache.redfish_log.read(system_path, get));
    cache.is_log_read = cache.redfish_log.is_at_end();
    Ok(parts)
}

fn read_over_lan(
    runtime: &Runtime,
    bmc: &mut IpmiSensors,
    cache: &mut BmcCache,
) -> Result<Vec<BmcPart>, HostCheckError> {
    let mut next_timeout = LOGIN_TIMEOUT;
    let mut send = |request: &Message, lun| {
        let timeout = std::mem::replace(&mut next_timeout, RESPONSE_TIMEOUT);
        let (code, data) = runtime.block_on(bmc.query(request, lun, timeout)).map_err(to_check_error)?;
        Ok(if code == 0 { IpmiResponse::Data(data) } else { IpmiResponse::Refused(code) })
    };
    require_spare_sessions(&mut send)?;
    ipmi::read(&mut send, cache)
}

fn require_spare_sessions(send: ipmi::IpmiTransport<'_>) -> Result<(), HostCheckError> {
    if let IpmiResponse::Data(info) = send(&Message::new_request(NetFn::App, GET_SESSION_INFO, vec![0]), 0)?
        && let [_, max_sessions, active_sessions, ..] = *info
        && max_sessions & 0x3f > 0
        && (max_sessions & 0x3f).saturating_sub(active_sessions & 0x3f) < RESERVED_SESSIONS
    {
        return Err(HostCheckError {
            retry_delay: RETRY_AFTER_REFUSAL,
            .."its last free sessions are reserved for fencing".to_owned().into()
        });
    }
    Ok(())
}

fn to_check_error(failure: DeviceError) -> HostCheckError {
    let is_refusal = matches!(
        failure,
        DeviceError::LoginRefused { .. }
            | DeviceError::WrongIdentity { .. }
            | DeviceError::PrivilegeTooLow { .. }
    );
    HostCheckError {
        retry_delay: if is_refusal { RETRY_AFTER_REFUSAL } else { Duration::ZERO },
        ..failure.to_string().into()
    }
}

impl BmcPart {
    fn is_absent(&self) -> bool {
        matches!(self.role, SensorRole::EmptySupplyBay | SensorRole::NoReading)
    }

    fn is_supply_bay(&self) -> bool {
        matches!(self.role, SensorRole::PowerSupply | SensorRole::EmptySupplyBay)
    }

    fn has_failed(&self) -> bool {
        self.reading.state.severity() >= PartHealth::Fault.severity()
    }
}

/// Compares the parts with each other, to find which have disappeared, whether a spare power supply is left,
/// and which findings only repeat another one.
fn combine_part_readings(mut parts: Vec<BmcPart>, seen_part_ids: &mut BTreeSet<String>) -> Vec<PartReading> {
    // An absent part matters only if it has been seen before. Otherwise it is just an empty socket.
    seen_part_ids.extend(parts.iter().filter(|part| !part.is_absent()).map(|part| part.reading.id.clone()));
    parts.retain(|part| !part.is_absent() || seen_part_ids.contains(&part.reading.id));

    report_absent_parts(&mut parts);
    report_missing_spare_supply(&mut parts);
    mark_causes_of_lost_redundancy(&mut parts);
    suppress_explained_summaries(parts)
}

fn report_absent_parts(parts: &mut [BmcPart]) {
    // The host is running, so a BMC that sees no supply at all is wrong.
    let sees_any_supply = parts.iter().any(|part| part.role == SensorRole::PowerSupply);
    for part in parts.iter_mut().filter(|part| part.is_absent()) {
        let name = &part.reading.name;
        part.reading = if part.role == SensorRole::EmptySupplyBay && sees_any_supply {
            part.reading.clone().with_finding(
                PartHealth::Fault,
                "removed",
                &format!("{name} has been removed"),
            )
        } else {
            part.reading.clone().not_checked(&format!("{name} has no reading now"))
        };
    }
}

fn report_missing_spare_supply(parts: &mut [BmcPart]) {
    let working_supplies =
        parts.iter().filter(|part| part.role == SensorRole::PowerSupply && !part.has_failed()).count();
    if working_supplies >= 2 {
        return;
    }
    for part in parts {
        if part.is_supply_bay() && part.reading.state == PartHealth::Fault {
            part.reading.finding += ". The host has no redundant power supply";
        }
    }
}

/// Suppresses the alarm of a summary sensor if another part of its group explains it.
fn suppress_explained_summaries(parts: Vec<BmcPart>) -> Vec<PartReading> {
    let explains_summary = |part: &&BmcPart| {
        part.role == SensorRole::RebuildingDrive || (part.role != SensorRole::Summary && part.has_failed())
    };
    let explained_groups: BTreeSet<PartGroup> =
        parts.iter().filter(explains_summary).map(|part| part.reading.group).collect();
    let is_rebuilding = parts.iter().any(|part| part.role == SensorRole::RebuildingDrive);

    let resolve = |BmcPart { reading, role }| {
        if role != SensorRole::Summary {
            reading
        } else if reading.group == PartGroup::Drives && is_rebuilding {
            PartReading {
                id: reading.id,
                ..PartReading::ok(reading.group, &reading.name, "its array is being rebuilt")
            }
        } else if reading.state == PartHealth::HostFailing {
            reading
        } else {
            PartReading { is_alarm_redundant: explained_groups.contains(&reading.group), ..reading }
        }
    };
    parts.into_iter().map(resolve).collect()
}

/// Marks the failed parts that have caused their group to lose its redundancy. The alarm of such a part
/// replaces the alarm of the redundancy sensor, so it has to report the loss.
fn mark_causes_of_lost_redundancy(parts: &mut [BmcPart]) {
    let degraded_groups: BTreeSet<PartGroup> =
        parts.iter().filter(|part| part.reading.has_lost_redundancy).map(|part| part.reading.group).collect();
    for part in parts.iter_mut().filter(|part| part.reading.state == PartHealth::Fault) {
        // The host is running, so a failed supply cannot have been its only one.
        let is_supply = part.is_supply_bay();
        let is_cause = part.role != SensorRole::Summary && degraded_groups.contains(&part.reading.group);
        part.reading.has_lost_redundancy |= is_supply || is_cause;
    }
}
