//! The host's BMC: through the kernel's driver if there is one, and else through the host's fence device.
//!
//! A fence always comes first. The fence device is read only while this host has a quorum, one question at a time, never with the BMC's
//! last free sessions, and not for a while after it was slow or has refused the login.

mod events;
mod ipmi;
mod meaning;
mod redfish;
mod sdr;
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

use super::{Host, PartGroup, PartHealth, PartReading, Reading, Unread};
use ipmi::Answer;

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
struct Memory {
    repository: sdr::Repository,
    log: events::Log,
    /// The ids of the parts that have had a reading. Some BMCs say nothing at all about a supply that is pulled out.
    present: BTreeSet<String>,
}

/// A part, and its role for the others of its group.
#[derive(Debug)]
struct Sensed {
    item: PartReading,
    role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Plain,
    Supply,
    /// A bay for a supply, which is empty.
    NoSupply,
    /// A sensor without a reading, such as that of an empty socket.
    Silent,
    /// It tells of several parts together, such as their redundancy.
    Summary,
    /// A drive that is being rebuilt, which explains a degraded array.
    Rebuilding,
}

pub(super) fn read(host: &Host) -> Reading {
    let path = host.folder.join("bmc.json");
    // Another version may have written it. Then everything is read anew.
    let before = file::read_if_exists(&path)?.unwrap_or_default();
    let mut memory: Memory = serde_json::from_slice(&before).unwrap_or_default();
    let sensed = match (local::device_path(), &host.round.remote_bmc) {
        (Some(device), _) => read_local(&device, &mut memory),
        (None, Some((config, name))) => read_remote(config, name, &mut memory),
        (None, None) => Err(format!("{NO_DRIVER}, and `remote_bmc` is false").into()),
    };
    let items = sensed.map(|sensed| together(sensed, &mut memory.present));
    if let Ok(now) = serde_json::to_vec(&memory)
        && now != before
    {
        file::replace(&path, &now, FileAccess::Private, Durability::ProcessCrash)
            .map_err(file::with_path(&path))?;
    }
    items
}

fn read_local(path: &Path, memory: &mut Memory) -> Result<Vec<Sensed>, Unread> {
    let mut device = LocalBmc::open(path, Instant::now() + LOCAL_TIMEOUT).map_err(file::with_path(path))?;
    let mut is_silent = false;
    let mut ask = |question: &Message, lun| match device.query_lun(question, lun) {
        Ok(data) => Ok(Answer::Data(data)),
        Err(local::LocalBmcError::CompletionCode(code)) => Ok(Answer::Refused(code)),
        Err(error) => {
            is_silent = true;
            Err(Unread::from(format!("{}: {error}", path.display())))
        }
    };
    ipmi::read(&mut ask, memory).map_err(|unread| {
        let what = format!(
            "the BMC cannot be read ({}). The other hosts may be unable to fence this one",
            unread.why
        );
        let fault =
            PartReading { fails_bmc_probe: is_silent, ..PartReading::ok(PartGroup::Board, ipmi::NAME, "") }
                .with_finding(PartHealth::Fault, "silent", &what);
        Unread { fault: Some(Box::new(fault)), ..unread }
    })
}

fn read_remote(config: &Path, name: &str, memory: &mut Memory) -> Result<Vec<Sensed>, Unread> {
    let written = config_file::accepted::load_usable(config)?.config;
    let cluster = written.cluster();
    let me = cluster.host_named(name).map(|host| host.id);
    let mut devices = me.into_iter().flat_map(|me| cluster.devices_of(me));
    let opened = devices.find_map(|device| {
        Some((&device.name, fences::with_driver_context(device, cluster, me, sensors::open)?))
    });
    let Some((device, bmc)) = opened else {
        return Err(Unread {
            pause: AFTER_FAILURE,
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
            runtime.block_on(bmc.find_system_path(REDFISH_TIMEOUT)).map_err(unread).and_then(|system| {
                redfish::read(&system, &mut |path| {
                    runtime.block_on(bmc.get(path, REDFISH_TIMEOUT)).map_err(unread)
                })
            })
        }
    };
    let sensed = sensed.and_then(|sensed| {
        match sensed.iter().all(|one| one.item.group == PartGroup::Board && one.item.state == PartHealth::Ok)
        {
            true => Err("it has no sensors".to_owned().into()),
            false => Ok(sensed),
        }
    });
    sensed.map_err(|unread| Unread {
        why: format!("the fence device {device}: {}", unread.why),
        pause: unread.pause.max(AFTER_FAILURE),
        fault: None,
    })
}

fn read_over_lan(
    runtime: &Runtime,
    bmc: &mut IpmiSensors,
    memory: &mut Memory,
) -> Result<Vec<Sensed>, Unread> {
    let mut timeout = LOGIN_TIMEOUT;
    let mut ask = |question: &Message, lun| {
        let within = std::mem::replace(&mut timeout, ANSWER_TIMEOUT);
        let (code, data) = runtime.block_on(bmc.query(question, lun, within)).map_err(unread)?;
        Ok(if code == 0 { Answer::Data(data) } else { Answer::Refused(code) })
    };
    spare_sessions(&mut ask)?;
    ipmi::read(&mut ask, memory)
}

fn spare_sessions(ask: ipmi::Ask<'_>) -> Result<(), Unread> {
    if let Answer::Data(info) = ask(&Message::new_request(NetFn::App, GET_SESSION_INFO, vec![0]), 0)?
        && let [_, possible, active, ..] = *info
        && possible & 0x3f > 0
        && (possible & 0x3f).saturating_sub(active & 0x3f) < SESSIONS_SPARED
    {
        return Err(Unread {
            pause: AFTER_REFUSAL,
            .."its few free sessions are left to the fences".to_owned().into()
        });
    }
    Ok(())
}

fn unread(failure: DeviceError) -> Unread {
    let is_refusal = matches!(
        failure,
        DeviceError::LoginRefused { .. }
            | DeviceError::WrongIdentity { .. }
            | DeviceError::PrivilegeTooLow { .. }
    );
    Unread { pause: if is_refusal { AFTER_REFUSAL } else { Duration::ZERO }, ..failure.to_string().into() }
}

/// What follows from the parts together: whether a spare supply is left, and which findings only repeat another one.
fn together(mut sensed: Vec<Sensed>, present: &mut BTreeSet<String>) -> Vec<PartReading> {
    let is_absent = |one: &Sensed| matches!(one.role, Role::NoSupply | Role::Silent);
    present.extend(sensed.iter().filter(|one| !is_absent(one)).map(|one| one.item.id.clone()));
    sensed.retain(|one| !is_absent(one) || present.contains(&one.item.id));
    // The host runs, so a BMC that sees no supply at all is wrong.
    let sees_supply = sensed.iter().any(|one| one.role == Role::Supply);
    let working = sensed
        .iter()
        .filter(|one| one.role == Role::Supply && one.item.state.severity() < PartHealth::Fault.severity())
        .count();
    for one in &mut sensed {
        if one.role == Role::Silent || (one.role == Role::NoSupply && !sees_supply) {
            one.item = one.item.clone().not_checked(&format!("{} has no reading now", one.item.name));
        } else if one.role == Role::NoSupply {
            one.item = one.item.clone().with_finding(
                PartHealth::Fault,
                "removed",
                &format!("{} has been removed", one.item.name),
            );
        }
        if matches!(one.role, Role::Supply | Role::NoSupply)
            && one.item.state == PartHealth::Fault
            && working < 2
        {
            one.item.finding += ". The host has no spare supply";
        }
    }
    let explains = |one: &&Sensed| {
        one.role == Role::Rebuilding
            || (one.role != Role::Summary && one.item.state.severity() >= PartHealth::Fault.severity())
    };
    let explained: BTreeSet<PartGroup> = sensed.iter().filter(explains).map(|one| one.item.group).collect();
    let is_rebuilding = sensed.iter().any(|one| one.role == Role::Rebuilding);
    let item = |Sensed { item, role }| match role {
        Role::Summary if item.group == PartGroup::Drives && is_rebuilding => PartReading {
            id: item.id,
            ..PartReading::ok(item.group, &item.name, "its array is being rebuilt")
        },
        Role::Summary if item.state != PartHealth::HostFailing => {
            PartReading { is_alarm_redundant: explained.contains(&item.group), ..item }
        }
        Role::Summary | Role::Plain | Role::Supply | Role::NoSupply | Role::Silent | Role::Rebuilding => item,
    };
    sensed.into_iter().map(item).collect()
}
