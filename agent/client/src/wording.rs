//! Text formatting that the commands and the web UI share.

pub use palisade_core::status::join_with_and;
pub(crate) use palisade_core::status::join_with_or;

/// Replaces control characters with spaces. The text may come from another host or a device, which must not
/// be able to control the operator's terminal.
#[must_use]
pub fn sanitize_line(text: &str) -> String {
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}

/// Formats a command line, with the quoting that a shell needs.
#[must_use]
pub fn format_command(words: &[String]) -> String {
    words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}

fn shell_quote(word: &str) -> String {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_safe) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Formats an amount of data, such as `1.5 GiB`.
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

/// Collapses `text` into one line of at most `max_bytes`. Text from devices, programs and servers passes
/// through this before it is stored or sent.
#[must_use]
pub fn truncate_line(text: &str, max_bytes: usize) -> String {
    let words: Vec<&str> = text
        .split(|character: char| character.is_whitespace() || character.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    let mut line = words.join(" ");
    if line.len() > max_bytes {
        line.truncate(line.floor_char_boundary(max_bytes.saturating_sub(3)));
        line.push_str("...");
    }
    line
}
