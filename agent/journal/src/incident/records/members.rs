//! Records of the members of the cluster, and of a host that starts, joins and leaves.

use palisade_core::record::{
    Admitted, Away, Electorate, Founded, Left, Lock, NamedIncarnation, Reboots, Started,
};

use super::super::grouping::{IncidentFinder, RecordRole};
use super::super::timeline::{ImportanceContext, MAX_IMPORTANCE};
use super::super::wording::format_list;
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Started {
    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if !finder.is_own_record(at) {
            RecordRole::Unrelated
        } else if self.resumed {
            RecordRole::opens_transient(&at.line.incarnation)
        } else if let Some(life) = finder.unended_incarnation(at) {
            RecordRole::opens_lasting(&life)
        } else {
            // A new life, to which nothing has happened.
            RecordRole::ClosesIncident
        }
    }

    fn weight(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        if self.resumed { 6 } else { 5 }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        if self.resumed {
            format!("the agent on {writer} is back, and its workloads kept running")
        } else {
            format!("the agent on {writer} starts")
        }
    }
}

impl IncidentRecord for Lock {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::Unrelated
    }
}

impl IncidentRecord for Founded {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::Unrelated
    }
}

impl IncidentRecord for Admitted {
    const WEIGHT: u8 = 5;

    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(at) { RecordRole::ClosesIncident } else { RecordRole::Unrelated }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} becomes a cluster member")
    }
}

impl IncidentRecord for Electorate {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let has = |hosts: &[NamedIncarnation]| hosts.iter().any(|who| who.host == finder.host);
        if has(&self.joined) {
            RecordRole::ClosesIncident
        } else if has(&self.removed) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }

    fn weight(&self, _: &TimedRecord, weights: &ImportanceContext<'_>) -> u8 {
        if self.joined.iter().any(|who| who.host == weights.facts.host) { 6 } else { 3 }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let named = |title: &str, hosts: &[NamedIncarnation]| {
            let names = format_list(hosts.iter().map(|who| who.host.as_str()), "");
            (!hosts.is_empty()).then(|| format!("{title}: {names}"))
        };
        let joined = named("new cluster members", &self.joined);
        let removed = named("no longer members", &self.removed);
        let changes: Vec<String> = joined.into_iter().chain(removed).collect();
        format!("{}; members in all: {}", changes.join("; "), self.member_count)
    }
}

impl IncidentRecord for Left {
    const WEIGHT: u8 = 9;

    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(at) {
            RecordRole::opens_lasting(&at.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }
}

impl IncidentRecord for Reboots {
    const WEIGHT: u8 = MAX_IMPORTANCE;

    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(at) {
            RecordRole::opens_lasting(&at.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }
}

impl IncidentRecord for Away {
    const WEIGHT: u8 = 6;

    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(at) {
            RecordRole::opens_transient(&at.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} announces a restart of its agent")
    }
}
