//! Fuzzes the parsers for the output of HAProxy's runtime API.

use palisade_ladder::DeviceReading;

use super::codec::{parse_server, parse_session_count, server_reading};

/// Checks that no input makes the parsers panic, and that a server reads as off only if the input shows it in
/// maintenance and without sessions.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn haproxy_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (state, stat) = text.split_once("\n\n").unwrap_or((&text, ""));
    if let Ok(sessions) = parse_session_count(stat, "web", "b") {
        // The count is the sum of two columns, so it need not appear in the input. However, a sum of 0
        // requires that both columns contain 0.
        assert!(
            sessions != 0 || stat.contains('0'),
            "the number of sessions is 0, but the answer of HAProxy contains no 0"
        );
    }
    let Ok(server) = parse_server(state, "web", "b") else { return };
    assert!(
        state.lines().next() == Some("1")
            && state.contains("srv_admin_state")
            && state.contains(&server.address)
    );
    let Ok(sessions) = parse_session_count(stat, "web", "b") else { return };
    if server_reading(server.admin_state, sessions) == DeviceReading::Off {
        assert!(server.admin_state & 1 == 1 && sessions == 0);
    }
}
