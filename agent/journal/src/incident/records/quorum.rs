//! Records of the hosts that a host can reach, and of its quorum.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Quorum, SelfFenced, View, Witness};

use super::super::clocks::clamp_span_ms;
use super::super::grouping::{IncidentFinder, MIN_SILENCE_MS, OpeningKind, RecordRole, Severity};
use super::super::timeline::ImportanceContext;
use super::super::typed_record::VoteState;
use super::super::wording::{format_list, format_votes};
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for View {
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if let Some(lost) = self.lost.iter().find(|lost| lost.incarnation.host == finder.host) {
            finder.hosts_without_contact.insert(record.writer().to_owned());
            let was_silent = clamp_span_ms(lost.silent_ms) >= MIN_SILENCE_MS;
            if was_silent {
                finder.note_silence(record.time_ms - clamp_span_ms(lost.silent_ms));
            }
            let severity = if was_silent { Severity::Serious } else { Severity::Minor };
            return RecordRole::opens(&lost.incarnation.life, severity, OpeningKind::Lasting);
        }
        if self.view.iter().any(|member| member.host == finder.host)
            && finder.hosts_without_contact.remove(record.writer())
        {
            return RecordRole::ClosesIncident;
        }
        // A change in the host's own view (the hosts it can reach) matters only while the host has an open
        // incident. At other times, the change belongs to another host's incident.
        if finder.is_own_record(record) && finder.has_open_incident() {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }

    fn importance(&self, record: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        let host = context.facts.host;
        let is_own_record = context.facts.is_own_record(record);
        if self.lost.iter().any(|lost| lost.incarnation.host == host) {
            return if context.is_by_fence_decider(record) { 9 } else { 6 };
        }
        let is_back = self.lost.is_empty() && self.view.iter().any(|member| member.host == host);
        match (self.lost.is_empty(), is_own_record) {
            (false, true) => 6,
            (false, false) => 3,
            (true, false) if is_back => 5,
            (true, _) => 2,
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        let others = self.view.iter().map(|member| member.host.as_str()).filter(|name| *name != writer);
        let others = format_list(others, "no other host");
        let lost = self.lost.iter().map(|lost| match clamp_span_ms(lost.silent_ms) {
            // The host did not time out: it announced its departure, or a peer reported it as lost.
            0..MIN_SILENCE_MS => lost.incarnation.to_string(),
            silent_ms => {
                format!("{} (unreachable for {})", lost.incarnation, format_precise_duration(silent_ms))
            }
        });
        let lost: Vec<String> = lost.collect();
        if lost.is_empty() {
            format!("{writer} can now reach {others}")
        } else {
            format!("{writer} loses contact with {}, and can reach {others}", lost.join(", "))
        }
    }
}

impl IncidentRecord for Quorum {
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.begins_quorum_outage {
            finder.note_silence(record.time_ms);
            RecordRole::opens_lasting(&record.line.incarnation)
        } else if self.quorate && finder.is_own_record(record) && finder.hosts_without_contact.is_empty() {
            RecordRole::ClosesIncident
        } else {
            finder.joins_if_involved(record)
        }
    }

    fn importance(&self, record: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        let by_decider = context.is_by_fence_decider(record);
        match self.quorate {
            true if by_decider => 7,
            true => 2,
            false if by_decider || context.facts.is_own_record(record) => 7,
            false => 4,
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        let state = if self.quorate { "has quorum" } else { "has NO quorum" };
        let voters = format_list(self.votes.iter().map(|member| member.host.as_str()), "none");
        format!("{writer} {state} with {} ({voters})", format_votes(&VoteState::Counted(self)))
    }
}

impl IncidentRecord for Witness {
    const IMPORTANCE: u8 = 5;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        finder.joins_if_involved(record)
    }
}

impl IncidentRecord for SelfFenced {
    const IMPORTANCE: u8 = 9;

    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if finder.is_own_record(record) {
            RecordRole::opens_lasting(&record.line.incarnation)
        } else {
            finder.joins_if_involved(record)
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} kills its own workloads: {}", self.reason)
    }
}
