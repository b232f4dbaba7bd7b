//! Errors of the TOML reader about tables within tables, in words for administrators. The shape of the tables themselves is checked before.

use std::ops::Range;

use crate::config_reader::{ConfigReader, printable, printable_prefix};
use crate::error::{ConfigError, SourceExcerpt};
use crate::schema_check::{settings_of, table_named};
use crate::value_type::{ValueType, suggest_rewrite};

/// The most characters of a message of the reader: room for every key that a table can have.
const READER_MAX: usize = 1000;

const COMPARE: &str = "compare the file with `man 5 palisade.toml`";

/// The reader's names of the forms that a value can have.
const FORMS: [(&str, ValueType); 6] = [
    ("a string", ValueType::Text),
    ("i64", ValueType::Number),
    ("a boolean", ValueType::Flag),
    ("a sequence", ValueType::List),
    ("a table", ValueType::Table),
    ("a map", ValueType::Table),
];

/// Whether a text in the place of a secret is a path. A secret could begin with a slash, too.
fn is_path_of_secret(text: &str) -> bool {
    let folders = ["/etc/", "/root/", "/run/", "/srv/", "/usr/", "/var/", "/home/", "/opt/"];
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte);
    folders.iter().any(|folder| text.starts_with(folder)) && text.bytes().all(is_plain)
}

/// A step of a plan that is written as a sentence, such as "move shop to b", as a table.
fn step_in_braces(raw: &str) -> Option<String> {
    let words: Vec<&str> = raw.trim_matches(['"', '\'']).split_whitespace().collect();
    match words.as_slice() {
        [verb @ ("stop" | "start" | "drain" | "undrain" | "backup" | "prove" | "restore"), name] => {
            Some(format!("{{ {verb} = \"{}\" }}", printable(name)))
        }
        ["move", name, "to", host] => {
            Some(format!("{{ move = \"{}\", to = \"{}\" }}", printable(name), printable(host)))
        }
        _ => None,
    }
}

impl ConfigReader<'_> {
    pub(crate) fn toml_error(&self, error: &toml::de::Error) -> ConfigError {
        let said = error.message().trim().replace('\n', "; ");
        let Some(span) = error.span() else {
            return self.error_without_span(printable_prefix(&said, READER_MAX), COMPARE);
        };
        // The whole message: a long secret would hide its end.
        if said.ends_with("a table that names the file of the secret")
            || said.ends_with("a table that names the file of the key")
        {
            let raw = self.text.get(span.clone()).unwrap_or_default();
            if is_path_of_secret(raw.trim_matches('"')) {
                let what = "the file of a secret must be written in a table";
                return self.error(
                    span,
                    what,
                    format!("write {{ file = {raw} }} in braces, and the `id` too if it is a key"),
                );
            }
            // SAFE-6: a secret written here by mistake is not repeated, neither by the reader's message nor by ours.
            let what = "a secret must not be written in the configuration file";
            let help = "write the secret into a file that belongs to root and has mode 0600, and write { file = \"/path\" } in place of the secret. Also change the secret, because others may have read it";
            return self.error(span, what, help).without_excerpt();
        }
        // It names the keys concerned, each between backticks.
        let mut names = said.split('`').skip(1).step_by(2);
        if said.starts_with("unknown field") {
            let (key, here) =
                (names.next().unwrap_or_default(), names.chain(self.sibling_settings.iter().copied()));
            return self.unknown_nested_key_error(span, key, &here.collect::<Vec<_>>());
        }
        if said.starts_with("missing field") {
            let name = names.next().unwrap_or_default();
            // The place is the header of the table, or a table in braces.
            let header = self.text.get(span.clone()).unwrap_or_default().trim_matches(['[', ']']);
            let settings =
                table_named(header).map(|table| settings_of(table.header, None)).unwrap_or_default();
            let example = settings.iter().find(|setting| setting.name == name);
            let help = match example {
                Some(setting) => format!("add this setting, such as {name} = {}", setting.example),
                None => "add this setting".to_owned(),
            };
            return self.error(span, format!("`{name}` is missing"), help);
        }
        let wanted = said
            .split_once(", expected ")
            .and_then(|(_, wanted)| FORMS.iter().find(|(name, _)| *name == wanted));
        if let Some((_, form)) = wanted {
            // The reader itself repeats the value, which may be a secret.
            let own = self
                .example_at(span.start)
                .filter(|_| *form == ValueType::Text)
                .map(|text| format!("\"{text}\""));
            let help = suggest_rewrite("", own.as_deref().unwrap_or(form.example()), self.harmless(&span));
            return self.error(span, format!("this value must be {}", form.describe()), help);
        }
        if said.contains("overflow") {
            return self.error(span, "this number is too large", "write a smaller number");
        }
        let Some((_, wanted)) = said.rsplit_once(", expected ") else {
            let help = suggest_rewrite("", ValueType::Text.example(), self.harmless(&span));
            return self.error(span, printable_prefix(&said, READER_MAX), help);
        };
        let (kind, example) = wanted.split_once(", such as ").unwrap_or((wanted, ""));
        let help = match (step_in_braces(self.harmless(&span)).filter(|_| kind == "a step"), example) {
            (Some(step), _) => format!("write {step}"),
            (None, "") => COMPARE.to_owned(),
            (None, example) => format!("write a value such as {example}"),
        };
        self.error(span, format!("this value must be {kind}"), help)
    }

    /// SAFE-6: the text of a place, unless its line may hold a secret.
    fn harmless(&self, span: &Range<usize>) -> &str {
        let is_shown = SourceExcerpt::from_span(self.text, span).is_printable();
        self.text.get(span.clone()).filter(|_| is_shown).unwrap_or_default()
    }
}
