//! What a logical unit or a namespace may answer: any bytes.

use super::codec::{
    ScsiReply, classify_reply, parse_capabilities, parse_keys, parse_lun_names, parse_reservation,
};
use super::nvme;
use super::reservation::Reservation;

/// Whatever comes back is read without a panic, and whole or not at all.
///
/// # Panics
/// If one of these does not hold.
pub fn scsi_reply(bytes: &[u8]) {
    let Some((status, data)) = bytes.split_first() else { return };
    drop(classify_reply(&ScsiReply { status: *status, sense: data.to_vec(), data: Vec::new() }));
    if let Ok(keys) = parse_keys(data) {
        assert!(data.len() >= 8 + 8 * keys.len());
    }
    if let Ok(Reservation::Ours { .. }) = parse_reservation(data) {
        assert!(data.get(21) == Some(&5));
    }
    let _ = parse_capabilities(data);
    if let Ok(names) = parse_lun_names(data) {
        assert!(names.iter().all(|name| name.starts_with("naa.") || name.starts_with("eui.")));
    }
}

/// As above, of NVMe: a status of two bytes, then what came.
///
/// # Panics
/// If one of these does not hold.
pub fn nvme_reply(bytes: &[u8]) {
    let Some((status, data)) = bytes.split_first_chunk::<2>() else { return };
    drop(nvme::classify_status(u16::from_le_bytes(*status)));
    if let Ok(look) = nvme::parse_report(data) {
        let count = look.registrants.len();
        // SAFE-4: as many as were announced, each of them a host.
        assert!(data.get(5..7) == Some(&u16::try_from(count).unwrap_or_default().to_le_bytes()));
        assert!(data.len() >= 64 + 64 * count);
        assert!(look.registrants.iter().all(|one| one.host.is_some_and(|host| !host.is_unset())));
        if let Reservation::Ours { holder } = look.reservation {
            assert!(data.get(4) == Some(&3) && look.has_key(holder));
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
