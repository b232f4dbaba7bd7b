//! Formats the settings of probes for the configuration digest, the hash by which hosts compare their files.
//!
//! The first release hashed the `Debug` output of the settings, and these functions reproduce it. Their
//! output must never change, because hosts with different digests refuse to form a cluster.

use std::path::Path;

use palisade_proto::Duration;

/// Formats a struct: `Name { one: 1, two: 2 }`.
pub(crate) fn format_struct(name: &str, fields: &[(&str, String)]) -> String {
    let fields: Vec<String> = fields.iter().map(|(field, value)| format!("{field}: {value}")).collect();
    format!("{name} {{ {} }}", fields.join(", "))
}

/// Formats a list: `[1, 2]`.
pub(crate) fn format_list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Formats an option: `Some(1)` or `None`.
pub(crate) fn format_option(value: Option<String>) -> String {
    value.map_or_else(|| "None".to_owned(), |value| format!("Some({value})"))
}

pub(crate) fn format_duration(Duration(ms): Duration) -> String {
    format!("Duration({ms})")
}

/// Formats a path like a string. Nothing is lost, because paths in the configuration are valid UTF-8.
pub(crate) fn format_path(path: &Path) -> String {
    format_string(&path.to_string_lossy())
}

/// Formats a string in double quotes, with Rust's escape sequences.
pub(crate) fn format_string(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\0' => quoted.push_str("\\0"),
            '\t' => quoted.push_str("\\t"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            ' '..='~' => quoted.push(character),
            // Printable characters stay as they are, and others become escapes such as `\u{301}`.
            _ => quoted.extend(character.escape_debug()),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test also fails if a new version of Rust escapes one of these characters differently.
    #[test]
    fn strings_are_quoted_as_in_the_first_release() {
        let sample = "a'\"\\\0\t\n\r\u{1}\u{7f} ä€日本🙂e\u{301}\u{a0}\u{200b}";
        let quoted = r#""a'\"\\\0\t\n\r\u{1}\u{7f} ä€日本🙂e\u{301}\u{a0}\u{200b}""#;
        assert_eq!([format_string(sample), format_path(Path::new(sample))], [quoted, quoted]);
        // The first release used `Debug` directly.
        assert_eq!([format!("{sample:?}"), format!("{:?}", Path::new(sample))], [quoted, quoted]);
    }
}
