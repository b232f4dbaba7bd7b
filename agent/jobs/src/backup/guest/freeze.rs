//! The file systems of a guest, which its agent freezes while a backup begins. They count as thawed only when the agent says so.

use palisade_libvirt::backup_xml;
use serde_json::Value;

use super::{query_guest, query_running_guest};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FreezeState {
    Thawed,
    Frozen,
    /// The guest does not run, has no agent, or forbids the freeze.
    Unavailable,
    /// libvirt or the agent does not answer, for this reason.
    Unknown(String),
}

impl FreezeState {
    pub(super) fn read(name: &str) -> Self {
        let question = r#"{"execute":"guest-fsfreeze-status"}"#;
        match query_running_guest(name, &["dumpxml"]) {
            Ok(Some(xml)) if backup_xml::has_guest_agent(&xml) => {
                Self::of(query_guest(name, &["qemu-agent-command", "--timeout", "5", "--cmd", question]))
            }
            Ok(Some(_) | None) => Self::Unavailable,
            Err(why) => Self::Unknown(why),
        }
    }

    fn of(answer: Result<String, String>) -> Self {
        let json = answer.as_ref().ok().and_then(|text| serde_json::from_str::<Value>(text).ok());
        match (json.as_ref().and_then(|json| json.get("return")?.as_str()), answer) {
            (Some("thawed"), _) => Self::Thawed,
            (Some("frozen"), _) => Self::Frozen,
            // The agent itself has refused. A frozen one always answers this question.
            (_, Err(why)) if why.contains("unable to execute QEMU agent command") => Self::Unavailable,
            (_, Ok(text) | Err(text)) => Self::Unknown(text),
        }
    }
}

pub(super) fn thaw(name: &str) -> Result<(), String> {
    if matches!(FreezeState::read(name), FreezeState::Thawed | FreezeState::Unavailable) {
        return Ok(());
    }
    let why = query_guest(name, &["domfsthaw"]).err().unwrap_or_default();
    let (state, why) = match FreezeState::read(name) {
        FreezeState::Thawed | FreezeState::Unavailable => return Ok(()),
        FreezeState::Frozen => ("are still frozen", why),
        FreezeState::Unknown(why) => ("may still be frozen", why),
    };
    Err(format!("the file systems of {name} {state}. Run `virsh domfsthaw {name}`. {why}"))
}

#[cfg(test)]
mod tests {
    use super::FreezeState;

    #[test]
    fn a_silent_agent_has_not_said_that_the_guest_is_thawed() {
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
            assert_eq!(FreezeState::of(answer.map(str::to_owned).map_err(str::to_owned)), expected);
        }
    }
}
