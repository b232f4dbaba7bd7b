//! Names with values, as sets of Pacemaker hold them, and which of them the new file obeys. Pure.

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

/// The settings of one thing.
#[derive(Debug, Default)]
pub(super) struct CibSettings<'a> {
    settings: BTreeMap<&'a str, Setting<'a>>,
    /// The settings of all things of this kind, which count where the thing has none of its own.
    pub(super) defaults: Option<Rc<CibSettings<'a>>>,
    /// Those that only apply under a rule, each with its owner.
    pub(super) rule_dependent: Vec<(&'a str, &'a str)>,
}

impl<'a> CibSettings<'a> {
    /// The value, which the new file obeys.
    pub(super) fn get_and_mark_used(&self, name: &str) -> Option<&'a str> {
        let Some(setting) = self.settings.get(name) else {
            return self.defaults.as_ref()?.get_and_mark_used(name);
        };
        setting.is_used.set(true);
        Some(setting.value)
    }

    /// The thing's own value, which something else than the new file depends on.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        self.settings.get(name).map(|setting| setting.value)
    }

    /// Whether the value calls for something. Only then does the setting count as obeyed.
    pub(super) fn mark_used_if(&self, name: &str, calls: impl Fn(Option<&str>) -> bool) -> bool {
        match self.settings.get(name) {
            Some(setting) => calls(Some(setting.value)) && self.get_and_mark_used(name).is_some(),
            None => self.defaults.as_ref().is_some_and(|defaults| defaults.mark_used_if(name, calls)),
        }
    }

    /// The first that is set of a setting's names.
    pub(super) fn first_of(&self, names: &[&str]) -> Option<&'a str> {
        names.iter().find_map(|name| self.get_and_mark_used(name)).filter(|value| !value.is_empty())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.settings.keys().copied()
    }

    /// The settings that the new file does not obey, each with its owner.
    pub(super) fn unused(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let unused = self.settings.iter().filter(|(_, setting)| !setting.is_used.get());
        unused.map(|(name, setting)| (*name, setting.owner))
    }

    /// Adds a setting, unless an earlier one has its name.
    pub(super) fn add(&mut self, name: &'a str, value: &'a str, owner: &'a str) {
        self.settings.entry(name).or_insert(Setting { value, owner, is_used: Cell::new(false) });
    }

    /// Adds those of an owner's sets. The set with the highest score comes first, and the first value counts.
    pub(super) fn add_sets(
        &mut self,
        mut sets: Vec<CibElement<'a>>,
        owner: &'a str,
        resolve: Resolve<'_, 'a>,
    ) {
        sets.sort_by_key(|set| Reverse(parse_score(set.attribute("score"))));
        for set in sets {
            let is_ruled = set.untracked_children().any(|inner| inner.tag() == "rule");
            for written in set.children("nvpair") {
                let pair = resolve(written);
                let name = written.attribute("name").or_else(|| pair.attribute("name")).unwrap_or_default();
                match pair.attribute("value") {
                    Some(_) if is_ruled => self.rule_dependent.push((name, owner)),
                    Some(value) => self.add(name, value, owner),
                    // Without a value, Pacemaker ignores it.
                    None => {}
                }
            }
            // The message about the settings tells of the rule.
            set.children("rule").for_each(CibElement::mark_reported);
        }
    }
}

/// Finds the element that another one refers to.
pub(super) type Resolve<'f, 'a> = &'f dyn Fn(CibElement<'a>) -> CibElement<'a>;
