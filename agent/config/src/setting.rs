//! Types that describe settings, for the documentation and for hints in error messages. This module also
//! finds the valid names that are closest to a misspelt one.

/// The description of one setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The setting's key.
    pub name: &'static str,
    /// The possible values, with their unit.
    pub allowed_values: &'static str,
    /// The value if the setting is absent. `None` for a required setting.
    pub default: Option<&'static str>,
    /// An example value, in TOML. The type of this example is the type that the setting must have.
    pub example: &'static str,
    /// What the setting does.
    pub description: &'static str,
}

impl Setting {
    pub(crate) const fn new(
        name: &'static str,
        allowed_values: &'static str,
        default: &'static str,
        example: &'static str,
    ) -> Self {
        Self { name, allowed_values, default: Some(default), example, description: "" }
    }

    pub(crate) const fn required(
        name: &'static str,
        allowed_values: &'static str,
        example: &'static str,
    ) -> Self {
        Self { name, allowed_values, default: None, example, description: "" }
    }

    pub(crate) const fn with_description(self, description: &'static str) -> Self {
        Self { description, ..self }
    }

    /// Makes a required setting optional, for a kind that does not need it.
    pub(crate) const fn optional(self, default: &'static str) -> Self {
        Self { default: Some(default), ..self }
    }
}

/// The description of one table.
#[derive(Clone, Copy, Debug)]
pub struct SettingsTable {
    /// The table's header, with its brackets.
    pub header: &'static str,
    /// The kinds of device or probe that have these settings. Empty if the settings apply to every kind.
    pub applies_to_kinds: &'static [&'static str],
    /// What the table is for.
    pub description: &'static str,
    /// The table's settings.
    pub settings: &'static [Setting],
}

impl SettingsTable {
    pub(crate) const fn new(
        header: &'static str,
        description: &'static str,
        settings: &'static [Setting],
    ) -> Self {
        Self { header, applies_to_kinds: &[], description, settings }
    }

    /// Returns the heading for a table that applies only to some kinds.
    #[must_use]
    pub fn kinds_title(&self) -> Option<String> {
        let kinds: Vec<String> = self.applies_to_kinds.iter().map(|kind| format!("\"{kind}\"")).collect();
        if kinds.is_empty() { None } else { Some(format!("kind = {}", kinds.join(" or "))) }
    }
}

const MAX_SUGGESTIONS: usize = 4;

/// Returns the names that `written` is most likely a misspelling of. There are several if they are equally
/// close.
#[must_use]
pub fn closest_names<'a>(written: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let normalize = |name: &str| name.to_ascii_lowercase().replace(['-', ' '], "_");
    let written = normalize(written);
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    names.dedup();
    let distance = |name: &str| strsim::damerau_levenshtein(&written, &normalize(name));
    // The second condition rejects names that share nothing with `written`, such as a different single
    // letter.
    let is_near = |(distance, name): &(usize, &str)| {
        *distance <= 1 + name.len() / 5 && *distance < name.len().max(written.len())
    };
    let near: Vec<(usize, &str)> = names.iter().map(|name| (distance(name), *name)).filter(is_near).collect();
    let min_distance = near.iter().map(|(distance, _)| *distance).min();
    let mut closest: Vec<&str> =
        near.iter().filter(|(distance, _)| Some(*distance) == min_distance).map(|(_, name)| *name).collect();
    if closest.is_empty() {
        // Fall back to names that differ by a prefix or suffix, such as `start_timeout` for `timeout`.
        let has_component = |long: &str, short: &str| {
            long.split_once('_').is_some_and(|(first, last)| first == short || last == short)
        };
        let is_related = |name: &&str| has_component(name, &written) || has_component(&written, name);
        closest = names.into_iter().filter(is_related).collect();
    }
    closest.truncate(MAX_SUGGESTIONS);
    closest
}

/// Joins quoted names for a hint: "`a`, `b` or `c`".
pub(crate) fn format_choices(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match quoted.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => String::new(),
    }
}
