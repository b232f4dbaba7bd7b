//! How the settings of a probe are written for the digest of the configuration.
//!
//! These texts look like Rust, because the first release wrote them so. They must never change: hosts with different digests form no cluster.

use std::path::Path;

use palisade_proto::Duration;

/// `Name { one: 1, two: 2 }`.
pub(crate) fn format_struct(name: &str, fields: &[(&str, String)]) -> String {
    let fields: Vec<String> = fields.iter().map(|(field, value)| format!("{field}: {value}")).collect();
    format!("{name} {{ {} }}", fields.join(", "))
}

/// `[1, 2]`.
pub(crate) fn format_list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// `Some(1)` or `None`.
pub(crate) fn format_option(value: Option<String>) -> String {
    value.map_or_else(|| "None".to_owned(), |value| format!("Some({value})"))
}

pub(crate) fn format_duration(Duration(ms): Duration) -> String {
    format!("Duration({ms})")
}

/// A path of the configuration, which is UTF-8.
pub(crate) fn format_path(path: &Path) -> String {
    format_string(&path.to_string_lossy())
}

/// In double quotes, with escapes.
pub(crate) fn format_string(text: &str) -> String {
    let mut quoted = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => quoted.extend(['\\', letter]),
            '\0' => quoted.push_str("\\0"),
            '\t' => quoted.push_str("\\t"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            ' '..='~' => quoted.push(letter),
            // Unicode's tables tell printable letters, which stay, from the others, which become `\u{301}`.
            _ => quoted.extend(letter.escape_debug()),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: this also fails if another version of Rust prints one of these letters differently.
    #[test]
    fn texts_are_quoted_as_the_first_release_did() {
        let all = "a'\"\\\0\t\n\r\u{1}\u{7f} ä€日本🙂e\u{301}\u{a0}\u{200b}";
        let quoted = r#""a'\"\\\0\t\n\r\u{1}\u{7f} ä€日本🙂e\u{301}\u{a0}\u{200b}""#;
        assert_eq!([format_string(all), format_path(Path::new(all))], [quoted, quoted]);
        // The code of the first release.
        assert_eq!([format!("{all:?}"), format!("{:?}", Path::new(all))], [quoted, quoted]);
    }
}
