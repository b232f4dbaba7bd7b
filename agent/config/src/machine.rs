//! The identity of a machine.

use core::fmt;

use palisade_ladder::DeviceIdentity;

/// A machine's DMI product UUID; never one that many boards ship with ([`DeviceIdentity::is_blank`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId([u8; 16]);

impl MachineId {
    /// Reads `4c4c4544-0051-3510-8052-b4c04f4d3132`, upper or lower case, as `/sys/class/dmi/id/product_uuid` prints it, or without
    /// hyphens, as `/etc/machine-id` has it. `None` if it is not a UUID or a blank one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let groups: Vec<&str> = text.trim().split('-').collect();
        let lengths: Vec<usize> = groups.iter().map(|group| group.len()).collect();
        if lengths != [8, 4, 4, 4, 12] && lengths != [32] {
            return None;
        }
        let bytes = parse_hex(&groups.concat())?;
        (!is_blank_uuid(&bytes)).then_some(Self(bytes))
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

/// Thirty-two hexadecimal digits as sixteen bytes.
pub(crate) fn parse_hex(text: &str) -> Option<[u8; 16]> {
    hex::FromHex::from_hex(text).ok()
}

/// A name that names nobody.
pub(crate) fn is_blank_uuid(bytes: &[u8; 16]) -> bool {
    DeviceIdentity(hex_digits(*bytes)).is_blank()
}

/// Sixteen bytes as thirty-two lower-case hexadecimal digits.
pub(crate) fn hex_digits(bytes: [u8; 16]) -> String {
    hex::encode(bytes)
}
