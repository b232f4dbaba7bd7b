//! Formats durations, which are given in milliseconds. Nothing here reads a clock.
//!
//! The formats differ in precision. [`format_duration`] is the usual choice for a message.

/// Formats a duration in its largest useful unit: `340 ms`, `12.3 s`, `5 min`, `3 h`, `4 days`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => seconds_with_tenths(ms),
        60_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

/// Like [`format_duration`], but without fractions of a second, so that a page that refreshes does not
/// flicker.
#[must_use]
pub fn format_whole_duration(ms: u64) -> String {
    if ms < 60_000 { format!("{} s", ms / 1000) } else { format_duration(ms) }
}

/// Formats the time between two events more precisely than [`format_duration`]: `1.42 s`, `5 min 3 s`,
/// `3 h 20 min`. A negative time counts as zero.
#[must_use]
pub fn format_precise_duration(ms: i64) -> String {
    let ms = ms.max(0);
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => format!("{}.{:02} s", ms / 1000, ms % 1000 / 10),
        60_000..7_200_000 => format!("{} min {} s", ms / 60_000, ms / 1000 % 60),
        _ => format!("{} h {} min", ms / 3_600_000, ms / 60_000 % 60),
    }
}

/// Formats a measured time in seconds, with two decimals unless it is whole: `1.42 s`, `90 s`.
#[must_use]
pub fn format_seconds(ms: u64) -> String {
    if ms.is_multiple_of(1000) {
        format!("{} s", ms / 1000)
    } else {
        format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
    }
}

/// Formats a duration in seconds with one decimal: `12.3 s`, `90.0 s`.
#[must_use]
pub fn seconds_with_tenths(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

/// Formats a duration as a number of seconds without a unit, for metrics and tables: `1.420`, `-0.005`.
#[must_use]
pub fn decimal_seconds(ms: impl Into<i128>) -> String {
    let ms: i128 = ms.into();
    let sign = if ms < 0 { "-" } else { "" };
    let magnitude = ms.unsigned_abs();
    format!("{sign}{}.{:03}", magnitude / 1000, magnitude % 1000)
}
