//! Fuzzes the parsers for the output of a fence agent.

use palisade_ladder::DeviceReading;

use super::driver::parse_status;
use super::metadata::FenceAgentMetadata;
use crate::text::{MAX_TEXT_CHARS, sanitize};

/// Treats the first byte as a fence agent's exit code and the rest as its output, and checks that:
/// - the host is reported as off only with exit code 2 and `Status: OFF` in the output,
/// - the parsed metadata has only actions that appear in the output, and
/// - an error message is short and free of control characters.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn agent_reply(bytes: &[u8]) {
    let Some((exit_code, output)) = bytes.split_first() else { return };
    let output = String::from_utf8_lossy(output);
    match parse_status(Some(i32::from(*exit_code)), &output) {
        Some(DeviceReading::Off) => {
            assert!(*exit_code == 2 && output.to_ascii_lowercase().contains("status: off"));
        }
        Some(DeviceReading::On) => assert_eq!(*exit_code, 0),
        Some(DeviceReading::Unknown) | None => assert_ne!(*exit_code, 0),
    }
    assert_eq!(
        parse_status(None, &output),
        None,
        "a power state was read from a fence agent that a signal killed"
    );
    match FenceAgentMetadata::parse(&output) {
        Ok(metadata) if metadata.missing_action().is_none() => {
            assert!(["off", "on", "status"].iter().all(|action| output.contains(action)));
        }
        Ok(_) => {}
        Err(message) => {
            let message = sanitize(&message);
            assert!(!message.is_empty(), "the error message is empty");
            assert!(!message.chars().any(char::is_control) && message.chars().count() <= MAX_TEXT_CHARS);
        }
    }
}
