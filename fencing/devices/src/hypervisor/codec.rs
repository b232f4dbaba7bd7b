//! What a hypervisor says of a machine, read. Pure.
//!
//! QMP: RunState and MigrationStatus of QEMU's `qapi/run-state.json` and `qapi/migration.json`. libvirt: virDomainState and its
//! reasons, as `virsh domstate --reason` and `virsh dominfo` print them with `LANG=C`.

use palisade_ladder::{DeviceIdentity, DeviceReading};
use serde_json::Value;

/// What a machine does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MachineState {
    /// Its processors run.
    Running,
    /// No life of it can go on: it starts from its firmware.
    Off,
    /// Its processors stand still, and its life goes on with the next `cont`; in the hypervisor's words.
    Paused(String),
    /// Its life may be elsewhere, or what is said is not known here; in the hypervisor's words.
    Unclear(String),
}

impl MachineState {
    /// SAFE-4: off is only what can not go on.
    pub(super) fn reading(&self) -> DeviceReading {
        match self {
            Self::Running | Self::Paused(_) => DeviceReading::On,
            Self::Off => DeviceReading::Off,
            Self::Unclear(_) => DeviceReading::Unknown,
        }
    }
}

/// One line of a monitor.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum QmpMessage {
    /// The first line of a connection.
    Greeting,
    /// Something happened.
    Event,
    /// A command was carried out.
    Return {
        /// Of which command.
        id: Option<u64>,
        /// What it gives.
        value: Value,
    },
    /// A command was refused.
    Error {
        /// Of which command.
        id: Option<u64>,
        /// Why.
        description: String,
    },
}

/// Reads one line. Fails with what is wrong with it.
pub(super) fn parse_qmp_message(line: &[u8]) -> Result<QmpMessage, String> {
    let mut value: Value = serde_json::from_slice(line)
        .map_err(|error| format!("the answer of QEMU's monitor is not JSON: {error}"))?;
    let Some(object) = value.as_object_mut() else {
        return Err("the answer of QEMU's monitor is not a JSON object".to_owned());
    };
    let id = object.get("id").and_then(Value::as_u64);
    if let Some(value) = object.remove("return") {
        return Ok(QmpMessage::Return { id, value });
    }
    if let Some(error) = object.get("error") {
        let text = |name: &str| error.get(name).and_then(Value::as_str).unwrap_or_default();
        return Ok(QmpMessage::Error { id, description: format!("{}: {}", text("class"), text("desc")) });
    }
    match (object.contains_key("event"), object.contains_key("QMP")) {
        (true, _) => Ok(QmpMessage::Event),
        (false, true) => Ok(QmpMessage::Greeting),
        (false, false) => {
            Err("QEMU's monitor sent a message that is neither an answer nor an event".to_owned())
        }
    }
}

/// What `query-uuid` says, without hyphens.
pub(super) fn parse_uuid(answer: &Value) -> Option<DeviceIdentity> {
    answer.get("UUID").and_then(Value::as_str).map(plain)
}

/// What `query-status` and `query-migrate` say together.
pub(super) fn state_from_qmp(status: &Value, migration: &Value) -> MachineState {
    let text = |answer: &Value| answer.get("status").and_then(Value::as_str).unwrap_or_default().to_owned();
    let (status, migration) = (text(status), text(migration));
    // Also one that came from elsewhere: then this monitor cannot tell whether its source lives on.
    if !matches!(migration.as_str(), "" | "none" | "failed" | "cancelled") {
        return MachineState::Unclear(format!("{status}, migration {migration}"));
    }
    match status.as_str() {
        "running" => MachineState::Running,
        // A reset was done while its processors stood still, or its firmware has ended it: `cont` starts it anew or is refused.
        "prelaunch" | "shutdown" => MachineState::Off,
        "paused" | "suspended" | "io-error" | "guest-panicked" | "watchdog" | "debug" | "internal-error" => {
            MachineState::Paused(status)
        }
        _ => MachineState::Unclear(status),
    }
}

/// What libvirt says of a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DomainStatus {
    pub(super) uuid: DeviceIdentity,
    pub(super) state: MachineState,
}

/// What `virsh domstate --reason` and `virsh dominfo` print. Fails with what is missing, or why its end could not be read.
pub(super) fn parse_domain(state: &str, info: &str) -> Result<DomainStatus, String> {
    let state = state.trim();
    let field = |name: &str| {
        let found = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        found.map(str::trim).ok_or_else(|| format!("the output of `virsh dominfo` has no `{name}`"))
    };
    let saved = field("Managed save")? != "no";
    let parts = state.strip_suffix(')').and_then(|state| state.split_once(" ("));
    let state = match parts.ok_or_else(|| {
        format!("the output of `virsh domstate --reason` does not contain a reason: {state}")
    })? {
        ("running" | "idle" | "in shutdown", _) => MachineState::Running,
        ("paused" | "pmsuspended" | "crashed", _) => MachineState::Paused(state.to_owned()),
        ("shut off", _) if saved => {
            MachineState::Unclear(format!("{state}, and libvirt has saved the memory of the virtual machine"))
        }
        // SAFE-4: of the reasons, these leave no life of it; not that it was migrated or saved, nor one that is not known here.
        ("shut off", "destroyed" | "shutdown" | "crashed" | "failed" | "daemon") => MachineState::Off,
        // libvirt's daemon ends when nobody has spoken to it for two minutes, and the next one knows no reason: not that the domain was
        // migrated either.
        ("shut off", "unknown") => MachineState::Unclear(format!(
            "{state}. If the virtual machine does not run on any other hypervisor, start it with `virsh start`"
        )),
        _ => MachineState::Unclear(state.to_owned()),
    };
    if field("Persistent")? != "yes" {
        return Err(
            "the domain is transient, so libvirt forgets the domain when it is switched off. Make it persistent with `virsh define`"
                .to_owned(),
        );
    }
    Ok(DomainStatus { uuid: plain(field("UUID")?), state })
}

fn plain(uuid: &str) -> DeviceIdentity {
    DeviceIdentity(uuid.chars().filter(|c| *c != '-').map(|c| c.to_ascii_lowercase()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_a_monitor_is_one_of_four_things() {
        let read = |line: &str| parse_qmp_message(line.as_bytes());
        assert_eq!(read(r#"{"QMP": {"version": {}, "capabilities": []}}"#), Ok(QmpMessage::Greeting));
        assert_eq!(read(r#"{"timestamp": {"seconds": 1}, "event": "STOP"}"#), Ok(QmpMessage::Event));
        assert!(matches!(read(r#"{"return": {}, "id": 7}"#), Ok(QmpMessage::Return { id: Some(7), .. })));
        let refused = read(r#"{"error": {"class": "GenericError", "desc": "no"}, "id": 7}"#);
        assert_eq!(
            refused,
            Ok(QmpMessage::Error { id: Some(7), description: "GenericError: no".to_owned() })
        );
        for line in ["", "{", "[]", "{}", "7", "{\"returns\": 1}"] {
            assert!(read(line).is_err(), "{line:?}");
        }
    }

    /// SAFE-4
    #[test]
    fn only_a_machine_that_cannot_go_on_is_off() {
        let state = |status: &str, migration: &str| {
            let migration = match migration {
                "" => serde_json::json!({}),
                status => serde_json::json!({ "status": status }),
            };
            state_from_qmp(&serde_json::json!({ "status": status }), &migration).reading()
        };
        for off in ["prelaunch", "shutdown"] {
            assert_eq!(state(off, ""), DeviceReading::Off);
            assert_eq!(state(off, "cancelled"), DeviceReading::Off);
            for elsewhere in ["active", "completed", "postcopy-active", "device", "new-in-a-later-qemu"] {
                assert_eq!(state(off, elsewhere), DeviceReading::Unknown, "{off}, migration {elsewhere}");
            }
        }
        for on in ["running", "paused", "suspended", "io-error", "guest-panicked", "watchdog"] {
            assert_eq!(state(on, ""), DeviceReading::On, "{on}");
        }
        for unclear in ["postmigrate", "inmigrate", "finish-migrate", "save-vm", "", "new-in-a-later-qemu"] {
            assert_eq!(state(unclear, ""), DeviceReading::Unknown, "{unclear}");
        }
    }

    /// SAFE-4
    #[test]
    fn a_domain_is_off_unless_its_life_was_saved_or_moved() {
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
        let whole = parse_domain("running (booted)", &info("no")).unwrap();
        assert_eq!(whole.uuid.0, "4c4c4544005135108052b4c04f4d3130");
        let transient = parse_domain("running (booted)", &info("no").replace("yes", "no")).unwrap_err();
        assert!(transient.contains("virsh define"), "{transient}");
        for (state, info) in [("", info("no")), ("shut off", info("no")), ("running (booted)", String::new())]
        {
            assert!(parse_domain(state, &info).is_err(), "{state:?} {info:?}");
        }
    }
}
