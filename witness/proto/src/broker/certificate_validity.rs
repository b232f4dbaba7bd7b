//! Explains a TLS error about a certificate that has expired or is not valid yet.
//!
//! rustls reports two Unix timestamps. This module prints them as dates, and points out that the local clock
//! may be wrong.

use core::fmt;

const SECONDS_PER_DAY: u64 = 86_400;
/// No certificate can have a later year (RFC 5280, "Validity").
const MAX_YEAR: u64 = 9999;

/// A certificate that is expired or not valid yet, according to this host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidityError {
    /// This host's time, in seconds since 1970.
    clock_s: u64,
    /// The start of the validity period if the certificate is not valid yet, and otherwise its end.
    limit_s: u64,
    is_not_yet_valid: bool,
}

impl CertificateValidityError {
    /// Parses the text of a rustls error. Returns `None` if the error is about something else.
    #[must_use]
    pub fn parse(error: &str) -> Option<Self> {
        let (_, details) = error.split_once("verification time ")?;
        let not_before = details.split_once("not valid before ");
        let (_, limit) = not_before.or_else(|| details.split_once("certificate is not valid after "))?;
        Some(Self {
            clock_s: leading_number(details)?,
            limit_s: leading_number(limit)?,
            is_not_yet_valid: not_before.is_some(),
        })
    }
}

fn leading_number(text: &str) -> Option<u64> {
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

impl fmt::Display for CertificateValidityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clock = UtcDateTime(self.clock_s);
        let limit = UtcDateTime(self.limit_s);
        write!(f, "this host's clock says {clock}, but the peer's certificate ")?;
        if self.is_not_yet_valid {
            write!(f, "is valid only from {limit}. Set the clock, and check chrony or systemd-timesyncd")
        } else {
            write!(f, "expired on {limit}. Renew the certificate, or set the clock if it is wrong")
        }
    }
}

/// Displays seconds since 1970 as a date and time in UTC.
struct UtcDateTime(u64);

impl fmt::Display for UtcDateTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut days = self.0 / SECONDS_PER_DAY;
        let minutes = self.0 % SECONDS_PER_DAY / 60;
        let mut year = 1970;
        while year < MAX_YEAR && days >= 365 + leap_days(year) {
            days -= 365 + leap_days(year);
            year += 1;
        }
        // Any days that remain after November are in December.
        let mut month = 1;
        for month_length in [31, 28 + leap_days(year), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
            if days < month_length {
                break;
            }
            days -= month_length;
            month += 1;
        }
        write!(f, "{year}-{month:02}-{:02} {:02}:{:02} UTC", days + 1, minutes / 60, minutes % 60)
    }
}

fn leap_days(year: u64) -> u64 {
    let is_leap_year = (year.is_multiple_of(4) && !year.is_multiple_of(100)) || year.is_multiple_of(400);
    u64::from(is_leap_year)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_utc_dates() {
        for (seconds, date) in [
            (0, "1970-01-01 00:00 UTC"),
            (946_685_400, "2000-01-01 00:10 UTC"),
            (951_782_400, "2000-02-29 00:00 UTC"),
            (1_767_225_599, "2025-12-31 23:59 UTC"),
            (4_107_542_400, "2100-03-01 00:00 UTC"),
        ] {
            assert_eq!(UtcDateTime(seconds).to_string(), date);
        }
        assert!(UtcDateTime(u64::MAX).to_string().starts_with("9999-12-"));
    }

    #[test]
    fn unrelated_errors_are_not_parsed() {
        for error in ["", "certificate expired", "verification time x", "verification time 5 (UNIX), but 7"] {
            assert_eq!(CertificateValidityError::parse(error), None, "{error}");
        }
    }
}
