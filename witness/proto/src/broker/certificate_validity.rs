//! A certificate that a clock does not accept. rustls prints two numbers of seconds, and does not say that the clock may be wrong.

use core::fmt;

const SECONDS_A_DAY: u64 = 86_400;

/// Why a certificate is not valid at the time of this host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidityError {
    clock_s: u64,
    /// The beginning of the certificate's time, or its end.
    limit_s: u64,
    is_early: bool,
}

impl CertificateValidityError {
    /// From the words of rustls; `None`: the error has another cause.
    #[must_use]
    pub fn parse(error: &str) -> Option<Self> {
        let (_, told) = error.split_once("verification time ")?;
        let number = |text: &str| text.split(|char: char| !char.is_ascii_digit()).next()?.parse().ok();
        let early = told.split_once("not valid before ");
        let (_, limit) = early.or_else(|| told.split_once("certificate is not valid after "))?;
        Some(Self { clock_s: number(told)?, limit_s: number(limit)?, is_early: early.is_some() })
    }
}

impl fmt::Display for CertificateValidityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (clock, limit) = (Moment(self.clock_s), Moment(self.limit_s));
        write!(f, "this host's clock says {clock}, but the certificate of the other side ")?;
        if self.is_early {
            write!(f, "is valid only from {limit}. Set the clock, and check chrony or systemd-timesyncd")
        } else {
            write!(f, "has expired on {limit}. Renew the certificate, or set the clock if it is wrong")
        }
    }
}

/// Seconds since 1970, as a date and time of day.
struct Moment(u64);

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut days, minutes) = (self.0 / SECONDS_A_DAY, self.0 % SECONDS_A_DAY / 60);
        let is_leap =
            |year: u64| (year.is_multiple_of(4) && !year.is_multiple_of(100)) || year.is_multiple_of(400);
        // No certificate can name a later year (RFC 5280, "Validity").
        let (mut year, mut month) = (1970, 1);
        while year < 9999 && days >= 365 + u64::from(is_leap(year)) {
            days -= 365 + u64::from(is_leap(year));
            year += 1;
        }
        for length in [31, 28 + u64::from(is_leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
            if days < length {
                break;
            }
            days -= length;
            month += 1;
        }
        write!(f, "{year}-{month:02}-{:02} {:02}:{:02} UTC", days + 1, minutes / 60, minutes % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_read_as_dates() {
        for (seconds, date) in [
            (0, "1970-01-01 00:00 UTC"),
            (946_685_400, "2000-01-01 00:10 UTC"),
            (951_782_400, "2000-02-29 00:00 UTC"),
            (1_767_225_599, "2025-12-31 23:59 UTC"),
            (4_107_542_400, "2100-03-01 00:00 UTC"),
        ] {
            assert_eq!(Moment(seconds).to_string(), date);
        }
        assert!(Moment(u64::MAX).to_string().starts_with("9999-12-"));
    }

    #[test]
    fn other_errors_have_other_causes() {
        for error in ["", "certificate expired", "verification time x", "verification time 5 (UNIX), but 7"] {
            assert_eq!(CertificateValidityError::parse(error), None, "{error}");
        }
    }
}
