//! Fuzzes the parsers for the state of tgt and LIO targets.

use std::sync::LazyLock;

use palisade_config::Lun;
use palisade_ladder::DeviceReading;

use super::{example_settings, lio, tgt};

static LUN: LazyLock<Lun> = LazyLock::new(example_settings);

/// Checks that no input makes the parsers panic, that an initiator reads as off only if the input shows that
/// it was blocked, and that the input cannot inject lines into the scripts for tgt.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn lun_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(access) = tgt::parse_access(&text, &LUN) {
        if access.reading() == DeviceReading::Off {
            // SAFE-4: blocking an initiator leaves a marker entry in the target's access list. Without that
            // entry, the initiator's name may simply be misspelled.
            let is_block_marker =
                |line: &&str| line.trim().eq_ignore_ascii_case("palisade-cut:iqn.2026-01.example:b");
            assert!(
                text.lines().any(|line| is_block_marker(&line)) && access.blocking_obstacle(&LUN).is_none()
            );
        }
        for line in access.block_script(&LUN).lines().chain(access.unblock_script(&LUN).lines()) {
            assert!(line.starts_with("tgtadm --lld iscsi --op ") || line.starts_with("echo '"), "{line}");
        }
    }
    if let Ok(access) = lio::parse_access(&text, &LUN)
        && access.reading() == DeviceReading::Off
    {
        let has_line = |line: &str| text.lines().any(|other| other == line);
        assert!(
            has_line("kept")
                && has_line("group 0 0")
                && !has_line("acl")
                && access.blocking_obstacle(&LUN).is_none()
        );
    }
}
