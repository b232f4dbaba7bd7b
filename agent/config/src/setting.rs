//! How the settings of the file are described, for the reference and for the answer to an unknown key.

/// One setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Its key.
    pub name: &'static str,
    /// The possible values, with their unit.
    pub allowed_values: &'static str,
    /// The value if it is left out. `None`: it must be written.
    pub default: Option<&'static str>,
    /// As it stands in the file.
    pub example: &'static str,
    /// Its effect.
    pub description: &'static str,
}

impl Setting {
    pub(crate) const fn new(
        name: &'static str,
        value: &'static str,
        default: &'static str,
        example: &'static str,
    ) -> Self {
        Self { name, allowed_values: value, default: Some(default), example, description: "" }
    }

    pub(crate) const fn required(name: &'static str, value: &'static str, example: &'static str) -> Self {
        Self { name, allowed_values: value, default: None, example, description: "" }
    }

    pub(crate) const fn with_description(self, meaning: &'static str) -> Self {
        Self { description: meaning, ..self }
    }

    /// This setting for a kind that can do without it.
    pub(crate) const fn optional(self, default: &'static str) -> Self {
        Self { default: Some(default), ..self }
    }
}

/// A table of the file.
#[derive(Clone, Copy, Debug)]
pub struct SettingsTable {
    /// As it stands in the file, with its brackets.
    pub header: &'static str,
    /// The kinds whose own settings these are; none: those of every kind.
    pub applies_to_kinds: &'static [&'static str],
    /// Its purpose.
    pub description: &'static str,
    /// Its settings.
    pub settings: &'static [Setting],
}

impl SettingsTable {
    pub(crate) const fn new(header: &'static str, about: &'static str, settings: &'static [Setting]) -> Self {
        Self { header, applies_to_kinds: &[], description: about, settings }
    }

    /// The title of a table that holds for some kinds alone.
    #[must_use]
    pub fn kinds_title(&self) -> Option<String> {
        let kinds: Vec<String> = self.applies_to_kinds.iter().map(|kind| format!("\"{kind}\"")).collect();
        (!kinds.is_empty()).then(|| format!("kind = {}", kinds.join(" or ")))
    }
}

/// So many names are offered at once.
const OFFERED: usize = 4;

/// The known names that somebody most likely meant: all those that are equally close.
#[must_use]
pub fn closest_names<'a>(written: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let plain = |name: &str| name.to_ascii_lowercase().replace(['-', ' '], "_");
    let written = plain(written);
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    names.dedup();
    let distance = |name: &str| strsim::damerau_levenshtein(&written, &plain(name));
    // A name of one letter is as far from every other one.
    let is_near = |(distance, name): &(usize, &str)| {
        *distance <= 1 + name.len() / 5 && *distance < name.len().max(written.len())
    };
    let near: Vec<(usize, &str)> = names.iter().map(|name| (distance(name), *name)).filter(is_near).collect();
    let least = near.iter().map(|(distance, _)| *distance).min();
    let mut meant: Vec<&str> =
        near.iter().filter(|(distance, _)| Some(*distance) == least).map(|(_, name)| *name).collect();
    if meant.is_empty() {
        // `timeout` for `start_timeout`.
        let has = |long: &str, short: &str| {
            long.split_once('_').is_some_and(|(first, last)| first == short || last == short)
        };
        let holds = |name: &&str| has(name, &written) || has(&written, name);
        meant = names.into_iter().filter(holds).collect();
    }
    meant.truncate(OFFERED);
    meant
}

/// `a`, `b` or `c`.
pub(crate) fn format_choices(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match quoted.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => String::new(),
    }
}
