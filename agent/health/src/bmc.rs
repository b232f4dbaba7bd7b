//! The host's BMC: through the kernel's driver if there is one, and else through the host's fence device.
//!
//! A fence always comes first. The fence device is read only while this host has a quorum, one question at a time, never with the BMC's
//! last free sessions, and not for a while after it was slow or has refused the login.

mod events;
mod ipmi;
mod lasting;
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

/// For all questions through the driver. The first reading fetches each sensor's description, in small pieces.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(240);
/// For the login with the first answer, and for each further answer by IPMI. A BMC that is slower is left to the fences.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const REDFISH_TIMEOUT: Duration = Duration::from_secs(15);
/// A BMC locks an account after a few wrong logins in a short time, and the fences need that account.
const AFTER_REFUSAL: Duration = Duration::from_secs(3600);
/// After any other failure of a fence device.
const AFTER_FAILURE: Duration = Duration::from_secs(300);
/// So many sessions must be free beside ours: for the host that fences, and for its successor.
const SESSIONS_SPARED: u8 = 2;
/// IPMI 2.0, 22.20.
const GET_SESSION_INFO: u8 = 0x3d;
const NO_DRIVER: &str =
    "there is no /dev/ipmi0, which `modprobe -a ipmi_si ipmi_devintf` creates on a server with a BMC";

/// What a reading notes for the later ones of this boot.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct BmcCache {
    #[serde(rename = "repository")]
    sdr_repository: sdr::SdrRepository,
    #[serde(rename = "log")]
    event_log: events::EventLogCursor,
    /// The ids of the parts that have had a reading. Some BMCs say nothing at all about a supply that is pulled out.
    #[serde(rename = "present")]
    seen_part_ids: BTreeSet<String>,
    /// Those of them whose silence matters after a reboot too: the supplies, and the parts with a finding.
    lasting_part_ids: BTreeSet<String>,
    redfish_log: redfish_log::RedfishLog,
    /// How many of the quick retries after the boot are used up.
    quick_retries: u8,
    /// Whether this reading has reached the end of the event log.
    #[serde(skip)]
    is_log_read: bool,
}

/// A part, and its role for the others of its group.
#[derive(Debug)]
struct BmcPart {
    reading: PartReading,
    role: SensorRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SensorRole {
    Plain,
    PowerSupply,
    /// A bay for a supply, which is empty.
    EmptySupplyBay,
    /// A sensor without a reading, such as that of an empty socket.
    NoReading,
    /// It tells of several parts together, such as their redundancy.
    Summary,
    /// A drive that is being rebuilt, which explains a degraded array.
    RebuildingDrive,
}

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let path = host.runtime_dir.join("bmc.json");
    // Another version may have written it. Then everything is read anew.
    let before = file::read_if_exists(&path)?.unwrap_or_default();
    let mut memory: BmcCache = serde_json::from_slice(&before).unwrap_or_default();
    memory.recall(&host.request.bmc_memory);
    let sensed = match (local::device_path(), &host.request.remote_bmc) {
        (Some(device), _) => read_local(&device, &mut memory),
        (None, Some((config, name))) => read_remote(config, name, &mut memory),
        (None, None) => {
            memory.is_log_read = true;
            Err(format!("{NO_DRIVER}, and `remote_bmc` is false").into())
        }
    };
    let sensed = memory.retry_soon_after_boot(sensed);
    if let Ok(sensed) = &sensed {
        memory.note_lasting_parts(sensed);
    }
    *palisade_os::sync::lock(&host.bmc_progress) = Some(memory.progress());
    let items = sensed.map(|sensed| combine_part_readings(sensed, &mut memory.seen_part_ids));
    if let Ok(now) = serde_json::to_vec(&memory)
        && now != before
    {
        file::replace(&path, &now, FileAccess::Private, Durability::ProcessCrash)
            .map_err(file::with_path(&path))?;
    }
    items
}

fn read_local(path: &Path, memory: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let mut device = LocalBmc::open(path, Instant::now() + LOCAL_TIMEOUT).map_err(file::with_path(path))?;
    let mut is_silent = false;
    let mut ask = |question: &Message, lun| match device.query_lun(question, lun) {
        Ok(data) => Ok(IpmiResponse::Data(data)),
        Err(local::LocalBmcError::CompletionCode(code)) => Ok(IpmiResponse::Refused(code)),
        Err(error) => {
            is_silent = true;
            Err(HostCheckError::from(format!("{}: {error}", path.display())))
        }
    };
    ipmi::read(&mut ask, memory).map_err(|unread| {
        let what = format!(
            "the BMC cannot be read ({}). The other hosts may be unable to fence this one",
            unread.reason
        );
        let fault = PartReading {
            fails_bmc_probe: is_silent,
            ..PartReading::ok(PartGroup::Board, ipmi::BMC_PART_NAME, "")
        }
        .with_finding(PartHealth::Fault, "silent", &what);
        HostCheckError { part_fault: Some(Box::new(fault)), ..unread }
    })
}

fn read_remote(config: &Path, name: &str, memory: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let written = config_file::accepted::load_usable(config)?.config;
    let cluster = written.cluster();
    let me = cluster.host_named(name).map(|host| host.id);
    let mut devices = me.into_iter().flat_map(|me| cluster.devices_of(me));
    let opened = devices.find_map(|device| {
        Some((&device.name, fences::with_driver_context(device, cluster, me, sensors::open)?))
    });
    let Some((device, bmc)) = opened else {
        return Err(HostCheckError {
            retry_delay: AFTER_FAILURE,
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
    let sensed = match bmc? {
        RemoteBmc::Ipmi(mut bmc) => {
            let sensed = read_over_lan(&runtime, &mut bmc, memory);
            runtime.block_on(bmc.close(ANSWER_TIMEOUT));
            sensed
        }
        RemoteBmc::Redfish(mut bmc) => {
            let sensed =
                runtime.block_on(bmc.find_system_path(REDFISH_TIMEOUT)).map_err(unread).and_then(|system| {
                    let mut get =
                        |path: &str| runtime.block_on(bmc.get(path, REDFISH_TIMEOUT)).map_err(unread);
                    let mut sensed = redfish::read(&system, &mut get)?;
                    sensed.extend(memory.redfish_log.read(&system, &mut get));
                    memory.is_log_read = memory.redfish_log.is_at_end();
                    Ok(sensed)
                });
            runtime.block_on(bmc.close(REDFISH_TIMEOUT));
            sensed
        }
    };
    let sensed = sensed.and_then(|sensed| {
        match sensed
            .iter()
            .all(|one| one.reading.group == PartGroup::Board && one.reading.state == PartHealth::Ok)
        {
            true => Err("it has no sensors".to_owned().into()),
            false => Ok(sensed),
        }
    });
    sensed.map_err(|unread| HostCheckError {
        reason: format!("the fence device {device}: {}", unread.reason),
        retry_delay: unread.retry_delay.max(AFTER_FAILURE),
        part_fault: None,
    })
}

fn read_over_lan(
    runtime: &Runtime,
    bmc: &mut IpmiSensors,
    memory: &mut BmcCache,
) -> Result<Vec<BmcPart>, HostCheckError> {
    let mut timeout = LOGIN_TIMEOUT;
    let mut ask = |question: &Message, lun| {
        let within = std::mem::replace(&mut timeout, ANSWER_TIMEOUT);
        let (code, data) = runtime.block_on(bmc.query(question, lun, within)).map_err(unread)?;
        Ok(if code == 0 { IpmiResponse::Data(data) } else { IpmiResponse::Refused(code) })
    };
    require_spare_sessions(&mut ask)?;
    ipmi::read(&mut ask, memory)
}

fn require_spare_sessions(ask: ipmi::IpmiTransport<'_>) -> Result<(), HostCheckError> {
    if let IpmiResponse::Data(info) = ask(&Message::new_request(NetFn::App, GET_SESSION_INFO, vec![0]), 0)?
        && let [_, possible, active, ..] = *info
        && possible & 0x3f > 0
        && (possible & 0x3f).saturating_sub(active & 0x3f) < SESSIONS_SPARED
    {
        return Err(HostCheckError {
            retry_delay: AFTER_REFUSAL,
            .."its few free sessions are left to the fences".to_owned().into()
        });
    }
    Ok(())
}

fn unread(failure: DeviceError) -> HostCheckError {
    let is_refusal = matches!(
        failure,
        DeviceError::LoginRefused { .. }
            | DeviceError::WrongIdentity { .. }
            | DeviceError::PrivilegeTooLow { .. }
    );
    HostCheckError {
        retry_delay: if is_refusal { AFTER_REFUSAL } else { Duration::ZERO },
        ..failure.to_string().into()
    }
}

/// What follows from the parts together: whether a spare supply is left, and which findings only repeat another one.
fn combine_part_readings(mut sensed: Vec<BmcPart>, present: &mut BTreeSet<String>) -> Vec<PartReading> {
    let is_absent = |one: &BmcPart| matches!(one.role, SensorRole::EmptySupplyBay | SensorRole::NoReading);
    present.extend(sensed.iter().filter(|one| !is_absent(one)).map(|one| one.reading.id.clone()));
    sensed.retain(|one| !is_absent(one) || present.contains(&one.reading.id));
    // The host runs, so a BMC that sees no supply at all is wrong.
    let sees_supply = sensed.iter().any(|one| one.role == SensorRole::PowerSupply);
    let working = sensed
        .iter()
        .filter(|one| {
            one.role == SensorRole::PowerSupply && one.reading.state.severity() < PartHealth::Fault.severity()
        })
        .count();
    for one in &mut sensed {
        if one.role == SensorRole::NoReading || (one.role == SensorRole::EmptySupplyBay && !sees_supply) {
            one.reading =
                one.reading.clone().not_checked(&format!("{} has no reading now", one.reading.name));
        } else if one.role == SensorRole::EmptySupplyBay {
            one.reading = one.reading.clone().with_finding(
                PartHealth::Fault,
                "removed",
                &format!("{} has been removed", one.reading.name),
            );
        }
        if matches!(one.role, SensorRole::PowerSupply | SensorRole::EmptySupplyBay)
            && one.reading.state == PartHealth::Fault
            && working < 2
        {
            one.reading.finding += ". The host has no spare supply";
        }
    }
    mark_causes_of_lost_redundancy(&mut sensed);
    let explains = |one: &&BmcPart| {
        one.role == SensorRole::RebuildingDrive
            || (one.role != SensorRole::Summary
                && one.reading.state.severity() >= PartHealth::Fault.severity())
    };
    let explained: BTreeSet<PartGroup> =
        sensed.iter().filter(explains).map(|one| one.reading.group).collect();
    let is_rebuilding = sensed.iter().any(|one| one.role == SensorRole::RebuildingDrive);
    let item = |BmcPart { reading: item, role }| match role {
        SensorRole::Summary if item.group == PartGroup::Drives && is_rebuilding => PartReading {
            id: item.id,
            ..PartReading::ok(item.group, &item.name, "its array is being rebuilt")
        },
        SensorRole::Summary if item.state != PartHealth::HostFailing => {
            PartReading { is_alarm_redundant: explained.contains(&item.group), ..item }
        }
        SensorRole::Summary
        | SensorRole::Plain
        | SensorRole::PowerSupply
        | SensorRole::EmptySupplyBay
        | SensorRole::NoReading
        | SensorRole::RebuildingDrive => item,
    };
    sensed.into_iter().map(item).collect()
}

/// The alarm of a failed part stands for that of its group's redundancy, so it has to tell of the loss.
fn mark_causes_of_lost_redundancy(sensed: &mut [BmcPart]) {
    let degraded_groups: BTreeSet<PartGroup> =
        sensed.iter().filter(|one| one.reading.has_lost_redundancy).map(|one| one.reading.group).collect();
    for one in sensed.iter_mut().filter(|one| one.reading.state == PartHealth::Fault) {
        // The host runs, so a supply that has failed was not its only one.
        let is_supply = matches!(one.role, SensorRole::PowerSupply | SensorRole::EmptySupplyBay);
        let is_cause = one.role != SensorRole::Summary && degraded_groups.contains(&one.reading.group);
        one.reading.has_lost_redundancy |= is_supply || is_cause;
    }
}
