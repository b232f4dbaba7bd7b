//! Records of the members of the cluster, and of a host that starts, joins and leaves.

use palisade_core::record::{
    Admitted, Away, Electorate, Founded, Left, Lock, NamedIncarnation, Reboots, Started,
};

use super::super::extent::{Finder, Role};
use super::super::step::{KEY, Weights};
use super::super::words::list;
use super::{InStory, Moment};

impl InStory for Started {
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if !finder.is_own(at) {
            Role::Unrelated
        } else if self.resumed {
            Role::passes(&at.entry.life)
        } else if let Some(life) = finder.life_without_end(at) {
            Role::lasts(&life)
        } else {
            // A new life, to which nothing has happened.
            Role::Settles
        }
    }

    fn weight(&self, _: &Moment, _: &Weights<'_>) -> u8 {
        if self.resumed { 6 } else { 5 }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        if self.resumed {
            format!("the agent on {writer} is back, and its workloads kept running")
        } else {
            format!("the agent on {writer} starts")
        }
    }
}

impl InStory for Lock {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Unrelated
    }
}

impl InStory for Founded {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Unrelated
    }
}

impl InStory for Admitted {
    const WEIGHT: u8 = 5;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.is_own(at) { Role::Settles } else { Role::Unrelated }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        format!("{writer} becomes a cluster member")
    }
}

impl InStory for Electorate {
    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        let has = |hosts: &[NamedIncarnation]| hosts.iter().any(|who| who.host == finder.host);
        if has(&self.joined) {
            Role::Settles
        } else if has(&self.removed) {
            Role::Joins
        } else {
            Role::Unrelated
        }
    }

    fn weight(&self, _: &Moment, weights: &Weights<'_>) -> u8 {
        if self.joined.iter().any(|who| who.host == weights.facts.host) { 6 } else { 3 }
    }

    fn step(&self, _: &str, _: &str) -> String {
        let named = |title: &str, hosts: &[NamedIncarnation]| {
            let names = list(hosts.iter().map(|who| who.host.as_str()), "");
            (!hosts.is_empty()).then(|| format!("{title}: {names}"))
        };
        let joined = named("new cluster members", &self.joined);
        let removed = named("no longer members", &self.removed);
        let changes: Vec<String> = joined.into_iter().chain(removed).collect();
        format!("{}; members in all: {}", changes.join("; "), self.member_count)
    }
}

impl InStory for Left {
    const WEIGHT: u8 = 9;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.is_own(at) { Role::lasts(&at.entry.life) } else { Role::Unrelated }
    }
}

impl InStory for Reboots {
    const WEIGHT: u8 = KEY;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.is_own(at) { Role::lasts(&at.entry.life) } else { Role::Unrelated }
    }
}

impl InStory for Away {
    const WEIGHT: u8 = 6;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.is_own(at) { Role::passes(&at.entry.life) } else { Role::Unrelated }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        format!("{writer} announces a restart of its agent")
    }
}
