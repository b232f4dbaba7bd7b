//! Queries and thaws a guest's file systems, which the QEMU guest agent freezes while a backup begins.
//!
//! A frozen guest cannot write, so the file systems count as thawed only if the guest agent confirms it.

use palisade_libvirt::{VirshRefusal, backup_xml};
use serde_json::Value;

use super::{query_guest, query_running_guest};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FreezeState {
    Thawed,
    Frozen,
    /// The guest is not running, has no guest agent, or does not allow freezing.
    Unavailable,
    /// libvirt or the guest agent gave no usable answer. The string is the error or the answer.
    Unknown(String),
}

impl FreezeState {
    pub(super) fn read(name: &str) -> Self {
        let request = r#"{"execute":"guest-fsfreeze-status"}"#;
        match query_running_guest(name, &["dumpxml"]) {
            Ok(Some(xml)) if backup_xml::has_guest_agent(&xml) => Self::from_answer(query_guest(
                name,
                &["qemu-agent-command", "--timeout", "5", "--cmd", request],
            )),
            Ok(Some(_) | None) => Self::Unavailable,
            Err(error) => Self::Unknown(error),
        }
    }

    fn from_answer(answer: Result<String, String>) -> Self {
        let json = answer.as_ref().ok().and_then(|text| serde_json::from_str::<Value>(text).ok());
        match (json.as_ref().and_then(|json| json.get("return")?.as_str()), answer) {
            (Some("thawed"), _) => Self::Thawed,
            (Some("frozen"), _) => Self::Frozen,
            // The guest agent has rejected the status request. It never does that while the file systems are
            // frozen.
            (_, Err(error)) if VirshRefusal::GuestAgentRefused.is_reported_in(&error) => Self::Unavailable,
            (_, Ok(text) | Err(text)) => Self::Unknown(text),
        }
    }
}

pub(super) fn thaw(name: &str) -> Result<(), String> {
    if matches!(FreezeState::read(name), FreezeState::Thawed | FreezeState::Unavailable) {
        return Ok(());
    }
    let error = query_guest(name, &["domfsthaw"]).err().unwrap_or_default();
    let (state, error) = match FreezeState::read(name) {
        FreezeState::Thawed | FreezeState::Unavailable => return Ok(()),
        FreezeState::Frozen => ("are still frozen", error),
        FreezeState::Unknown(error) => ("may still be frozen", error),
    };
    Err(format!("the file systems of {name} {state}. Run `virsh domfsthaw {name}`. {error}"))
}

#[cfg(test)]
mod tests {
    use super::FreezeState;

    #[test]
    fn an_unresponsive_guest_agent_does_not_count_as_thawed() {
        let silent = "error: Guest agent is not responding: Guest agent not available for now";
        let forbidden =
            "error: unable to execute QEMU agent command 'guest-fsfreeze-status': Command has been disabled";
        for (answer, expected) in [
            (Ok(r#"{"return":"thawed"}"#), FreezeState::Thawed),
            (Ok(r#"{"return":"frozen"}"#), FreezeState::Frozen),
            (Ok(""), FreezeState::Unknown(String::new())),
            (Err(silent), FreezeState::Unknown(silent.to_owned())),
            (Err(forbidden), FreezeState::Unavailable),
        ] {
            assert_eq!(FreezeState::from_answer(answer.map(str::to_owned).map_err(str::to_owned)), expected);
        }
    }
}
