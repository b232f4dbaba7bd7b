//! Words that commands and pages share.

pub use palisade_core::status::join_with_and;
pub(crate) use palisade_core::status::join_with_or;

/// One line, and nothing that a terminal would obey: another host or a device may have chosen some of these words.
#[must_use]
pub fn sanitize_line(text: &str) -> String {
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}

/// A command as an operator can type it into a shell.
#[must_use]
pub fn format_command(words: &[String]) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(&byte);
    let quoted = |word: &String| match !word.is_empty() && word.bytes().all(plain) {
        true => word.clone(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// An amount of data for people, such as `1.5 GiB`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut tenths = bytes.saturating_mul(10) / 1024;
    for unit in UNITS {
        if tenths < 10_240 || unit == "PiB" {
            return format!("{}.{} {unit}", tenths / 10, tenths % 10);
        }
        tenths /= 1024;
    }
    unreachable!("the last unit has no limit")
}

/// At most `max` bytes of a text, in one line. Texts of devices, programs and servers go through this before they are stored or sent.
#[must_use]
pub fn truncate_line(text: &str, max: usize) -> String {
    let words: Vec<&str> = text
        .split(|letter: char| letter.is_whitespace() || letter.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    let mut line = words.join(" ");
    if line.len() > max {
        line.truncate(line.floor_char_boundary(max.saturating_sub(3)));
        line.push_str("...");
    }
    line
}
