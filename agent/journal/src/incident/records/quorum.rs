//! Records of the hosts that a host can reach, and of its quorum.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Quorum, SelfFenced, View, Witness};

use super::super::clocks::span_ms;
use super::super::extent::{Finder, Kind, Role, SILENT_MS};
use super::super::fact::Votes;
use super::super::step::Weights;
use super::super::words::{list, votes};
use super::{InStory, Moment};

impl InStory for View {
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if let Some(lost) = self.lost.iter().find(|lost| lost.incarnation.host == finder.host) {
            finder.lost_by.insert(at.writer().to_owned());
            let was_silent = span_ms(lost.silent_ms) >= SILENT_MS;
            if was_silent {
                finder.falls_silent(at.ms - span_ms(lost.silent_ms));
            }
            return Role::opens(&lost.incarnation.life, was_silent, Kind::Lasts);
        }
        if self.view.iter().any(|who| who.host == finder.host) && finder.lost_by.remove(at.writer()) {
            return Role::Settles;
        }
        // After the host's own incident, its changes of the view belong to the incidents of other hosts.
        if finder.is_own(at) && finder.goes_on() { Role::Joins } else { Role::Unrelated }
    }

    fn weight(&self, at: &Moment, weights: &Weights<'_>) -> u8 {
        let (host, own) = (weights.facts.host, weights.facts.own(at));
        if self.lost.iter().any(|lost| lost.incarnation.host == host) {
            return if weights.is_by_decider(at) { 9 } else { 6 };
        }
        let is_back = self.lost.is_empty() && self.view.iter().any(|who| who.host == host);
        match (self.lost.is_empty(), own) {
            (false, true) => 6,
            (false, false) => 3,
            (true, false) if is_back => 5,
            (true, _) => 2,
        }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        let others = self.view.iter().map(|who| who.host.as_str()).filter(|name| *name != writer);
        let others = list(others, "no other host");
        let lost = self.lost.iter().map(|lost| match span_ms(lost.silent_ms) {
            // The host announced that it leaves, or other hosts reported it.
            0..SILENT_MS => lost.incarnation.to_string(),
            silent => format!("{} (unreachable for {})", lost.incarnation, format_precise_duration(silent)),
        });
        let lost: Vec<String> = lost.collect();
        if lost.is_empty() {
            format!("{writer} can now reach {others}")
        } else {
            format!("{writer} loses {}, and now reaches {others}", lost.join(", "))
        }
    }
}

impl InStory for Quorum {
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.begins_outage {
            finder.falls_silent(at.ms);
            Role::lasts(&at.entry.life)
        } else if self.quorate && finder.is_own(at) && finder.lost_by.is_empty() {
            Role::Settles
        } else {
            finder.joins_if_involved(at)
        }
    }

    fn weight(&self, at: &Moment, weights: &Weights<'_>) -> u8 {
        let by_decider = weights.is_by_decider(at);
        match self.quorate {
            true if by_decider => 7,
            true => 2,
            false if by_decider || weights.facts.own(at) => 7,
            false => 4,
        }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        let has = if self.quorate { "has a quorum" } else { "has NO quorum" };
        let by = list(self.votes.iter().map(|who| who.host.as_str()), "none");
        format!("{writer} {has}, votes: {} ({by})", votes(&Votes::Counted(self)))
    }
}

impl InStory for Witness {
    const WEIGHT: u8 = 5;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        finder.joins_if_involved(at)
    }
}

impl InStory for SelfFenced {
    const WEIGHT: u8 = 9;

    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if finder.is_own(at) { Role::lasts(&at.entry.life) } else { finder.joins_if_involved(at) }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        format!("{writer} kills its own workloads: {}", self.reason)
    }
}
