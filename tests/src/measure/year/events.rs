//! The table of events, which is read from the files in `tests/year/events`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;

use serde::Deserialize;

use super::judges::Judge;
use super::{HOSTS, folder};
use crate::lab::random::Random;
use crate::lab::shell;
use crate::lab::trouble::{Context, Result, Trouble};

/// All events by name.
pub(super) struct Table(BTreeMap<String, Event>);

/// `tests/year/README.md` describes the keys.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Event {
    choose: BTreeMap<String, Vec<String>>,
    pub(super) steps: String,
    pub(super) repair: String,
    pub(super) borne: bool,
    pub(super) quiet: bool,
    times: Option<usize>,
    waits_for: Option<String>,
    fails: Option<Judge>,
    pub(super) undo: String,
}

/// What the names in braces stand for, in the steps of one event.
#[derive(Default)]
pub(super) struct Names(BTreeMap<String, String>);

impl Table {
    pub(super) fn read() -> Result<Self> {
        let (folder, mut all) = (folder().join("events"), BTreeMap::new());
        for file in fs::read_dir(&folder).during(folder.display())? {
            let path = file.during(folder.display())?.path();
            let events: BTreeMap<String, Event> =
                toml::from_str(&shell::read(&path)?).during(path.display())?;
            for (name, event) in events {
                if all.insert(name.clone(), event).is_some() {
                    return Err(Trouble::new(format!("two events have the name {name}. Rename one")));
                }
            }
        }
        Ok(Self(all))
    }

    pub(super) fn named(&self, name: &str) -> Result<Event> {
        self.0.get(name).cloned().during(format!("the event {name}"))
    }

    /// Deals as from a shuffled deck of cards, so that a long year has every event.
    pub(super) fn deal(&self, count: usize, random: &mut Random) -> Result<Vec<(&String, &Event)>> {
        let usual = self.0.iter().filter(|(_, event)| event.fails.is_none() && event.waits_for.is_none());
        let deck: Vec<_> = usual.flat_map(|card| vec![card; card.1.times.unwrap_or(1)]).collect();
        deck.first().during("an event")?;
        let mut dealt = Vec::new();
        while dealt.len() < count {
            let mut shuffled = deck.clone();
            shuffled.sort_by_cached_key(|_| random.below(u64::MAX));
            dealt.extend(shuffled);
        }
        dealt.truncate(count);
        Ok(dealt)
    }

    /// The events that break a rule on purpose, each with the judge of that rule.
    pub(super) fn sabotage(&self) -> impl Iterator<Item = (&String, &Event, Judge)> {
        self.0.iter().filter_map(|(name, event)| Some((name, event, event.fails?)))
    }
}

impl Event {
    /// `host` is the host of the chosen `workload`, or any host if the event names no workload.
    pub(super) fn choose(
        &self,
        random: &mut Random,
        host_of: impl Fn(&str) -> Result<&'static str>,
    ) -> Result<Names> {
        let mut names = BTreeMap::new();
        for (name, values) in &self.choose {
            names.insert(name.clone(), random.one_of(values)?.clone());
        }
        let host = match names.get("workload") {
            Some(workload) => host_of(workload)?,
            None => random.one_of(&HOSTS)?,
        };
        let other = HOSTS.into_iter().find(|other| *other != host).during("another host")?;
        names.extend([("host", host), ("other", other)].map(|(name, host)| (name.into(), host.into())));
        Ok(Names(names))
    }
}

impl Names {
    pub(super) fn fill(&self, steps: &str) -> String {
        self.0
            .iter()
            .fold(steps.to_owned(), |steps, (name, value)| steps.replace(&format!("{{{name}}}"), value))
    }
}

impl Display for Names {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let told =
            self.0.iter().filter(|(name, _)| *name != "other").map(|(name, value)| format!("{name} {value}"));
        out.write_str(&told.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenario::parse::parse;

    /// Otherwise a misspelt step shows only in the seed that deals it, after half an hour.
    #[test]
    fn each_event_is_in_the_language_of_scenarios() {
        for (name, event) in Table::read().unwrap().0 {
            for seed in 0..20 {
                let names = event.choose(&mut Random::new(seed), |_| Ok("a")).unwrap();
                let steps = names.fill(&[&*event.steps, &event.repair, &event.undo].join("\n"));
                assert!(!parse(&steps).during(&name).unwrap().is_empty(), "{name}");
                assert!(!steps.replace("${", "").contains('{'), "{name} has an unknown name: {steps}");
            }
        }
    }

    #[test]
    fn a_long_year_has_each_usual_event_and_no_other() {
        let table = Table::read().unwrap();
        let dealt = table.deal(2 * table.0.len(), &mut Random::new(1)).unwrap();
        let dealt: BTreeSet<&String> = dealt.into_iter().map(|(name, _)| name).collect();
        for (name, event) in &table.0 {
            assert_eq!(dealt.contains(name), event.fails.is_none() && event.waits_for.is_none(), "{name}");
        }
    }

    #[test]
    fn the_rule_of_each_judge_is_broken_on_purpose() {
        let table = Table::read().unwrap();
        for judge in Judge::ALL {
            assert!(table.sabotage().any(|(_, _, fails)| fails == judge), "{judge}");
        }
    }
}
