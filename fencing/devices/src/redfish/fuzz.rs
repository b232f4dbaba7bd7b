//! Fuzzes the parsers for the responses of a Redfish service.

use palisade_ladder::DeviceReading;

use super::resource::{
    ComputerSystem, ResourceCollection, ServiceRoot, error_message, is_safe_local_path, parse_json,
};
use crate::text::MAX_TEXT_CHARS;

/// Checks that no input makes the parsers panic, that a system reads as off or on only if its `PowerState`
/// says so, that a reset action is a path on the same service, and that text from the service is sanitised.
///
/// # Panics
/// Panics if one of these properties is violated.
#[allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null if the key is missing")]
pub fn redfish_reply(bytes: &[u8]) {
    let assert_sanitized = |text: &str| {
        assert!(!text.chars().any(char::is_control) && text.chars().count() <= MAX_TEXT_CHARS);
    };
    if let Ok(system) = ComputerSystem::parse(bytes) {
        let value: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
        assert_eq!(system.power == DeviceReading::Off, value["PowerState"] == "Off");
        assert_eq!(system.power == DeviceReading::On, value["PowerState"] == "On");
        assert_sanitized(&system.uuid.0);
        assert!(system.reset_action.is_none_or(|reset| is_safe_local_path(&reset.target)));
    }
    if let Some(text) = error_message(bytes) {
        assert_sanitized(&text);
    }
    drop(parse_json::<ServiceRoot>("root", bytes));
    drop(parse_json::<ResourceCollection>("systems", bytes));
}
