//! What the import has to say: one message for each kind of thing, with the names of all things of this kind. Pure.

use std::collections::{BTreeMap, BTreeSet};

/// What a message is about, in the order in which it is read: the first can cost a service, and the last needs nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// A service that does not run in the new cluster yet.
    ServiceNotImported,
    /// A host that no other host can switch off.
    FencingMissing,
    /// Where, when and with what a service runs.
    PlacementDiffers,
    /// A step that is left to the administrator.
    ManualStep,
    /// A setting that Pacemaker obeys, and that Palisade does not have.
    UnsupportedSetting,
    /// A setting that is not needed.
    UnneededSetting,
}

/// The things that one message names, each with details.
#[derive(Debug, Default)]
struct Kind {
    order: usize,
    names: Vec<String>,
    details: BTreeMap<String, (Vec<String>, BTreeSet<String>)>,
}

impl Kind {
    /// All names. Those with the same details stand together, and share them.
    fn named(&self) -> String {
        let mut groups: Vec<(Vec<String>, &[String])> = Vec::new();
        for name in &self.names {
            let details = self.details.get(name).map_or(&[][..], |(details, _)| details);
            match groups.iter_mut().find(|(_, its)| *its == details) {
                Some((names, _)) => names.push(format!("`{name}`")),
                None => groups.push((vec![format!("`{name}`")], details)),
            }
        }
        let group = |(names, details): &(Vec<String>, &[String])| {
            let names = names.join(", ");
            if details.is_empty() { names } else { format!("{names} ({})", details.join(", ")) }
        };
        groups.iter().map(group).collect::<Vec<_>>().join(", ")
    }
}

#[derive(Debug, Default)]
pub(super) struct ImportMessages {
    kinds: BTreeMap<(Severity, &'static str), Kind>,
}

impl ImportMessages {
    /// Adds a thing to the message `text`, in which `{}` stands for all names, and `<is|are>` for the word that fits one or several.
    pub(super) fn add(&mut self, weight: Severity, text: &'static str, name: &str) {
        self.add_with_detail(weight, text, name, "");
    }

    /// Adds a thing to a message together with what it concerns, such as a setting with its resources.
    pub(super) fn add_with_detail(&mut self, weight: Severity, text: &'static str, name: &str, detail: &str) {
        let order = self.kinds.len();
        let kind = self.kinds.entry((weight, text)).or_insert_with(|| Kind { order, ..Kind::default() });
        let (details, known) = kind.details.entry(name.to_owned()).or_insert_with(|| {
            kind.names.push(name.to_owned());
            Default::default()
        });
        if !detail.is_empty() && known.insert(detail.to_owned()) {
            details.push(detail.to_owned());
        }
    }

    /// Drops these messages, and those that need no attention.
    pub(super) fn prune(&mut self, texts: &[&str]) {
        self.kinds.retain(|(weight, text), _| *weight != Severity::UnneededSetting && !texts.contains(text));
    }

    /// The messages, the weightiest first.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut kinds: Vec<_> = self.kinds.iter().collect();
        kinds.sort_by_key(|((weight, _), kind)| (*weight, kind.order));
        let line = |((_, text), kind): (&(Severity, &str), &Kind)| {
            shown(&phrase(text, kind.names.len()).replacen("{}", &kind.named(), 1))
        };
        kinds.into_iter().map(line).collect()
    }
}

/// The message about a single thing.
pub(super) fn format_single(text: &str, name: &str, detail: &str) -> String {
    let name = if detail.is_empty() { format!("`{name}`") } else { format!("`{name}` ({detail})") };
    shown(&phrase(text, 1).replacen("{}", &name, 1))
}

/// The text with the words that fit so many things.
fn phrase(text: &str, count: usize) -> String {
    let mut phrase = String::new();
    let mut rest = text;
    while let Some((before, inner)) = rest.split_once('<') {
        let (choice, after) = inner.split_once('>').unwrap_or((inner, ""));
        phrase.push_str(before);
        match choice.split_once('|') {
            Some((one, several)) => phrase.push_str(if count == 1 { one } else { several }),
            None => phrase.extend(["<", choice, ">"]),
        }
        rest = after;
    }
    phrase + rest
}

/// A message is read in a terminal, and may repeat names of the file.
fn shown(message: &str) -> String {
    message.chars().filter(|letter| *letter == '\n' || !letter.is_control()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn things_of_one_kind_share_a_message() {
        let mut messages = ImportMessages::default();
        messages.add_with_detail(Severity::UnsupportedSetting, "{} <was|were> left out", "on-fail", "db");
        messages.add(Severity::ServiceNotImported, "resource<|s> {} <is|are> here", "<a|b>\u{1b}[2J{}");
        for (name, owner) in [("role", "web"), ("on-fail", "web"), ("timeout", "web"), ("on-fail", "db")] {
            messages.add_with_detail(Severity::UnsupportedSetting, "{} <was|were> left out", name, owner);
        }
        assert_eq!(
            messages.lines(),
            ["resource `<a|b>[2J{}` is here", "`on-fail` (db, web), `role`, `timeout` (web) were left out"]
        );
    }
}
