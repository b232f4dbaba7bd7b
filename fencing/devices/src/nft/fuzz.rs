//! Fuzzes the parser for the JSON output of `nft`.

use palisade_ladder::DeviceReading;

use super::table::{mentions_every_hook, parse_table};

const NO_FLOWTABLES: &str = r#"{"nftables": [{"metainfo": {}}]}"#;

/// Checks that no input makes the parser panic, and that a host reads as off only if the input contains its
/// address and all drop rules (SAFE-4).
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn nft_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Ok(ipv4) = "10.0.0.2".parse() else { return };
    let Ok(ipv6) = "fd00::2".parse() else { return };
    if let Ok(table) = parse_table(&text, NO_FLOWTABLES, &[]) {
        if table.reading(&[ipv4]) == DeviceReading::Off {
            assert!(text.contains("10.0.0.2") && mentions_every_hook(&text));
        }
        if table.reading(&[ipv4, ipv6]) == DeviceReading::Off {
            assert!(
                table.reading(&[ipv4]) == DeviceReading::Off && table.reading(&[ipv6]) == DeviceReading::Off
            );
        }
    }
    // Without the table, the host reads as on, whatever the list of flowtables contains.
    if let Ok(table) = parse_table("", &text, &[]) {
        assert_eq!(table.reading(&[ipv4]), DeviceReading::On);
    }
}
