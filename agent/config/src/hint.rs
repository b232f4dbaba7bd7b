//! What was meant by a setting that does not belong where it stands. A hint looks first within the table that the user is writing, and names
//! another table only as a possibility.

use core::ops::Range;

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::part::KINDS;
use crate::reference::tables_with_setting;
use crate::schema_check::{settings_of, table_named};
use crate::setting::{Setting, closest_names, format_choices};

/// A name that more tables have says nothing about the table that was meant.
const OWNERS_MAX: usize = 2;

/// The words of other programs: a setting that is valid at the place, the words, and the hint. Their nearest spelling may mean another thing:
/// `restart` is close to `restore`.
const OTHER_WORDS: [(&str, &[&str], &str); 19] = [
    ("undrain", &["restart", "reload"], "write two steps, `stop` and then `start`"),
    ("undrain", &["reboot"], "write three steps: `drain`, a `run` that reboots the host, and `undrain`"),
    ("undrain", &["command", "cmd", "exec", "script", "shell"], "write `run`"),
    (
        "undrain",
        &["wait", "sleep", "pause"],
        "write { run = [\"/bin/sleep\", \"60\"] }, or `ask` to wait for an operator",
    ),
    ("undrain", &["host"], "write `to` in a step `move`, or `on` in a step `run`"),
    ("webhook", &["every", "interval"], "write `repeat`"),
    ("webhook", &["to", "recipient", "recipients", "address"], "write `mail`"),
    ("restic", &["hours", "time", "start"], "write `at` for a time of day, such as at = \"02:00\""),
    ("restic", &["schedule", "cron", "interval"], "write `every` for an interval, or `at` for a time of day"),
    ("restic", &["retention"], "write `keep`"),
    ("restic", &["pre", "prepare"], "write `before`"),
    ("restic", &["post"], "write `after`"),
    ("hourly", &["days", "day"], "write `daily`"),
    ("hourly", &["hours", "hour"], "write `hourly`"),
    ("announce", &["at", "time"], "write `hours`, such as hours = \"02:00-04:00\""),
    ("append_only", &["env", "env_file"], "write `environment`"),
    ("tcp", &["url"], "write `http`"),
    ("tcp", &["https"], "write `tcp` with the address and port 443, because a check cannot use https"),
    ("tcp", &["address", "port"], "write `tcp`, with an address and its port"),
];

/// Times within a table of which the reference has no example, by the end of their name.
const EXAMPLES: [(&str, &str); 3] =
    [("full_every", "\"7d\""), ("every", "\"1min\""), ("timeout", "\"5min\"")];

/// The table of the file to which a place belongs, with the tables within it.
struct Section<'t> {
    header: &'static str,
    settings: Vec<Setting>,
    /// The settings that its lines begin with, or name in a header such as `[backup.prove]`.
    written: Vec<&'t str>,
    /// The one of them in which the place lies.
    around: Option<&'t str>,
}

impl<'t> ConfigReader<'t> {
    /// An unknown key directly below the header of a table, and the settings that can stand there.
    pub(crate) fn unknown_key_error(&self, span: Range<usize>, key: &str, here: &[Setting]) -> ConfigError {
        let written = self.section(span.start).map(|section| section.written).unwrap_or_default();
        let mut holders: Vec<&Setting> =
            here.iter().filter(|one| inner_keys(one).any(|own| own == key)).collect();
        if holders.iter().any(|holder| written.contains(&holder.name)) {
            holders.retain(|holder| written.contains(&holder.name));
        }
        let holders: Vec<&str> = holders.iter().map(|holder| holder.name).collect();
        let names: Vec<&str> = here.iter().map(|setting| setting.name).collect();
        let near = closest_names(key, names.iter().copied());
        let near_inside = here.iter().filter(|one| written.contains(&one.name)).find_map(|one| {
            let near = closest_names(key, inner_keys(one)).first().copied()?;
            Some(format!("did you mean `{near}` in `{}`?", one.name))
        });
        let owners = Some(tables_with_setting(key)).filter(|owners| (1..=OWNERS_MAX).contains(&owners.len()));
        let elsewhere =
            owners.map(|owners| format!("it is meant for {}, move it there", owners.join(" or ")));
        let help = match (near.as_slice(), holders.as_slice(), elsewhere) {
            ([], [_, ..], _) => format!("move it into {}", format_choices(&holders)),
            ([_, ..], [_, ..], _) => {
                format!(
                    "did you mean {}? Otherwise, move it into {}",
                    format_choices(&near),
                    format_choices(&holders)
                )
            }
            ([_, ..], [], None) => format!("did you mean {}?", format_choices(&near)),
            ([_, ..], [], Some(elsewhere)) => {
                format!("did you mean {}? If {elsewhere}", format_choices(&near))
            }
            ([], [], None) => near_inside.unwrap_or_else(|| valid(&names)),
            ([], [], Some(elsewhere)) => {
                near_inside.unwrap_or_else(|| format!("if {elsewhere}. Otherwise, {}", valid(&names)))
            }
        };
        self.not_a_setting(span, key, &names, help)
    }

    /// An unknown key in a table within a table, and the settings that can stand there.
    pub(crate) fn unknown_nested_key_error(
        &self,
        span: Range<usize>,
        key: &str,
        here: &[&str],
    ) -> ConfigError {
        let outside = self.section(span.start).and_then(|section| {
            // A part is a thing of its own, never a setting that has slipped into other braces.
            let mut outer =
                section.settings.iter().filter(|one| KINDS.iter().all(|kind| kind.name != one.name));
            if outer.clone().any(|one| one.name == key) {
                return Some(format!(
                    "move it out of this table, to a line directly below {}",
                    section.header
                ));
            }
            let has = |one: &Setting, key: &str| one.example.contains(&format!(" {key} = "));
            let other = outer.find(|one| has(one, key) && !here.iter().any(|own| has(one, own)))?;
            Some(format!("move it into `{}`", other.name))
        });
        let help = match (closest_names(key, here.iter().copied()).as_slice(), outside) {
            ([], None) => valid(here),
            ([], Some(outside)) => format!("{outside}. Otherwise, {}", valid(here)),
            (near, _) => format!("did you mean {}?", format_choices(near)),
        };
        self.not_a_setting(span, key, here, help)
    }

    fn not_a_setting(&self, span: Range<usize>, key: &str, here: &[&str], help: String) -> ConfigError {
        let other = OTHER_WORDS.iter().find(|(place, words, _)| here.contains(place) && words.contains(&key));
        let help = other.map_or(help, |(.., hint)| (*hint).to_owned());
        // SAFE-6: what follows an unknown key may be a secret.
        let end = span.end;
        self.error(span, format!("`{}` is not a valid setting here", printable(key)), help)
            .with_excerpt_until(self.text, end)
    }

    /// The setting of the reference in whose value a place lies.
    pub(crate) fn setting_at(&self, at: usize) -> Option<Setting> {
        let section = self.section(at)?;
        section.settings.into_iter().find(|setting| Some(setting.name) == section.around)
    }

    /// The reference's example of the text that begins at a place, without its quotation marks.
    pub(crate) fn example_at(&self, at: usize) -> Option<&'static str> {
        let before = self.text.get(..at)?.trim_end().strip_suffix('=')?.trim_end();
        let key = before.rsplit(|char| !is_of_key(char)).next()?;
        let setting = self.setting_at(at)?;
        let example = match setting.name == key {
            true => setting.example,
            false => {
                let inner = setting.example.split_once(&format!(" {key} = ")).map(|(_, example)| example);
                inner.or_else(|| Some(EXAMPLES.iter().find(|(end, _)| key.ends_with(end))?.1))?
            }
        };
        example.strip_prefix('"')?.split('"').next()
    }

    fn section(&self, at: usize) -> Option<Section<'t>> {
        let mut section: Option<Section<'t>> = None;
        let (mut start, mut is_inner) = (0, false);
        for line in self.text.split_inclusive('\n') {
            let (is_above, code) = (start <= at, line.trim());
            start += line.len();
            let (first, rest) = first_key(code.trim_start_matches(['[', ' ']));
            let key = match (code.starts_with('['), rest.strip_prefix('.')) {
                (true, Some(inner)) => first_key(inner).0,
                (true, None) if !is_above => break,
                (true, None) => {
                    let header = table_named(first).map(|table| table.header);
                    let new =
                        |header| Section { header, settings: Vec::new(), written: Vec::new(), around: None };
                    (section, is_inner) = (header.map(new), false);
                    continue;
                }
                (false, _) if is_inner || !rest.trim_start().starts_with(['=', '.']) => continue,
                (false, _) => first,
            };
            is_inner |= code.starts_with('[');
            let Some(section) = &mut section else { continue };
            section.written.push(key);
            if is_above {
                section.around = Some(key);
            }
        }
        section.map(|section| Section { settings: settings_of(section.header, None), ..section })
    }
}

fn valid(names: &[&str]) -> String {
    format!("valid settings here are: {}", names.join(", "))
}

fn is_of_key(char: char) -> bool {
    char.is_ascii_alphanumeric() || "_-".contains(char)
}

/// The key with which a text begins, and the rest.
fn first_key(text: &str) -> (&str, &str) {
    text.split_at(text.find(|char| !is_of_key(char)).unwrap_or(text.len()))
}

/// The settings within a setting that is a table or a list of tables, as far as the reference names them.
fn inner_keys(setting: &Setting) -> impl Iterator<Item = &'static str> + use<> {
    let of_example = setting.example.split(" = ").filter_map(|before| before.rsplit(' ').next());
    let of_meaning = setting.description.split('`').skip(1).step_by(2);
    let has_tables = setting.example.contains('{');
    let is_key =
        move |word: &&str| has_tables && word.chars().all(|char| char.is_ascii_lowercase() || char == '_');
    of_example.chain(of_meaning).filter(is_key)
}
