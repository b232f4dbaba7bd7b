//! Parses the JSON resources and error responses of a Redfish service.
//!
//! Only the properties that fencing needs are read, and all others are ignored. A link from the service is
//! followed only if it is a plain path on the same service, so that credentials are never sent elsewhere.
//! This module does no I/O.

use palisade_ladder::{DeviceError, DeviceIdentity, DeviceReading};
use serde::Deserialize;

use crate::text::sanitize;

/// The longest path that is followed.
const MAX_PATH_LEN: usize = 512;
/// The message ids with which iDRAC, iLO and iDRAC 10 reject a power command while they are busy with the
/// previous one.
const NOT_READY_MESSAGES: [&str; 3] =
    ["SYS518", "InvalidOperationForSystemState", "ActionParameterValueConflict"];

/// Returns whether `text` is an absolute path on the same service, without a host, a query, a fragment or
/// unusual characters.
pub(super) fn is_safe_local_path(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"#\\<>?".contains(&byte);
    text.starts_with('/')
        && !text.starts_with("//")
        && text.len() <= MAX_PATH_LEN
        && text.bytes().all(is_allowed)
}

/// A link to another resource.
#[derive(Debug, Deserialize)]
pub(super) struct ResourceLink {
    #[serde(rename = "@odata.id")]
    pub(super) id: String,
}

/// The relevant properties of the service root.
#[derive(Debug, Deserialize)]
pub(super) struct ServiceRoot {
    #[serde(rename = "UUID")]
    pub(super) uuid: Option<String>,
    #[serde(rename = "Systems")]
    pub(super) systems: Option<ResourceLink>,
    #[serde(rename = "Links")]
    pub(super) links: Option<RootLinks>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct RootLinks {
    #[serde(rename = "Sessions")]
    pub(super) sessions: Option<ResourceLink>,
}

/// A collection resource, such as the list of systems.
#[derive(Debug, Deserialize)]
pub(super) struct ResourceCollection {
    #[serde(rename = "Members")]
    pub(super) members: Vec<ResourceLink>,
}

/// A `ComputerSystem` as the service sends it.
#[derive(Debug, Deserialize)]
struct RawSystem {
    #[serde(rename = "UUID")]
    uuid: Option<String>,
    #[serde(rename = "SerialNumber")]
    serial: Option<String>,
    #[serde(rename = "PowerState")]
    power: Option<String>,
    #[serde(rename = "Actions")]
    actions: Option<RawActions>,
}

#[derive(Debug, Default, Deserialize)]
struct RawActions {
    #[serde(rename = "#ComputerSystem.Reset")]
    reset: Option<RawReset>,
}

#[derive(Debug, Deserialize)]
struct RawReset {
    target: String,
    #[serde(rename = "ResetType@Redfish.AllowableValues")]
    allowed: Option<Vec<String>>,
}

/// The validated properties of a `ComputerSystem` that fencing needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ComputerSystem {
    /// The UUID in lower case and without hyphens. Empty if the service reports none.
    pub(super) uuid: DeviceIdentity,
    /// The serial number, without the spaces with which some BMCs pad it.
    pub(super) serial: DeviceIdentity,
    pub(super) power: DeviceReading,
    pub(super) reset_action: Option<ResetAction>,
}

/// The action `ComputerSystem.Reset`, which switches the system's power.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResetAction {
    /// The path to which the action is posted.
    pub(super) target: String,
    /// The supported reset types. `None` if the service does not list them, in which case any type is tried.
    pub(super) allowed_types: Option<Vec<String>>,
}

impl ResetAction {
    pub(super) fn allows(&self, reset_type: &str) -> bool {
        self.allowed_types
            .as_ref()
            .is_none_or(|allowed| allowed.iter().any(|candidate| candidate == reset_type))
    }
}

impl ComputerSystem {
    pub(super) fn parse(body: &[u8]) -> Result<Self, String> {
        let raw: RawSystem = parse_json("ComputerSystem", body)?;
        let reset = match raw.actions.and_then(|actions| actions.reset) {
            Some(reset) if !is_safe_local_path(&reset.target) => {
                return Err(format!(
                    "ComputerSystem: the target {} of the reset action is not a path on the Redfish service",
                    sanitize(&reset.target)
                ));
            }
            Some(RawReset { target, allowed }) => Some(ResetAction { target, allowed_types: allowed }),
            None => None,
        };
        let serial = DeviceIdentity(sanitize(raw.serial.unwrap_or_default().trim()));
        // The other values, such as `PoweringOff`, `Paused` and null, do not show that the power is off
        // (DSP8010, `PowerState`).
        let power = match raw.power.as_deref() {
            Some("On") => DeviceReading::On,
            Some("Off") => DeviceReading::Off,
            Some(_) | None => DeviceReading::Unknown,
        };
        Ok(Self { uuid: normalize_uuid(raw.uuid), serial, power, reset_action: reset })
    }
}

pub(super) fn normalize_uuid(uuid: Option<String>) -> DeviceIdentity {
    DeviceIdentity(sanitize(&uuid.unwrap_or_default().replace('-', "").to_ascii_lowercase()))
}

/// Parses a JSON body. `subject` names the resource in error messages. The whole body must be UTF-8 (RFC 8259
/// section 8.1), including the properties that are ignored.
pub(super) fn parse_json<'b, T: Deserialize<'b>>(subject: &str, body: &'b [u8]) -> Result<T, String> {
    let text = core::str::from_utf8(body).map_err(|error| format!("{subject}: {error}"))?;
    serde_json::from_str(text).map_err(|error| format!("{subject}: {error}"))
}

/// The body of an error response (DSP0266 section 8.6).
#[derive(Deserialize)]
struct ErrorBody {
    error: ErrorDetails,
}

#[derive(Deserialize)]
struct ErrorDetails {
    code: Option<String>,
    message: Option<String>,
    #[serde(rename = "@Message.ExtendedInfo", default)]
    extended_info: Vec<ExtendedInfo>,
}

#[derive(Deserialize)]
struct ExtendedInfo {
    #[serde(rename = "Message")]
    message: Option<String>,
    #[serde(rename = "MessageId")]
    id: Option<String>,
}

/// Returns the most specific human-readable message in an error response, sanitised.
pub(super) fn error_message(body: &[u8]) -> Option<String> {
    let ErrorBody { error } = serde_json::from_slice(body).ok()?;
    let first = error.extended_info.into_iter().next();
    let message = first.and_then(|first| first.message.or(first.id)).or(error.message)?;
    Some(sanitize(&message))
}

/// Returns the message id of an error response, such as `Base.1.16.SessionLimitExceeded`.
pub(super) fn error_id(body: &[u8]) -> Option<String> {
    let ErrorBody { error } = serde_json::from_slice(body).ok()?;
    error.extended_info.into_iter().find_map(|info| info.id).or(error.code)
}

/// Returns whether an error is temporary, judging by its message id (DSP8011) or its text.
pub(super) fn is_transient_error(body: &[u8]) -> bool {
    let has_transient_id = error_id(body).is_some_and(|id| {
        [".ServiceTemporarilyUnavailable", ".ResourceInUse"].iter().any(|suffix| id.ends_with(suffix))
    });
    let message = error_message(body).unwrap_or_default().to_ascii_lowercase();
    has_transient_id
        || ["try again", "retry"].iter().any(|phrase| message.contains(phrase))
        || NOT_READY_MESSAGES.iter().any(|id| mentions(body, id))
}

/// Returns advice for the operator if the response indicates a known problem that would otherwise look like a
/// wrong password or a missing permission.
pub(super) fn known_obstacle(body: &[u8]) -> Option<&'static str> {
    if mentions(body, "PasswordChangeRequired") {
        return Some(
            "the BMC requires a new password for this account. Change it on the BMC's web page, and write it into the device's password file",
        );
    }
    if mentions(body, "OemLicenseNotPassed") {
        return Some(
            "the BMC needs a licence for Redfish. Activate one in the BMC, or fence the host with `kind = \"ipmi\"`",
        );
    }
    None
}

/// Searches the whole body for `message_id`, because vendors put it in different places.
fn mentions(body: &[u8], message_id: &str) -> bool {
    String::from_utf8_lossy(body).contains(message_id)
}

/// Returns the path of `link`. Fails if the link is missing, or is not a path on the same service.
pub(super) fn link_path(subject: &str, link: Option<ResourceLink>) -> Result<String, DeviceError> {
    match link {
        Some(link) if is_safe_local_path(&link.id) => Ok(link.id),
        Some(link) => Err(DeviceError::MalformedResponse {
            detail: format!(
                "{subject}: the link {} is not a path on the Redfish service",
                sanitize(&link.id)
            ),
        }),
        None => {
            Err(DeviceError::MalformedResponse { detail: format!("the Redfish service has no {subject}") })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::MAX_TEXT_CHARS;

    fn system(power: &str, uuid: &str, actions: &str) -> Result<ComputerSystem, String> {
        ComputerSystem::parse(
            format!("{{\"UUID\": {uuid}, \"PowerState\": {power}, \"Actions\": {{{actions}}}}}").as_bytes(),
        )
    }

    #[test]
    fn power_states_other_than_on_and_off_read_as_unknown() {
        let table = [
            ("\"On\"", DeviceReading::On),
            ("\"Off\"", DeviceReading::Off),
            ("\"off\"", DeviceReading::Unknown),
            ("\"PoweringOff\"", DeviceReading::Unknown),
            ("\"PoweringOn\"", DeviceReading::Unknown),
            ("\"Paused\"", DeviceReading::Unknown),
            ("null", DeviceReading::Unknown),
        ];
        for (reported, power) in table {
            assert_eq!(system(reported, "null", "").unwrap().power, power, "{reported}");
        }
        assert!(system("7", "null", "").is_err());
        assert!(ComputerSystem::parse(b"{\"PowerState\": \"Off\", \"Name\": \"\xff\"}").is_err());
    }

    #[test]
    fn a_uuid_is_normalized_to_lower_case_without_hyphens() {
        let uuid = "\"4C4C4544-0051-3510-8052-00000000000A\"";
        assert_eq!(system("\"On\"", uuid, "").unwrap().uuid.0, "4c4c454400513510805200000000000a");
        assert_eq!(system("\"On\"", "null", "").unwrap().uuid.0, "");
    }

    #[test]
    fn a_reset_action_must_be_a_local_path_and_may_restrict_the_types() {
        for target in ["http://other/x", "//other/x", "x", "", "/a b", "/a\\r\\nb", "/a?b", "/a#b"] {
            let action = format!("\"#ComputerSystem.Reset\": {{\"target\": \"{target}\"}}");
            assert!(system("\"On\"", "null", &action).is_err(), "{target}");
        }
        let action = "\"#ComputerSystem.Reset\": {\"target\": \"/redfish/v1/Systems/1/Actions/ComputerSystem.Reset\", \
                      \"ResetType@Redfish.AllowableValues\": [\"On\", \"GracefulShutdown\"]}";
        let reset = system("\"On\"", "null", action).unwrap().reset_action.unwrap();
        assert!(reset.allows("On") && !reset.allows("ForceOff"));
        let unrestricted = ResetAction { allowed_types: None, ..reset };
        assert!(unrestricted.allows("ForceOff"));
    }

    #[test]
    fn an_error_message_is_truncated_and_sanitized() {
        let body = format!(
            "{{\"error\": {{\"code\": \"x\", \"message\": \"general\", \"@Message.ExtendedInfo\": [{{\"Message\": \"no\\u001b[31m {}\"}}]}}}}",
            "x".repeat(900)
        );
        let message = error_message(body.as_bytes()).unwrap();
        assert!(message.starts_with("no [31m x") && message.chars().count() == MAX_TEXT_CHARS, "{message}");
        assert_eq!(error_message(b"{\"error\": {\"message\": \"general\"}}").unwrap(), "general");
        assert_eq!(error_message(b"<html>"), None);
    }
}
