//! The UUID that identifies the machine behind a host, and helpers for UUIDs.

use core::fmt;

use palisade_ladder::DeviceIdentity;

/// A machine's DMI product UUID. Never one of the placeholders that many mainboards ship with
/// ([`DeviceIdentity::is_blank`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId([u8; 16]);

impl MachineId {
    /// Parses a UUID in upper or lower case, with hyphens as in `/sys/class/dmi/id/product_uuid`, or without
    /// them as in `/etc/machine-id`. Returns `None` for an invalid UUID or a placeholder.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let groups: Vec<&str> = text.trim().split('-').collect();
        let lengths: Vec<usize> = groups.iter().map(|group| group.len()).collect();
        if lengths != [8, 4, 4, 4, 12] && lengths != [32] {
            return None;
        }
        let bytes = parse_hex(&groups.concat())?;
        if is_blank_uuid(&bytes) { None } else { Some(Self(bytes)) }
    }

    /// The sixteen bytes in the order of the text.
    #[must_use]
    pub fn bytes(self) -> [u8; 16] {
        self.0
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, byte) in self.0.iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Decodes 32 hexadecimal digits.
pub(crate) fn parse_hex(text: &str) -> Option<[u8; 16]> {
    hex::FromHex::from_hex(text).ok()
}

/// Whether the UUID is a vendor's placeholder, which identifies no machine.
pub(crate) fn is_blank_uuid(bytes: &[u8; 16]) -> bool {
    DeviceIdentity(hex_digits(*bytes)).is_blank()
}

/// Encodes a UUID as 32 lower-case hexadecimal digits.
pub(crate) fn hex_digits(bytes: [u8; 16]) -> String {
    hex::encode(bytes)
}
