//! What a Redfish service may answer: any bytes.

use palisade_ladder::DeviceReading;

use super::resource::{
    ComputerSystem, ResourceCollection, ServiceRoot, error_message, is_safe_local_path, parse_json,
};
use crate::text::MAX_TEXT_CHARS;

/// Whatever comes in the place of a resource or an error is read without a panic; a system is off only if it says so, is switched
/// only at a path of its own service, and no words of the service act on a terminal.
///
/// # Panics
/// If one of these does not hold.
#[allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null if the key is missing")]
pub fn redfish_reply(bytes: &[u8]) {
    let harmless = |words: &str| {
        assert!(!words.chars().any(char::is_control) && words.chars().count() <= MAX_TEXT_CHARS);
    };
    if let Ok(system) = ComputerSystem::parse(bytes) {
        let value: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
        assert_eq!(system.power == DeviceReading::Off, value["PowerState"] == "Off");
        assert_eq!(system.power == DeviceReading::On, value["PowerState"] == "On");
        harmless(&system.uuid.0);
        assert!(system.reset_action.is_none_or(|reset| is_safe_local_path(&reset.target)));
    }
    if let Some(words) = error_message(bytes) {
        harmless(&words);
    }
    drop((parse_json::<ServiceRoot>("root", bytes), parse_json::<ResourceCollection>("systems", bytes)));
}
