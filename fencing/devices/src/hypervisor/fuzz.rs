//! Fuzzes the parsers for the output of QEMU's monitor and of `virsh`.

use palisade_ladder::DeviceReading;
use serde_json::Value;

use super::codec::{QmpMessage, parse_domain, parse_qmp_message, parse_uuid, state_from_qmp};

/// Checks that no input makes the parsers panic, and that a VM reads as off only if the input contains a
/// state that means off.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn hypervisor_reply(bytes: &[u8]) {
    if let Ok(QmpMessage::Return { value, .. }) = parse_qmp_message(bytes) {
        drop(parse_uuid(&value));
        let status = value.get("status").and_then(Value::as_str);
        if state_from_qmp(&value, &Value::Null).reading() == DeviceReading::Off {
            assert!(matches!(status, Some("prelaunch" | "shutdown")));
        }
        // Treat the same value as the reply to `query-migrate`. The VM may read as off only if no migration
        // is running or has completed.
        if state_from_qmp(&serde_json::json!({ "status": "prelaunch" }), &value).reading()
            == DeviceReading::Off
        {
            assert!(matches!(status, None | Some("" | "none" | "failed" | "cancelled")));
        }
    }
    let text = String::from_utf8_lossy(bytes);
    let Some((state, info)) = text.split_once('\n') else { return };
    if let Ok(domain) = parse_domain(state, info)
        && domain.state.reading() == DeviceReading::Off
    {
        let reasons = ["destroyed", "shutdown", "crashed", "failed", "daemon"];
        assert!(reasons.iter().any(|reason| state.trim() == format!("shut off ({reason})")));
    }
}
