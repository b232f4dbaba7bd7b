//! Parses what a hypervisor reports about a virtual machine (VM), and decides whether the VM counts as
//! powered off.
//!
//! Fencing relies on "off" meaning that the guest can never continue where it stopped. A paused VM therefore
//! counts as on, and one that may have been migrated or saved counts as unknown. So does any state that this
//! module does not recognise.
//!
//! There are two sources: QEMU's monitor protocol, QMP (`RunState` and `MigrationStatus` in QEMU's
//! `qapi/run-state.json` and `qapi/migration.json`), and the output of libvirt's `virsh` under `LANG=C`
//! (`virDomainState` and its reasons). This module does no I/O.

use palisade_ladder::{DeviceIdentity, DeviceReading};
use serde_json::Value;

/// The state of a VM, as far as fencing is concerned. The strings describe the state for error messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum VmState {
    Running,
    /// The guest cannot be resumed. The next start boots from firmware.
    Off,
    /// The vCPUs are stopped, but the guest is still in memory and may be resumed.
    Paused(String),
    /// The guest may continue on another hypervisor or from a saved image, or the state is not recognised.
    Unknown(String),
}

impl VmState {
    /// Converts the state to a power reading. SAFE-4: only a VM that cannot be resumed counts as off.
    pub(super) fn reading(&self) -> DeviceReading {
        match self {
            Self::Running | Self::Paused(_) => DeviceReading::On,
            Self::Off => DeviceReading::Off,
            Self::Unknown(_) => DeviceReading::Unknown,
        }
    }
}

/// A message from QEMU's monitor. In a reply, `id` echoes the id of the command.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum QmpMessage {
    /// The first message, which is sent when a client connects.
    Greeting,
    /// An asynchronous notification, which can arrive between a command and its reply.
    Event,
    /// The reply to a command that succeeded.
    Return { id: Option<u64>, value: Value },
    /// The reply to a command that failed.
    Error { id: Option<u64>, description: String },
}

/// Parses one line from QEMU's monitor.
pub(super) fn parse_qmp_message(line: &[u8]) -> Result<QmpMessage, String> {
    let mut json: Value = serde_json::from_slice(line)
        .map_err(|error| format!("the QEMU monitor's response is not JSON: {error}"))?;
    let Some(object) = json.as_object_mut() else {
        return Err("the QEMU monitor's response is not a JSON object".to_owned());
    };
    let id = object.get("id").and_then(Value::as_u64);

    if let Some(value) = object.remove("return") {
        Ok(QmpMessage::Return { id, value })
    } else if let Some(error) = object.get("error") {
        let description = format!("{}: {}", string_or_empty(error, "class"), string_or_empty(error, "desc"));
        Ok(QmpMessage::Error { id, description })
    } else if object.contains_key("event") {
        Ok(QmpMessage::Event)
    } else if object.contains_key("QMP") {
        Ok(QmpMessage::Greeting)
    } else {
        Err("QEMU's monitor sent a message that is neither an answer nor an event".to_owned())
    }
}

/// Extracts the UUID from the reply to `query-uuid`.
pub(super) fn parse_uuid(reply: &Value) -> Option<DeviceIdentity> {
    reply.get("UUID").and_then(Value::as_str).map(normalize_uuid)
}

/// Derives the VM's state from the replies to `query-status` and `query-migrate`.
pub(super) fn state_from_qmp(status_reply: &Value, migrate_reply: &Value) -> VmState {
    let [run_state, migration_status] =
        [status_reply, migrate_reply].map(|reply| string_or_empty(reply, "status"));

    // The state is unknown after a completed migration too, even if this QEMU was the destination, because
    // the monitor cannot tell whether the guest still exists on the source.
    let may_exist_elsewhere = !matches!(migration_status, "" | "none" | "failed" | "cancelled");
    if may_exist_elsewhere {
        return VmState::Unknown(format!("{run_state}, migration {migration_status}"));
    }

    match run_state {
        "running" => VmState::Running,
        // In `prelaunch`, the VM has not started yet or was reset while stopped, so `cont` would boot it from
        // scratch. The fence driver powers a VM off by putting it into that state. In `shutdown`, the guest
        // has powered off, and QEMU refuses `cont` until a reset.
        "prelaunch" | "shutdown" => VmState::Off,
        "paused" | "suspended" | "io-error" | "guest-panicked" | "watchdog" | "debug" | "internal-error" => {
            VmState::Paused(run_state.to_owned())
        }
        _ => VmState::Unknown(run_state.to_owned()),
    }
}

/// The identity and state of a libvirt domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DomainStatus {
    pub(super) uuid: DeviceIdentity,
    pub(super) state: VmState,
}

/// Parses the output of `virsh domstate --reason` and `virsh dominfo`.
///
/// Rejects a transient domain, because it disappears when it is powered off, so a fence could never be
/// verified.
pub(super) fn parse_domain(domstate: &str, dominfo: &str) -> Result<DomainStatus, String> {
    let state = parse_domain_state(domstate.trim(), dominfo)?;
    if dominfo_field(dominfo, "Persistent")? != "yes" {
        return Err(
            "the domain is transient, so libvirt forgets the domain when it is switched off. Make it persistent with `virsh define`"
                .to_owned(),
        );
    }
    let uuid = normalize_uuid(dominfo_field(dominfo, "UUID")?);
    Ok(DomainStatus { uuid, state })
}

/// Parses a line of the form `state (reason)`, such as `shut off (destroyed)`.
fn parse_domain_state(line: &str, dominfo: &str) -> Result<VmState, String> {
    let has_managed_save = dominfo_field(dominfo, "Managed save")? != "no";
    let Some((state, reason)) = line.strip_suffix(')').and_then(|rest| rest.split_once(" (")) else {
        return Err(format!("the output of `virsh domstate --reason` does not contain a reason: {line}"));
    };
    let vm_state = match (state, reason) {
        ("running" | "idle" | "in shutdown", _) => VmState::Running,
        ("paused" | "pmsuspended" | "crashed", _) => VmState::Paused(line.to_owned()),
        ("shut off", _) if has_managed_save => {
            VmState::Unknown(format!("{line}, and libvirt has saved the memory of the virtual machine"))
        }
        // SAFE-4: only these reasons mean that the guest is gone. After `migrated` or `saved`, it can
        // continue.
        ("shut off", "destroyed" | "shutdown" | "crashed" | "failed" | "daemon") => VmState::Off,
        // libvirt's daemon exits after two idle minutes and forgets the reason, which may have been
        // `migrated`.
        ("shut off", "unknown") => VmState::Unknown(format!(
            "{line}. If the virtual machine is not running on any other hypervisor, start it with `virsh start`"
        )),
        _ => VmState::Unknown(line.to_owned()),
    };
    Ok(vm_state)
}

/// Returns the value from the line `name: value`.
fn dominfo_field<'a>(dominfo: &'a str, name: &str) -> Result<&'a str, String> {
    let value = dominfo.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.map(str::trim).ok_or_else(|| format!("the output of `virsh dominfo` has no `{name}`"))
}

fn string_or_empty<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Converts a UUID to the form that the configuration uses: lower case and without hyphens.
fn normalize_uuid(uuid: &str) -> DeviceIdentity {
    DeviceIdentity(uuid.chars().filter(|c| *c != '-').map(|c| c.to_ascii_lowercase()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_each_kind_of_qmp_message_and_rejects_other_lines() {
        let parse = |line: &str| parse_qmp_message(line.as_bytes());
        assert_eq!(parse(r#"{"QMP": {"version": {}, "capabilities": []}}"#), Ok(QmpMessage::Greeting));
        assert_eq!(parse(r#"{"timestamp": {"seconds": 1}, "event": "STOP"}"#), Ok(QmpMessage::Event));
        assert!(matches!(parse(r#"{"return": {}, "id": 7}"#), Ok(QmpMessage::Return { id: Some(7), .. })));
        let refused = parse(r#"{"error": {"class": "GenericError", "desc": "no"}, "id": 7}"#);
        assert_eq!(
            refused,
            Ok(QmpMessage::Error { id: Some(7), description: "GenericError: no".to_owned() })
        );
        for line in ["", "{", "[]", "{}", "7", "{\"returns\": 1}"] {
            assert!(parse(line).is_err(), "{line:?}");
        }
    }

    /// SAFE-4: a VM that is paused, or may have been migrated, must not read as off.
    #[test]
    fn only_a_vm_that_cannot_be_resumed_reads_as_off() {
        let reading = |status: &str, migration: &str| {
            let migration = match migration {
                "" => serde_json::json!({}),
                status => serde_json::json!({ "status": status }),
            };
            state_from_qmp(&serde_json::json!({ "status": status }), &migration).reading()
        };
        for off in ["prelaunch", "shutdown"] {
            assert_eq!(reading(off, ""), DeviceReading::Off);
            assert_eq!(reading(off, "cancelled"), DeviceReading::Off);
            for migration in ["active", "completed", "postcopy-active", "device", "new-in-a-later-qemu"] {
                assert_eq!(reading(off, migration), DeviceReading::Unknown, "{off}, migration {migration}");
            }
        }
        for on in ["running", "paused", "suspended", "io-error", "guest-panicked", "watchdog"] {
            assert_eq!(reading(on, ""), DeviceReading::On, "{on}");
        }
        for unknown in ["postmigrate", "inmigrate", "finish-migrate", "save-vm", "", "new-in-a-later-qemu"] {
            assert_eq!(reading(unknown, ""), DeviceReading::Unknown, "{unknown}");
        }
    }

    /// SAFE-4: libvirt also reports `shut off` for a guest that can continue elsewhere.
    #[test]
    fn a_saved_or_migrated_domain_does_not_read_as_off() {
        let info = |saved: &str| {
            format!(
                "Id:             -\nUUID:           4c4c4544-0051-3510-8052-B4C04F4D3130\nPersistent:     yes\nManaged save:   {saved}\n"
            )
        };
        let read = |state: &str, saved: &str| parse_domain(state, &info(saved)).unwrap().state.reading();
        for (state, saved, reading) in [
            ("shut off (destroyed)\n\n", "no", DeviceReading::Off),
            ("shut off (shutdown)", "no", DeviceReading::Off),
            ("shut off (unknown)", "no", DeviceReading::Unknown),
            ("shut off (crashed)", "no", DeviceReading::Off),
            ("shut off (migrated)", "no", DeviceReading::Unknown),
            ("shut off (saved)", "no", DeviceReading::Unknown),
            ("shut off (from snapshot)", "no", DeviceReading::Unknown),
            ("shut off (new in a later libvirt)", "no", DeviceReading::Unknown),
            ("shut off (saved)", "yes", DeviceReading::Unknown),
            ("shut off (unknown)", "yes", DeviceReading::Unknown),
            ("running (booted)", "no", DeviceReading::On),
            ("paused (user)", "no", DeviceReading::On),
            ("crashed (panicked)", "no", DeviceReading::On),
            ("in shutdown (user)", "no", DeviceReading::On),
            ("no state (unknown)", "no", DeviceReading::Unknown),
        ] {
            assert_eq!(read(state, saved), reading, "{state}, managed save {saved}");
        }
        let domain = parse_domain("running (booted)", &info("no")).unwrap();
        assert_eq!(domain.uuid.0, "4c4c4544005135108052b4c04f4d3130");
        let transient = parse_domain("running (booted)", &info("no").replace("yes", "no")).unwrap_err();
        assert!(transient.contains("virsh define"), "{transient}");
        for (state, info) in [("", info("no")), ("shut off", info("no")), ("running (booted)", String::new())]
        {
            assert!(parse_domain(state, &info).is_err(), "{state:?} {info:?}");
        }
    }
}
