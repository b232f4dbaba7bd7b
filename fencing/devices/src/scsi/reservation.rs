//! Types for persistent reservations that are common to SCSI and NVMe.
//!
//! A disk keeps a list of *registrants*, each with a key. A registrant is one path from a host to the disk in
//! SCSI, and a whole host in NVMe. While the disk has a reservation of the type Write Exclusive - Registrants
//! Only, it rejects writes from anyone who is not on that list.

use core::fmt;

use palisade_ladder::{DeviceError, DeviceReading};

use super::key::ReservationKey;
use crate::text::sanitize;

/// A command that changes the registrations or the reservation of a disk. `key` is the sender's own key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReservationCommand {
    /// Registers the sender with `key`. If `old_key` is set, the command succeeds only if the sender is
    /// currently registered with that key. With `persist`, the registration survives a power loss.
    Register { key: ReservationKey, old_key: Option<ReservationKey>, persist: bool },
    /// Creates a reservation of the type Write Exclusive - Registrants Only.
    Reserve { key: ReservationKey },
    /// Removes all registrants with the key `victim`, and aborts their outstanding commands.
    PreemptAndAbort { key: ReservationKey, victim: ReservationKey },
}

/// The meaning of the status that a disk has returned for a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CommandVerdict {
    /// The command succeeded.
    Done,
    /// The disk was busy or reported an unrelated event (a unit attention), so the command should be sent
    /// again.
    Retry,
    /// The disk reported a reservation conflict: a key does not match, or the disk is already reserved.
    Conflict,
    /// The disk rejected the command for the given reason.
    Refused(String),
    /// The path failed for the given reason. The command may still have been executed.
    PathLost(String),
}

/// An entry in a disk's list of registrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Registrant {
    pub(super) key: ReservationKey,
    /// The registered NVMe host. `None` for SCSI, whose READ KEYS command returns only the keys.
    pub(super) host: Option<HostIdentifier>,
}

/// The registrants and the reservation of a disk, as read through one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Registrations {
    /// One entry for each registered path (SCSI), or for each controller of a registered host (NVMe).
    pub(super) registrants: Vec<Registrant>,
    pub(super) reservation: Reservation,
}

impl Registrations {
    pub(super) fn keys(&self) -> impl Iterator<Item = ReservationKey> + '_ {
        self.registrants.iter().map(|registrant| registrant.key)
    }

    pub(super) fn has_key(&self, key: ReservationKey) -> bool {
        self.keys().any(|registered| registered == key)
    }

    pub(super) fn count_key(&self, key: ReservationKey) -> usize {
        self.keys().filter(|registered| *registered == key).count()
    }
}

/// The current reservation of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reservation {
    /// The disk is not reserved, so every connected host can write.
    None,
    /// Only registrants can write. This is the type of reservation that fencing relies on.
    RegistrantsOnly { holder: ReservationKey },
    /// The disk has a reservation of another type. `kind` is the type code (SPC-4 table 52, NVMe section
    /// 8.19).
    Other { kind: u8 },
}

/// The reservation features that a disk supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReservationCapabilities {
    pub(super) survives_power_loss: bool,
    /// `None` if the disk does not report which types of reservation it supports.
    pub(super) supports_registrants_only: Option<bool>,
}

/// The 128-bit identifier of an NVMe host, which Linux takes from `/etc/nvme/hostid`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostIdentifier(pub(super) [u8; 16]);

impl HostIdentifier {
    /// Returns whether the host has not set an identifier, in which case it cannot use reservations.
    pub(super) fn is_unset(self) -> bool {
        self.0 == [0; 16]
    }
}

impl fmt::Display for HostIdentifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_uuid(&self.0))
    }
}

impl fmt::Debug for HostIdentifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats a UUID as groups of 8, 4, 4, 4 and 12 hexadecimal digits.
pub(super) fn format_uuid(bytes: &[u8; 16]) -> String {
    let mut text = hex::encode(bytes);
    for index in [20, 16, 12, 8] {
        text.insert(index, '-');
    }
    text
}

pub(super) fn malformed_reply_error(detail: String) -> DeviceError {
    DeviceError::MalformedResponse { detail: sanitize(&detail) }
}

/// Combines the readings of two paths or disks. The result is off only if both are off, because a host can
/// write as long as it has one usable path.
pub(super) fn combine_readings(first: DeviceReading, second: DeviceReading) -> DeviceReading {
    match (first, second) {
        (DeviceReading::On, _) | (_, DeviceReading::On) => DeviceReading::On,
        (DeviceReading::Unknown, _) | (_, DeviceReading::Unknown) => DeviceReading::Unknown,
        (DeviceReading::Off, DeviceReading::Off) => DeviceReading::Off,
    }
}
