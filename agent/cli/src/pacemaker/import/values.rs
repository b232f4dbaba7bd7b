//! Parses durations, lists, booleans, scores and name patterns in the way that Pacemaker does.

use palisade_agent::workload::ocf;
use regex_lite::Regex;

/// Pacemaker's `INFINITY`, which makes a constraint mandatory. Its negative means "never".
pub(super) const SCORE_INFINITY: i64 = 1_000_000;

/// Parses a duration such as `20s`, or an ISO 8601 duration such as `PT1H5M`.
pub(super) fn parse_duration_ms(text: &str) -> Option<u64> {
    let Some(duration) = text.trim().strip_prefix('P') else { return ocf::parse_duration_ms(text) };
    let mut ms = 0u64;
    let mut number = 0u64;
    let mut is_in_time_part = false;
    for character in duration.chars() {
        let unit = match character {
            '0'..='9' => {
                number = number.checked_mul(10)?.checked_add(u64::from(character.to_digit(10)?))?;
                continue;
            }
            'T' => {
                is_in_time_part = true;
                continue;
            }
            'W' => 7 * 24 * 3_600_000,
            'D' => 24 * 3_600_000,
            'H' => 3_600_000,
            'M' if is_in_time_part => 60_000,
            'S' => 1000,
            _ => return None,
        };
        ms = ms.checked_add(number.checked_mul(unit)?)?;
        number = 0;
    }
    Some(ms)
}

/// Splits a list at commas, semicolons and whitespace.
pub(super) fn parse_list(text: &str) -> Vec<String> {
    let names = text.split([',', ';', ' ', '\t', '\n']).filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}

/// Whether Pacemaker reads the value as true.
pub(super) fn is_true(value: Option<&str>) -> bool {
    value.is_some_and(|value| {
        ["true", "on", "yes", "y", "1"].iter().any(|word| value.eq_ignore_ascii_case(word))
    })
}

/// Whether there is a value, and Pacemaker reads it as false.
pub(super) fn is_false(value: Option<&str>) -> bool {
    value.is_some() && !is_true(value)
}

/// Parses a score. A missing or invalid one counts as zero.
pub(super) fn parse_score(text: Option<&str>) -> i64 {
    match text.unwrap_or_default().trim() {
        "INFINITY" | "+INFINITY" | "infinity" | "+infinity" => SCORE_INFINITY,
        "-INFINITY" | "-infinity" => -SCORE_INFINITY,
        number => number.parse().unwrap_or(0).clamp(-SCORE_INFINITY, SCORE_INFINITY),
    }
}

/// A regular expression for names. A leading `!` inverts it.
#[derive(Debug)]
pub(super) struct NamePattern {
    regex: Regex,
    is_inverted: bool,
}

impl NamePattern {
    pub(super) fn new(text: &str) -> Option<Self> {
        let regex = Regex::new(text.strip_prefix('!').unwrap_or(text)).ok()?;
        Some(Self { regex, is_inverted: text.starts_with('!') })
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.regex.is_match(name) != self.is_inverted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_scores_are_parsed_as_in_pacemaker() {
        for (text, ms) in [
            ("20", Some(20_000)),
            ("20s", Some(20_000)),
            ("1.5 min", Some(60_000)),
            ("500ms", Some(500)),
            ("2h", Some(7_200_000)),
            ("PT1H5M", Some(3_900_000)),
            ("P30S", Some(30_000)),
            ("P2M", None),
            ("", None),
            ("99999999999999999999", None),
        ] {
            assert_eq!(parse_duration_ms(text), ms, "{text}");
        }
        let scores =
            ["INFINITY", "-INFINITY", "50", "-9999999", "red", ""].map(|text| parse_score(Some(text)));
        assert_eq!(scores, [SCORE_INFINITY, -SCORE_INFINITY, 50, -SCORE_INFINITY, 0, 0]);
    }
}
