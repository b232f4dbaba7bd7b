//! Compares a command's output with the example on a how-to page, ignoring numbers, which differ from run to
//! run.

/// Units that are ignored after a number, because the same value may be `900 ms` in one run and `1 s` in the
/// next.
const UNITS: [&str; 9] = ["ms", "s", "min", "h", "B", "bytes", "KiB", "MiB", "GiB"];
/// Replaces each sequence of numbers and their units.
const NUMBER_PLACEHOLDER: &str = "0";

/// Returns the text that a terminal would display: escape sequences and text overwritten after a carriage
/// return are removed.
pub(super) fn render_screen(received: &str) -> String {
    let mut pieces = received.split("\x1b[");
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    plain
        .extend(pieces.filter_map(|piece| {
            Some(piece.split_once(|character: char| character.is_ascii_alphabetic())?.1)
        }));
    let lines = plain.trim_end().lines().filter_map(|line| line.trim_end().rsplit('\r').next());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Whether `screen` has the same words as `expected`, ignoring numbers. A line `...` in `expected` matches
/// any number of words.
pub(super) fn matches_page(screen: &str, expected: &str) -> bool {
    let lines: Vec<&str> = expected.lines().collect();
    let fragments: Vec<String> =
        lines.split(|line| *line == "...").map(|fragment| normalize_words(&fragment.join("\n"))).collect();
    let screen = normalize_words(screen);
    let [first, between @ .., last] = fragments.as_slice() else { return fragments == [screen] };
    let rest = screen.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    rest.and_then(|rest| between.iter().try_fold(rest, |rest, fragment| Some(rest.split_once(fragment)?.1)))
        .is_some()
}

/// Replaces numbers with a placeholder and surrounds each word with spaces, so that a substring search
/// matches only whole words.
fn normalize_words(text: &str) -> String {
    let mut words = Vec::new();
    for line in text.lines() {
        let mut follows_number = false;
        for word in line.split_whitespace() {
            let is_unit = follows_number
                && UNITS.contains(&word.trim_end_matches(|character: char| character.is_ascii_punctuation()));
            let is_number = is_unit || word.contains(|character: char| character.is_ascii_digit());
            if !(is_number && follows_number) {
                words.extend([" ", if is_number { NUMBER_PLACEHOLDER } else { word }, " "]);
            }
            follows_number = is_number;
        }
    }
    words.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_elided_lines_may_differ() {
        let screen = render_screen("copying\r\x1b[Kweb runs on a\r\nafter 1 min 2 s\r\nweb answers\r\n");
        for (expected, should_match) in [
            ("web runs on a\nafter 80 ms\nweb answers\n", true),
            ("...\nafter 3 s\n...\n", true),
            ("web runs on a\n...\nweb answers\n", true),
            ("web runs on b\n...\n", false),
            ("web runs on a\n", false),
            ("...\nweb answers\n...\nafter 3 s\n...\n", false),
            ("...\nweb answer\n...\n", false),
            ("", false),
        ] {
            assert_eq!(matches_page(&screen, expected), should_match, "{expected}");
        }
    }
}
