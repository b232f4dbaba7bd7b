//! The guests that run in a host's libvirt, and belong to no workload. They serve for warnings, and no decision of the engine depends on them.

use serde::{Deserialize, Serialize};

use super::{DepartureKind, Status, join_with_and};

/// Follows each sentence about guests that are not ignored.
const REMEDY: &str = "Run `palisade guest add --all`, or `palisade guest ignore NAME` for a guest that is meant to be unprotected";

/// What a host has read from its libvirt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnprotectedGuestsReading {
    /// These guests run there.
    Running(Vec<UnprotectedGuest>),
    /// The reading has failed, for this reason.
    Unreadable(String),
}

/// A running guest that no other host would start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnprotectedGuest {
    /// Its name in libvirt.
    pub name: String,
    /// Whether an operator has marked it as meant to be unprotected.
    pub is_ignored: bool,
}

/// The unprotected guests of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUnprotectedGuests {
    /// The host.
    pub host: String,
    /// `None`: the host has not answered, or runs a version before 0.5.0.
    pub guests: Option<UnprotectedGuestsReading>,
}

impl HostUnprotectedGuests {
    /// The names of the guests that are ignored, or of those that are not.
    #[must_use]
    pub fn names(&self, is_ignored: bool) -> Vec<&str> {
        let Some(UnprotectedGuestsReading::Running(guests)) = &self.guests else { return Vec::new() };
        guests
            .iter()
            .filter(|guest| guest.is_ignored == is_ignored)
            .map(|guest| guest.name.as_str())
            .collect()
    }

    /// The guests that need an operator's decision, and what becomes of them if the host goes like this.
    #[must_use]
    pub fn warning(&self, departure: Option<DepartureKind>) -> Option<String> {
        let host = &self.host;
        if let Some(UnprotectedGuestsReading::Unreadable(why)) = &self.guests {
            return Some(format!("{host} cannot tell whether it runs unprotected guests: {why}"));
        }
        self.runs(false, departure).map(|runs| format!("{runs}. {REMEDY}"))
    }

    /// What an operator should know besides the [warning](Self::warning). A host of an earlier release must not hold up its own upgrade.
    #[must_use]
    pub fn note(&self, departure: DepartureKind) -> Option<String> {
        match self.guests {
            Some(_) => self.runs(true, Some(departure)),
            None => Some(self.describe_unreported()),
        }
    }

    /// The sentence about a host whose guests are unknown.
    #[must_use]
    pub fn describe_unreported(&self) -> String {
        format!("{} has not reported whether it runs unprotected guests", self.host)
    }

    fn runs(&self, is_ignored: bool, departure: Option<DepartureKind>) -> Option<String> {
        let names = self.names(is_ignored);
        let kind = if is_ignored { "ignored" } else { "unprotected" };
        let guests = if names.len() == 1 { "guest" } else { "guests" };
        let fate = match departure {
            None => "",
            Some(DepartureKind::Drain) => ", which a drain does not move",
            Some(
                DepartureKind::Leave
                | DepartureKind::Crash
                | DepartureKind::Drill
                | DepartureKind::PowerOutage,
            ) => ", which would stop with the host",
        };
        (!names.is_empty())
            .then(|| format!("{} runs the {kind} {guests} {}{fate}", self.host, join_with_and(&names)))
    }
}

impl Status {
    /// The unprotected guests of a host, as far as this status has them.
    #[must_use]
    pub fn unprotected_on(&self, host: &str) -> HostUnprotectedGuests {
        let guests = self.host_named(host).and_then(|host| host.unprotected_guests.clone());
        HostUnprotectedGuests { host: host.to_owned(), guests }
    }

    /// The unprotected guests of each host.
    pub fn unprotected_by_host(&self) -> impl Iterator<Item = HostUnprotectedGuests> {
        self.hosts.iter().map(|host| self.unprotected_on(&host.name))
    }

    /// Adds the unprotected guests that another host reports of itself.
    pub fn merge_unprotected_from(&mut self, there: &Self) {
        if let Some(host) = self.hosts.iter_mut().find(|host| host.name == there.host) {
            host.unprotected_guests = there.unprotected_on(&there.host).guests;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Forecast, QuorumForecast, VoteSufficiency};

    fn running(guests: &[(&str, bool)]) -> Option<UnprotectedGuestsReading> {
        let guest = |(name, is_ignored): &(&str, bool)| UnprotectedGuest {
            name: (*name).to_owned(),
            is_ignored: *is_ignored,
        };
        Some(UnprotectedGuestsReading::Running(guests.iter().map(guest).collect()))
    }

    fn prediction(departure: DepartureKind, guests: Option<UnprotectedGuestsReading>) -> Forecast {
        Forecast {
            departing_hosts: vec!["a".to_owned()],
            departure,
            quorum: QuorumForecast {
                survivors: Vec::new(),
                votes: VoteSufficiency::Enough,
                margin: 1,
                margin_before: 2,
            },
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: Vec::new(),
            unprotected_guests: vec![HostUnprotectedGuests { host: "a".to_owned(), guests }],
        }
    }

    #[test]
    fn a_guest_that_is_not_ignored_speaks_against_a_reboot_and_a_drill() {
        let unreadable = Some(UnprotectedGuestsReading::Unreadable("no permission".to_owned()));
        for (departure, guests, objections, notes) in [
            (DepartureKind::Leave, running(&[]), 0, 0),
            (DepartureKind::Leave, running(&[("new", false), ("lab", true)]), 1, 1),
            (DepartureKind::Leave, running(&[("lab", true)]), 0, 1),
            (DepartureKind::Leave, unreadable, 1, 0),
            (DepartureKind::Leave, None, 0, 1),
            (DepartureKind::Drill, running(&[("new", false)]), 1, 0),
            (DepartureKind::Drain, running(&[("new", false)]), 0, 1),
            (DepartureKind::Crash, running(&[("new", false)]), 0, 1),
            (DepartureKind::PowerOutage, running(&[("new", false)]), 0, 1),
        ] {
            let prediction = prediction(departure, guests);
            assert_eq!(
                (prediction.objections().len(), prediction.notes().len()),
                (objections, notes),
                "{prediction:?}"
            );
            assert_eq!(prediction.is_safe(), objections == 0);
            assert_eq!(prediction.findings().iter().all(|finding| finding.is_met), objections == 0);
        }
    }

    #[test]
    fn the_answer_names_each_guest() {
        let prediction =
            prediction(DepartureKind::Leave, running(&[("erp", false), ("lab", true), ("new", false)]));
        assert_eq!(
            prediction.objections(),
            [format!("a runs the unprotected guests erp and new, which would stop with the host. {REMEDY}")]
        );
        assert_eq!(prediction.notes(), ["a runs the ignored guest lab, which would stop with the host"]);
    }
}
