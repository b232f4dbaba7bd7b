//! What nft may print: any bytes.

use palisade_ladder::DeviceReading;

use super::table::{mentions_every_hook, parse_table};

const NO_FLOWTABLES: &str = r#"{"nftables": [{"metainfo": {}}]}"#;

/// Whatever nft prints is read without a panic, and reads off only with the address and every drop in it (SAFE-4).
///
/// # Panics
/// If one of these does not hold.
pub fn nft_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (four, six) = ("10.0.0.2".parse(), "fd00::2".parse());
    let (Ok(four), Ok(six)) = (four, six) else { return };
    if let Ok(table) = parse_table(&text, NO_FLOWTABLES, &[]) {
        if table.reading(&[four]) == DeviceReading::Off {
            assert!(text.contains("10.0.0.2") && mentions_every_hook(&text));
        }
        if table.reading(&[four, six]) == DeviceReading::Off {
            assert!(
                table.reading(&[four]) == DeviceReading::Off && table.reading(&[six]) == DeviceReading::Off
            );
        }
    }
    // Whatever it says of flowtables, it is not taken for a table that cuts.
    if let Ok(table) = parse_table("", &text, &[]) {
        assert_eq!(table.reading(&[four]), DeviceReading::On);
    }
}
