//! Reads the events of a simulated year from `tests/year/events`, and chooses among them. An event is a list
//! of scenario steps with placeholders such as `{host}`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;

use serde::Deserialize;

use super::judges::Judge;
use super::{HOSTS, folder};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::random::Random;
use crate::lab::shell;

/// All events by name.
pub(super) struct EventTable(BTreeMap<String, YearEvent>);

/// One event. `tests/year/README.md` describes the keys.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct YearEvent {
    choose: BTreeMap<String, Vec<String>>,
    pub(super) steps: String,
    pub(super) repair: String,
    #[serde(rename = "borne")]
    pub(super) must_be_harmless: bool,
    #[serde(rename = "quiet")]
    pub(super) is_silent_damage: bool,
    /// How many copies of the event the deck has.
    times: Option<usize>,
    /// A known bug. The event is not drawn until that bug is fixed.
    waits_for: Option<String>,
    /// For an event that breaks a rule on purpose, the check that must fail.
    fails: Option<Judge>,
    pub(super) undo: String,
}

/// The values of the placeholders in the steps of one event.
#[derive(Default)]
pub(super) struct Placeholders(BTreeMap<String, String>);

impl EventTable {
    pub(super) fn read() -> Result<Self> {
        let (folder, mut table) = (folder().join("events"), BTreeMap::new());
        for file in fs::read_dir(&folder).context(folder.display())? {
            let path = file.context(folder.display())?.path();
            let events: BTreeMap<String, YearEvent> =
                toml::from_str(&shell::read(&path)?).context(path.display())?;
            for (name, event) in events {
                if table.insert(name.clone(), event).is_some() {
                    return Err(LabError::new(format!("two events have the name {name}. Rename one")));
                }
            }
        }
        Ok(Self(table))
    }

    pub(super) fn find(&self, name: &str) -> Result<YearEvent> {
        self.0.get(name).cloned().context(format!("the event {name}"))
    }

    /// Draws `count` events as from a shuffled deck of cards, so that a long year includes every event.
    /// Events that break a rule on purpose, and those that wait for a bug fix, are left out.
    pub(super) fn draw_shuffled(
        &self,
        count: usize,
        random: &mut Random,
    ) -> Result<Vec<(&String, &YearEvent)>> {
        let eligible = self.0.iter().filter(|(_, event)| event.fails.is_none() && event.waits_for.is_none());
        let deck: Vec<_> = eligible.flat_map(|card| vec![card; card.1.times.unwrap_or(1)]).collect();
        deck.first().context("an event")?;
        let mut dealt = Vec::new();
        while dealt.len() < count {
            let mut shuffled = deck.clone();
            shuffled.sort_by_cached_key(|_| random.below(u64::MAX));
            dealt.extend(shuffled);
        }
        dealt.truncate(count);
        Ok(dealt)
    }

    /// The events that break a rule on purpose, each with the judge (check) that must detect the violation.
    pub(super) fn sabotage_events(&self) -> impl Iterator<Item = (&String, &YearEvent, Judge)> {
        self.0.iter().filter_map(|(name, event)| Some((name, event, event.fails?)))
    }
}

impl YearEvent {
    /// Chooses the values of the event's placeholders. `host` is the host of the chosen `workload`, or a
    /// random host if the event has no workload.
    pub(super) fn choose_placeholders(
        &self,
        random: &mut Random,
        host_of: impl Fn(&str) -> Result<&'static str>,
    ) -> Result<Placeholders> {
        let mut placeholders = BTreeMap::new();
        for (name, values) in &self.choose {
            placeholders.insert(name.clone(), random.choose(values)?.clone());
        }
        let host = match placeholders.get("workload") {
            Some(workload) => host_of(workload)?,
            None => random.choose(&HOSTS)?,
        };
        let other = HOSTS.into_iter().find(|other| *other != host).context("another host")?;
        placeholders
            .extend([("host", host), ("other", other)].map(|(name, host)| (name.into(), host.into())));
        Ok(Placeholders(placeholders))
    }
}

impl Placeholders {
    pub(super) fn substitute(&self, steps: &str) -> String {
        self.0
            .iter()
            .fold(steps.to_owned(), |steps, (name, value)| steps.replace(&format!("{{{name}}}"), value))
    }
}

impl Display for Placeholders {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries =
            self.0.iter().filter(|(name, _)| *name != "other").map(|(name, value)| format!("{name} {value}"));
        out.write_str(&entries.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenario::parse::parse;

    /// Without this test, a misspelt step would be found only when a seed draws its event, after half an
    /// hour.
    #[test]
    fn every_event_parses_as_scenario_steps() {
        for (name, event) in EventTable::read().unwrap().0 {
            for seed in 0..20 {
                let placeholders = event.choose_placeholders(&mut Random::new(seed), |_| Ok("a")).unwrap();
                let steps = placeholders.substitute(&[&*event.steps, &event.repair, &event.undo].join("\n"));
                assert!(!parse(&steps).context(&name).unwrap().is_empty(), "{name}");
                assert!(!steps.replace("${", "").contains('{'), "{name} has an unknown name: {steps}");
            }
        }
    }

    #[test]
    fn a_long_year_draws_exactly_the_eligible_events() {
        let table = EventTable::read().unwrap();
        let dealt = table.draw_shuffled(2 * table.0.len(), &mut Random::new(1)).unwrap();
        let dealt: BTreeSet<&String> = dealt.into_iter().map(|(name, _)| name).collect();
        for (name, event) in &table.0 {
            assert_eq!(dealt.contains(name), event.fails.is_none() && event.waits_for.is_none(), "{name}");
        }
    }

    #[test]
    fn every_judge_has_a_sabotage_event() {
        let table = EventTable::read().unwrap();
        for judge in Judge::ALL {
            assert!(table.sabotage_events().any(|(_, _, fails)| fails == judge), "{judge}");
        }
    }
}
