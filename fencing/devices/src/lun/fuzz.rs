//! What a target may say of itself: any bytes.

use std::sync::LazyLock;

use palisade_config::Lun;
use palisade_ladder::DeviceReading;

use super::{example_settings, lio, tgt};

static LUN: LazyLock<Lun> = LazyLock::new(example_settings);

/// Whatever is said is read without a panic; off only with the trace of a cut and without the right, and no script but for numbers.
///
/// # Panics
/// If one of these does not hold.
pub fn lun_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(rights) = tgt::parse_access(&text, &LUN) {
        if rights.reading() == DeviceReading::Off {
            // SAFE-4
            let its = |line: &&str| line.trim().eq_ignore_ascii_case("palisade-cut:iqn.2026-01.example:b");
            assert!(text.lines().any(|line| its(&line)) && rights.blocking_obstacle(&LUN).is_none());
        }
        for line in rights.block_script(&LUN).lines().chain(rights.unblock_script(&LUN).lines()) {
            assert!(line.starts_with("tgtadm --lld iscsi --op ") || line.starts_with("echo '"), "{line}");
        }
    }
    if let Ok(rights) = lio::parse_access(&text, &LUN)
        && rights.reading() == DeviceReading::Off
    {
        let has = |line: &str| text.lines().any(|other| other == line);
        assert!(has("kept") && has("group 0 0") && !has("acl") && rights.blocking_obstacle(&LUN).is_none());
    }
}
