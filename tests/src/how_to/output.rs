//! Compares the output of a command with the one that a page shows.

/// After a number, these differ between two runs as well.
const UNITS: [&str; 9] = ["ms", "s", "min", "h", "B", "bytes", "KiB", "MiB", "GiB"];
/// Stands for numbers in a row, with their units.
const NUMBER: &str = "0";

/// What a terminal shows after it has received this.
pub(super) fn render_screen(received: &str) -> String {
    let mut pieces = received.split("\x1b[");
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    plain.extend(
        pieces.filter_map(|piece| Some(piece.split_once(|letter: char| letter.is_ascii_alphabetic())?.1)),
    );
    let lines = plain.trim_end().lines().filter_map(|line| line.trim_end().rsplit('\r').next());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Whether both have the same words, apart from numbers. A line `...` of the page stands for any words.
pub(super) fn matches_page(screen: &str, shown: &str) -> bool {
    let lines: Vec<&str> = shown.lines().collect();
    let runs: Vec<String> = lines.split(|line| *line == "...").map(|run| words(&run.join("\n"))).collect();
    let screen = words(screen);
    let [first, between @ .., last] = runs.as_slice() else { return runs == [screen] };
    let rest = screen.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    rest.and_then(|rest| between.iter().try_fold(rest, |rest, run| Some(rest.split_once(run)?.1))).is_some()
}

/// Each word between two spaces of its own.
fn words(text: &str) -> String {
    let mut words = Vec::new();
    for line in text.lines() {
        let mut follows_number = false;
        for word in line.split_whitespace() {
            let is_unit = follows_number
                && UNITS.contains(&word.trim_end_matches(|sign: char| sign.is_ascii_punctuation()));
            let is_number = is_unit || word.contains(|letter: char| letter.is_ascii_digit());
            if !(is_number && follows_number) {
                words.extend([" ", if is_number { NUMBER } else { word }, " "]);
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
    fn only_numbers_and_left_out_lines_may_differ() {
        let screen = render_screen("copying\r\x1b[Kweb runs on a\r\nafter 1 min 2 s\r\nweb answers\r\n");
        for (shown, is_alike) in [
            ("web runs on a\nafter 80 ms\nweb answers\n", true),
            ("...\nafter 3 s\n...\n", true),
            ("web runs on a\n...\nweb answers\n", true),
            ("web runs on b\n...\n", false),
            ("web runs on a\n", false),
            ("...\nweb answers\n...\nafter 3 s\n...\n", false),
            ("...\nweb answer\n...\n", false),
            ("", false),
        ] {
            assert_eq!(matches_page(&screen, shown), is_alike, "{shown}");
        }
    }
}
