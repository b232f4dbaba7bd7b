//! Quotes strings for code that writes TOML.

/// Returns `text` as a TOML basic string, including the double quotes.
///
/// The result is always a single line, and is valid both as a value and as a key.
#[must_use]
pub fn quote_toml(text: &str) -> String {
    // TOML accepts every escape sequence that `serde_json` writes. The only difference is DEL, which JSON
    // allows unescaped and TOML does not.
    serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assert_round_trip(text: &str) {
        let quoted = quote_toml(text);
        assert!(!quoted.contains(['\n', '\r']), "{quoted:?} is not a single line");
        let parsed: toml::Table = format!("{quoted} = {quoted}").parse().unwrap();
        assert_eq!(parsed, toml::Table::from_iter([(text.to_owned(), text.into())]));
    }

    #[test]
    fn only_special_characters_are_escaped() {
        assert_eq!(quote_toml(""), r#""""#);
        assert_eq!(quote_toml("/srv/Anna's café"), r#""/srv/Anna's café""#);
        assert_eq!(quote_toml("a\"b\\c\n\u{7f}"), r#""a\"b\\c\n\u007f""#);
    }

    #[test]
    fn control_and_invisible_characters_round_trip() {
        let invisible = ['\u{301}', '\u{200b}', '\u{2028}', '\u{feff}', char::MAX];
        for character in ('\0'..='\u{ff}').chain(invisible) {
            assert_round_trip(&character.to_string());
            assert_round_trip(&format!("\\{character}\"\"\""));
        }
    }

    proptest! {
        #[test]
        fn any_string_round_trips(characters in any::<Vec<char>>()) {
            assert_round_trip(&String::from_iter(characters));
        }
    }
}
