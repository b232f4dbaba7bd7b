//! What a fence agent may say: any bytes.

use palisade_ladder::DeviceReading;

use super::driver::parse_status;
use super::metadata::FenceAgentMetadata;
use crate::text::{MAX_TEXT_CHARS, sanitize};

/// Whatever an agent says of itself is read without a panic, and has only the acts that stand in it; whatever its status says, it reads
/// off only with exit status 2, the first byte, and the words of it, and no words of it act on a terminal.
///
/// # Panics
/// If one of these does not hold.
pub fn agent_reply(bytes: &[u8]) {
    let Some((exit, output)) = bytes.split_first() else { return };
    let output = String::from_utf8_lossy(output);
    match parse_status(Some(i32::from(*exit)), &output) {
        Some(DeviceReading::Off) => {
            assert!(*exit == 2 && output.to_ascii_lowercase().contains("status: off"));
        }
        Some(DeviceReading::On) => assert_eq!(*exit, 0),
        Some(DeviceReading::Unknown) | None => assert_ne!(*exit, 0),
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
        Err(words) => {
            let words = sanitize(&words);
            assert!(!words.is_empty(), "the error message is empty");
            assert!(!words.chars().any(char::is_control) && words.chars().count() <= MAX_TEXT_CHARS);
        }
    }
}
