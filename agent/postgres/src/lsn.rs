//! Positions in the write-ahead log (WAL).

use std::fmt;
use std::str::FromStr;

/// A position in the WAL, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl Lsn {
    /// By how many bytes this position lies after the other one, if it does.
    #[must_use]
    pub fn bytes_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The name of the file with the byte at this position, without the eight digits of its timeline.
    #[must_use]
    pub fn segment_name(self, segment_bytes: u64) -> String {
        format!("{:08X}{:08X}", self.0 >> 32, (self.0 & 0xffff_ffff) / segment_bytes.max(1))
    }
}

/// PostgreSQL writes two hexadecimal numbers of 32 bits: `16/B374D848`.
impl FromStr for Lsn {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let half = |half| u32::from_str_radix(half, 16).ok().map(u64::from);
        let position =
            text.split_once('/').and_then(|(high, low)| Some(Self(half(high)? << 32 | half(low)?)));
        position.ok_or_else(|| format!("PostgreSQL has returned {text:?} instead of a position in its WAL"))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_names_its_file_for_each_size_of_segments() {
        let position: Lsn = "16/B374D848".parse().unwrap();
        assert_eq!(position.to_string(), "16/B374D848");
        assert_eq!(position.segment_name(16 << 20), "00000016000000B3");
        assert_eq!(position.segment_name(1 << 30), "0000001600000002");
        assert!("16".parse::<Lsn>().is_err());
    }
}
