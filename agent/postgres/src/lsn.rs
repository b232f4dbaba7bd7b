//! Positions in the write-ahead log (WAL).

use std::fmt;
use std::str::FromStr;

/// A position in the WAL, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The number of bytes from `earlier` to this position, or 0 if `earlier` is ahead.
    #[must_use]
    pub fn bytes_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The name of the WAL segment that contains this position, without the eight digits of the timeline.
    #[must_use]
    pub fn segment_name(self, segment_bytes: u64) -> String {
        format!("{:08X}{:08X}", self.0 >> 32, (self.0 & 0xffff_ffff) / segment_bytes.max(1))
    }
}

/// PostgreSQL writes two hexadecimal numbers of 32 bits: `16/B374D848`.
impl FromStr for Lsn {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse_half = |digits| u32::from_str_radix(digits, 16).ok().map(u64::from);
        let position = text
            .split_once('/')
            .and_then(|(high, low)| Some(Self(parse_half(high)? << 32 | parse_half(low)?)));
        position.ok_or_else(|| format!("PostgreSQL returned {text:?} instead of a WAL position"))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_name_depends_on_the_segment_size() {
        let position: Lsn = "16/B374D848".parse().unwrap();
        assert_eq!(position.to_string(), "16/B374D848");
        assert_eq!(position.segment_name(16 << 20), "00000016000000B3");
        assert_eq!(position.segment_name(1 << 30), "0000001600000002");
        assert!("16".parse::<Lsn>().is_err());
    }
}
