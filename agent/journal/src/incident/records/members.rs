//! Records of the members of the cluster, and of a host that starts, joins and leaves.

use palisade_core::record::{
    Admitted, Away, Electorate, Founded, Left, Lock, NamedIncarnation, Reboots, Started,
};

use super::super::grouping::{IncidentFinder, RecordRole};
use super::super::timeline::{ImportanceContext, MAX_IMPORTANCE};
use super::super::wording::format_list;
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Started {
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if !finder.is_own_record(record) {
            RecordRole::Unrelated
        } else if self.resumed {
            RecordRole::opens_transient(&record.line.incarnation)
        } else if let Some(incarnation) = finder.incarnation_with_unexplained_end(record) {
            RecordRole::opens_lasting(&incarnation)
        } else {
            // The host has started afresh, and earlier records already explain why it went down.
            RecordRole::ClosesIncident
        }
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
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
    const IMPORTANCE: u8 = 5;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(record) { RecordRole::ClosesIncident } else { RecordRole::Unrelated }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} becomes a cluster member")
    }
}

impl IncidentRecord for Electorate {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let includes_host =
            |hosts: &[NamedIncarnation]| hosts.iter().any(|member| member.host == finder.host);
        if includes_host(&self.joined) {
            RecordRole::ClosesIncident
        } else if includes_host(&self.removed) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }

    fn importance(&self, _: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        if self.joined.iter().any(|member| member.host == context.facts.host) { 6 } else { 3 }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let mut changes = Vec::new();
        for (title, hosts) in [("new cluster members", &self.joined), ("no longer members", &self.removed)] {
            if !hosts.is_empty() {
                let names = format_list(hosts.iter().map(|member| member.host.as_str()), "");
                changes.push(format!("{title}: {names}"));
            }
        }
        format!("{}; total members: {}", changes.join("; "), self.member_count)
    }
}

impl IncidentRecord for Left {
    const IMPORTANCE: u8 = 9;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(record) {
            RecordRole::opens_lasting(&record.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }
}

impl IncidentRecord for Reboots {
    const IMPORTANCE: u8 = MAX_IMPORTANCE;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(record) {
            RecordRole::opens_lasting(&record.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }
}

impl IncidentRecord for Away {
    const IMPORTANCE: u8 = 6;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(record) {
            RecordRole::opens_transient(&record.line.incarnation)
        } else {
            RecordRole::Unrelated
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} announces a restart of its agent")
    }
}
