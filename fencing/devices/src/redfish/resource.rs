//! What a Redfish service says, read. Unknown members are passed over; a member of the wrong shape is an error with its name.

use palisade_ladder::{DeviceError, DeviceIdentity, DeviceReading};
use serde::Deserialize;

use crate::text::sanitize;

/// The longest path that is followed.
const PATH_LEN_MAX: usize = 512;
/// The messages with which iDRAC, iLO and iDRAC 10 reject an order while they are busy with the previous one.
const NOT_READY_MESSAGES: [&str; 3] =
    ["SYS518", "InvalidOperationForSystemState", "ActionParameterValueConflict"];

/// A path on the same service: absolute, and nothing that HTTP could read otherwise.
pub(super) fn is_safe_local_path(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_graphic() && !b"\"#\\<>?".contains(&byte);
    text.starts_with('/') && !text.starts_with("//") && text.len() <= PATH_LEN_MAX && text.bytes().all(plain)
}

/// One step from a resource to another.
#[derive(Debug, Deserialize)]
pub(super) struct ResourceLink {
    #[serde(rename = "@odata.id")]
    pub(super) id: String,
}

/// The service root, as far as it is needed.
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

/// A collection's members.
#[derive(Debug, Deserialize)]
pub(super) struct ResourceCollection {
    #[serde(rename = "Members")]
    pub(super) members: Vec<ResourceLink>,
}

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

/// A ComputerSystem, as far as a fence needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ComputerSystem {
    /// 32 lower-case hexadecimal digits; empty if the service tells none.
    pub(super) uuid: DeviceIdentity,
    /// Without the spaces that BMCs pad it with.
    pub(super) serial: DeviceIdentity,
    pub(super) power: DeviceReading,
    pub(super) reset_action: Option<Reset>,
}

/// How the system is switched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reset {
    pub(super) target: String,
    /// `None`: the service does not say.
    pub(super) allowed_types: Option<Vec<String>>,
}

impl Reset {
    pub(super) fn allows(&self, reset_type: &str) -> bool {
        self.allowed_types.as_ref().is_none_or(|allowed| allowed.iter().any(|one| one == reset_type))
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
            Some(RawReset { target, allowed }) => Some(Reset { target, allowed_types: allowed }),
            None => None,
        };
        let serial = DeviceIdentity(sanitize(raw.serial.unwrap_or_default().trim()));
        // DSP8010, ComputerSystem.PowerState: On, Off, PoweringOn, PoweringOff, Paused, or null. Only two of them are certain.
        let power = match raw.power.as_deref() {
            Some("On") => DeviceReading::On,
            Some("Off") => DeviceReading::Off,
            Some(_) | None => DeviceReading::Unknown,
        };
        Ok(Self { uuid: normalize_uuid(raw.uuid), serial, power, reset_action: reset })
    }
}

pub(super) fn normalize_uuid(told: Option<String>) -> DeviceIdentity {
    DeviceIdentity(sanitize(&told.unwrap_or_default().replace('-', "").to_ascii_lowercase()))
}

/// A JSON body of this kind. All of it is UTF-8 (RFC 8259 section 8.1), also what is passed over.
pub(super) fn parse_json<'b, T: Deserialize<'b>>(what: &str, body: &'b [u8]) -> Result<T, String> {
    let text = core::str::from_utf8(body).map_err(|error| format!("{what}: {error}"))?;
    serde_json::from_str(text).map_err(|error| format!("{what}: {error}"))
}

#[derive(Deserialize)]
struct ErrorBody {
    error: Error,
}

#[derive(Deserialize)]
struct Error {
    code: Option<String>,
    message: Option<String>,
    #[serde(rename = "@Message.ExtendedInfo", default)]
    extended: Vec<Extended>,
}

#[derive(Deserialize)]
struct Extended {
    #[serde(rename = "Message")]
    message: Option<String>,
    #[serde(rename = "MessageId")]
    id: Option<String>,
}

/// The service's own words about an error (DSP0266 section 8.6), for people.
pub(super) fn error_message(body: &[u8]) -> Option<String> {
    let ErrorBody { error } = serde_json::from_slice(body).ok()?;
    let first = error.extended.into_iter().next();
    let words = first.and_then(|first| first.message.or(first.id)).or(error.message)?;
    Some(sanitize(&words))
}

/// Which message of a registry an error is, such as `Base.1.16.SessionLimitExceeded`.
pub(super) fn error_id(body: &[u8]) -> Option<String> {
    let ErrorBody { error } = serde_json::from_slice(body).ok()?;
    error.extended.into_iter().find_map(|info| info.id).or(error.code)
}

/// Whether an error is to pass by itself, by its message (DSP8011) or its words.
pub(super) fn is_transient_error(body: &[u8]) -> bool {
    let by_id = error_id(body).is_some_and(|id| {
        [".ServiceTemporarilyUnavailable", ".ResourceInUse"].iter().any(|later| id.ends_with(later))
    });
    let words = error_message(body).unwrap_or_default().to_ascii_lowercase();
    by_id
        || ["try again", "retry"].iter().any(|later| words.contains(later))
        || NOT_READY_MESSAGES.iter().any(|id| mentions(body, id))
}

/// What to change on the BMC, if an answer names a cause that is neither the password nor the account's role.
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

/// Searches the whole body, because makers put the id of a message in different places.
fn mentions(body: &[u8], message_id: &str) -> bool {
    String::from_utf8_lossy(body).contains(message_id)
}

/// Where a link leads, if it leads to this service.
pub(super) fn link_path(what: &str, link: Option<ResourceLink>) -> Result<String, DeviceError> {
    match link {
        Some(link) if is_safe_local_path(&link.id) => Ok(link.id),
        Some(link) => Err(DeviceError::MalformedResponse {
            detail: format!("{what}: the link {} is not a path on the Redfish service", sanitize(&link.id)),
        }),
        None => Err(DeviceError::MalformedResponse { detail: format!("the Redfish service has no {what}") }),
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
    fn only_on_and_off_are_certain() {
        let table = [
            ("\"On\"", DeviceReading::On),
            ("\"Off\"", DeviceReading::Off),
            ("\"off\"", DeviceReading::Unknown),
            ("\"PoweringOff\"", DeviceReading::Unknown),
            ("\"PoweringOn\"", DeviceReading::Unknown),
            ("\"Paused\"", DeviceReading::Unknown),
            ("null", DeviceReading::Unknown),
        ];
        for (said, power) in table {
            assert_eq!(system(said, "null", "").unwrap().power, power, "{said}");
        }
        assert!(system("7", "null", "").is_err());
        assert!(ComputerSystem::parse(b"{\"PowerState\": \"Off\", \"Name\": \"\xff\"}").is_err());
    }

    #[test]
    fn a_uuid_is_compared_without_hyphens_and_case() {
        let uuid = "\"4C4C4544-0051-3510-8052-00000000000A\"";
        assert_eq!(system("\"On\"", uuid, "").unwrap().uuid.0, "4c4c454400513510805200000000000a");
        assert_eq!(system("\"On\"", "null", "").unwrap().uuid.0, "");
    }

    #[test]
    fn an_action_elsewhere_is_refused() {
        for target in ["http://other/x", "//other/x", "x", "", "/a b", "/a\\r\\nb", "/a?b", "/a#b"] {
            let action = format!("\"#ComputerSystem.Reset\": {{\"target\": \"{target}\"}}");
            assert!(system("\"On\"", "null", &action).is_err(), "{target}");
        }
        let action = "\"#ComputerSystem.Reset\": {\"target\": \"/redfish/v1/Systems/1/Actions/ComputerSystem.Reset\", \
                      \"ResetType@Redfish.AllowableValues\": [\"On\", \"GracefulShutdown\"]}";
        let reset = system("\"On\"", "null", action).unwrap().reset_action.unwrap();
        assert!(reset.allows("On") && !reset.allows("ForceOff"));
        let unsaid = Reset { allowed_types: None, ..reset };
        assert!(unsaid.allows("ForceOff"));
    }

    #[test]
    fn an_errors_words_are_short_and_harmless() {
        let body = format!(
            "{{\"error\": {{\"code\": \"x\", \"message\": \"general\", \"@Message.ExtendedInfo\": [{{\"Message\": \"no\\u001b[31m {}\"}}]}}}}",
            "x".repeat(900)
        );
        let words = error_message(body.as_bytes()).unwrap();
        assert!(words.starts_with("no [31m x") && words.chars().count() == MAX_TEXT_CHARS, "{words}");
        assert_eq!(error_message(b"{\"error\": {\"message\": \"general\"}}").unwrap(), "general");
        assert_eq!(error_message(b"<html>"), None);
    }
}
