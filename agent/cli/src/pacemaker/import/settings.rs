//! Pacemaker's sets of name-value pairs, with a record of which settings the import has used. The unused ones
//! are reported to the operator at the end.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::element::CibElement;
use super::values::parse_score;

#[derive(Debug)]
struct Setting<'a> {
    value: &'a str,
    owner: &'a str,
    is_used: Cell<bool>,
}

/// The settings of one resource, operation or node, or of the cluster. A setting's *owner* is the id of the
/// element that defines it.
#[derive(Debug, Default)]
pub(super) struct CibSettings<'a> {
    settings: BTreeMap<&'a str, Setting<'a>>,
    /// The cluster-wide defaults, which apply to settings that are missing here.
    pub(super) defaults: Option<Rc<CibSettings<'a>>>,
    /// The name and owner of each setting that applies only under a rule.
    pub(super) rule_dependent: Vec<(&'a str, &'a str)>,
}

impl<'a> CibSettings<'a> {
    /// Returns a value or its default, and records that the import has taken it into account.
    pub(super) fn get_and_mark_used(&self, name: &str) -> Option<&'a str> {
        let Some(setting) = self.settings.get(name) else {
            return self.defaults.as_ref()?.get_and_mark_used(name);
        };
        setting.is_used.set(true);
        Some(setting.value)
    }

    /// Returns a value without marking it as used. Defaults are not consulted.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        self.settings.get(name).map(|setting| setting.value)
    }

    /// Whether the setting exists and satisfies `predicate`. It is marked as used only in that case.
    pub(super) fn mark_used_if(&self, name: &str, predicate: impl Fn(Option<&str>) -> bool) -> bool {
        match self.settings.get(name) {
            Some(setting) => predicate(Some(setting.value)) && self.get_and_mark_used(name).is_some(),
            None => self.defaults.as_ref().is_some_and(|defaults| defaults.mark_used_if(name, predicate)),
        }
    }

    /// Returns the value of the first of several alternative names that is set, and marks it as used. An
    /// empty value yields `None`.
    pub(super) fn first_of(&self, names: &[&str]) -> Option<&'a str> {
        names.iter().find_map(|name| self.get_and_mark_used(name)).filter(|value| !value.is_empty())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.settings.keys().copied()
    }

    /// Returns the name and owner of each setting that has not been used.
    pub(super) fn unused(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let unused = self.settings.iter().filter(|(_, setting)| !setting.is_used.get());
        unused.map(|(name, setting)| (*name, setting.owner))
    }

    /// Adds a setting, unless one with this name exists already.
    pub(super) fn add(&mut self, name: &'a str, value: &'a str, owner: &'a str) {
        self.settings.entry(name).or_insert(Setting { value, owner, is_used: Cell::new(false) });
    }

    /// Adds the settings of several sets. As in Pacemaker, the set with the highest score takes precedence.
    pub(super) fn add_sets(
        &mut self,
        mut sets: Vec<CibElement<'a>>,
        owner: &'a str,
        resolve: Resolve<'_, 'a>,
    ) {
        sets.sort_by_key(|set| Reverse(parse_score(set.attribute("score"))));
        for set in sets {
            let has_rule = set.untracked_children().any(|child| child.tag() == "rule");
            for element in set.children("nvpair") {
                let pair = resolve(element);
                let name = element.attribute("name").or_else(|| pair.attribute("name")).unwrap_or_default();
                match pair.attribute("value") {
                    Some(_) if has_rule => self.rule_dependent.push((name, owner)),
                    Some(value) => self.add(name, value, owner),
                    // Pacemaker ignores a setting without a value.
                    None => {}
                }
            }
            // The rule itself needs no message, because the settings that depend on it are reported.
            set.children("rule").for_each(CibElement::mark_reported);
        }
    }
}

/// Follows an element's `id-ref`, if it has one.
pub(super) type Resolve<'f, 'a> = &'f dyn Fn(CibElement<'a>) -> CibElement<'a>;
