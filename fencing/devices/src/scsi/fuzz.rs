//! Fuzzes the parsers for the replies of SCSI and NVMe disks.

use super::codec::{
    ScsiReply, classify_reply, parse_capabilities, parse_keys, parse_lun_names, parse_reservation,
};
use super::nvme;
use super::reservation::Reservation;

/// Checks that no input makes the SCSI parsers panic, and that a parser returns only what the input contains.
/// The first byte is the status, and the rest serves as both the sense data and the reply data.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn scsi_reply(bytes: &[u8]) {
    let Some((status, data)) = bytes.split_first() else { return };
    drop(classify_reply(&ScsiReply { status: *status, sense: data.to_vec(), data: Vec::new() }));
    if let Ok(keys) = parse_keys(data) {
        assert!(data.len() >= 8 + 8 * keys.len());
    }
    if let Ok(Reservation::RegistrantsOnly { .. }) = parse_reservation(data) {
        // Byte 21 is the reservation type, and 5 is Write Exclusive - Registrants Only.
        assert!(data.get(21) == Some(&5));
    }
    let _ = parse_capabilities(data);
    if let Ok(names) = parse_lun_names(data) {
        assert!(names.iter().all(|name| name.starts_with("naa.") || name.starts_with("eui.")));
    }
}

/// Checks that no input makes the NVMe parsers panic, and that a truncated report is rejected. The first two
/// bytes are the status, and the rest is the reply data.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn nvme_reply(bytes: &[u8]) {
    let Some((status, data)) = bytes.split_first_chunk::<2>() else { return };
    drop(nvme::classify_status(u16::from_le_bytes(*status)));
    if let Ok(report) = nvme::parse_report(data) {
        let count = report.registrants.len();
        // SAFE-4: a missing entry could hide the fenced host's key, so the report must contain as many
        // entries as its header announces, each with a Host Identifier.
        assert!(data.get(5..7) == Some(&u16::try_from(count).unwrap_or_default().to_le_bytes()));
        assert!(data.len() >= 64 + 64 * count);
        assert!(report.registrants.iter().all(|entry| entry.host.is_some_and(|host| !host.is_unset())));
        if let Reservation::RegistrantsOnly { holder } = report.reservation {
            // Byte 4 is the reservation type, and 3 is Write Exclusive - Registrants Only.
            assert!(data.get(4) == Some(&3) && report.has_key(holder));
        }
    }
    let _ = nvme::supports_reservations(data);
    let _ = nvme::parse_capabilities(data);
    let _ = nvme::parse_host_identifier(data);
    for names in [nvme::parse_namespace_names(data), nvme::parse_descriptor_names(data)].into_iter().flatten()
    {
        assert!(names.iter().all(|name| name.starts_with("eui.") || name.starts_with("uuid.")));
    }
}
