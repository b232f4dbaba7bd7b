//! Collects the messages of a Pacemaker import.
//!
//! A large configuration would produce hundreds of similar messages. So each message is a template that is
//! printed once, with the names of all the items that it applies to.

use std::collections::{BTreeMap, BTreeSet};

/// The category of a message, from the most to the least severe. Messages are printed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// A service will not run in the new cluster.
    ServiceNotImported,
    /// A host lacks a fence device that it had in Pacemaker.
    FencingMissing,
    /// A service will run on other hosts, in another order, or with other services than before.
    PlacementDiffers,
    /// A step that is left to the administrator.
    ManualStep,
    /// A setting that has an effect in Pacemaker, but no equivalent in Palisade.
    UnsupportedSetting,
    /// A setting that is not needed.
    UnneededSetting,
}

/// The items that one message template applies to.
#[derive(Debug, Default)]
struct MessageItems {
    /// The position at which the template was first used.
    order: usize,
    names: Vec<String>,
    /// The details of each name: in insertion order, and as a set for finding duplicates.
    details: BTreeMap<String, (Vec<String>, BTreeSet<String>)>,
}

impl MessageItems {
    /// Formats the list of names. Names with equal details are grouped, and followed by those details in
    /// brackets.
    fn format_names(&self) -> String {
        let mut groups: Vec<(Vec<String>, &[String])> = Vec::new();
        for name in &self.names {
            let details = self.details.get(name).map_or(&[][..], |(details, _)| details);
            match groups.iter_mut().find(|(_, group_details)| *group_details == details) {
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
    messages: BTreeMap<(Severity, &'static str), MessageItems>,
}

impl ImportMessages {
    /// Adds the item `name` to the message `template`.
    ///
    /// In a template, `{}` stands for the list of all names. `<is|are>` selects the first alternative if
    /// there is one name, and the second if there are several.
    pub(super) fn add(&mut self, severity: Severity, template: &'static str, name: &str) {
        self.add_with_detail(severity, template, name, "");
    }

    /// Like [`Self::add`], with a `detail` to show in brackets after the name, such as the resource that has
    /// a setting.
    pub(super) fn add_with_detail(
        &mut self,
        severity: Severity,
        template: &'static str,
        name: &str,
        detail: &str,
    ) {
        let order = self.messages.len();
        let items = self
            .messages
            .entry((severity, template))
            .or_insert_with(|| MessageItems { order, ..MessageItems::default() });
        let (details, seen_details) = items.details.entry(name.to_owned()).or_insert_with(|| {
            items.names.push(name.to_owned());
            Default::default()
        });
        if !detail.is_empty() && seen_details.insert(detail.to_owned()) {
            details.push(detail.to_owned());
        }
    }

    /// Removes the messages with the given templates, and all messages about unneeded settings.
    pub(super) fn prune(&mut self, templates: &[&str]) {
        self.messages.retain(|(severity, template), _| {
            *severity != Severity::UnneededSetting && !templates.contains(template)
        });
    }

    /// Renders all messages, the most severe first.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut messages: Vec<_> = self.messages.iter().collect();
        messages.sort_by_key(|((severity, _), items)| (*severity, items.order));
        let line = |((_, template), items): (&(Severity, &str), &MessageItems)| {
            without_control_characters(&inflect(template, items.names.len()).replacen(
                "{}",
                &items.format_names(),
                1,
            ))
        };
        messages.into_iter().map(line).collect()
    }
}

/// Renders a template for a single item.
pub(super) fn format_single(template: &str, name: &str, detail: &str) -> String {
    let name = if detail.is_empty() { format!("`{name}`") } else { format!("`{name}` ({detail})") };
    without_control_characters(&inflect(template, 1).replacen("{}", &name, 1))
}

/// Replaces each `<singular|plural>` in `template` with the form that fits `count`.
fn inflect(template: &str, count: usize) -> String {
    let mut phrase = String::new();
    let mut rest = template;
    while let Some((before, inner)) = rest.split_once('<') {
        let (choice, after) = inner.split_once('>').unwrap_or((inner, ""));
        phrase.push_str(before);
        match choice.split_once('|') {
            Some((singular, plural)) => phrase.push_str(if count == 1 { singular } else { plural }),
            None => phrase.extend(["<", choice, ">"]),
        }
        rest = after;
    }
    phrase + rest
}

/// Removes control characters. Names come from the input file, and must not inject terminal escape sequences.
fn without_control_characters(message: &str) -> String {
    message.chars().filter(|character| *character == '\n' || !character.is_control()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_with_the_same_template_share_a_message() {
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
