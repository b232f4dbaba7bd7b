//! Fuzzes the parsers for the output of the SSH client and the remote shell.

use palisade_ladder::DeviceError;

use super::codec::{login_failure, parse_output};

/// Checks that no input makes the parsers panic, that script output is accepted only with its end marker, and
/// that error messages contain no control characters.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn ssh_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(output) = parse_output(&text, "palisade-0-1") {
        assert!(text.ends_with("\npalisade-0-1.\n") && text.starts_with(&output.stdout));
    }
    let failure = login_failure(&text, "[10.0.0.1]:2222", "/etc/palisade/known_hosts");
    assert!(!failure.to_string().contains(char::is_control), "{failure}");
    // SAFE-4: a rejected host key, and nothing else, is reported as a wrong identity.
    let host_key_was_rejected = text.contains("Host key verification failed");
    assert_eq!(host_key_was_rejected, matches!(failure, DeviceError::WrongIdentity { .. }), "{failure}");
}
