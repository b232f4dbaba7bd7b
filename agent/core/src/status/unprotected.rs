//! The guests that run in a host's libvirt, and belong to no workload. They serve for warnings, and no decision of the engine depends on them.

use serde::{Deserialize, Serialize};

use super::{Departure, Status, all_of};

/// Follows each sentence about guests that are not ignored.
const REMEDY: &str = "Run `palisade guest add --all`, or `palisade guest ignore NAME` for a guest that is meant to be unprotected";

/// What a host has read from its libvirt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnprotectedGuests {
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
pub struct UnprotectedOn {
    /// The host.
    pub host: String,
    /// `None`: the host has not answered, or runs a version before 0.5.0.
    pub guests: Option<UnprotectedGuests>,
}

impl UnprotectedOn {
    /// The names of the guests that are ignored, or of those that are not.
    #[must_use]
    pub fn names(&self, is_ignored: bool) -> Vec<&str> {
        let Some(UnprotectedGuests::Running(guests)) = &self.guests else { return Vec::new() };
        guests
            .iter()
            .filter(|guest| guest.is_ignored == is_ignored)
            .map(|guest| guest.name.as_str())
            .collect()
    }

    /// The guests that need an operator's decision, and what becomes of them if the host goes like this.
    #[must_use]
    pub fn warning(&self, departure: Option<Departure>) -> Option<String> {
        let host = &self.host;
        if let Some(UnprotectedGuests::Unreadable(why)) = &self.guests {
            return Some(format!("{host} cannot tell whether it runs unprotected guests: {why}"));
        }
        self.runs(false, departure).map(|runs| format!("{runs}. {REMEDY}"))
    }

    /// What an operator should know besides the [warning](Self::warning). A host of an earlier release must not hold up its own upgrade.
    #[must_use]
    pub fn note(&self, departure: Departure) -> Option<String> {
        match self.guests {
            Some(_) => self.runs(true, Some(departure)),
            None => Some(self.unreported()),
        }
    }

    /// The sentence about a host whose guests are unknown.
    #[must_use]
    pub fn unreported(&self) -> String {
        format!("{} has not reported whether it runs unprotected guests", self.host)
    }

    fn runs(&self, is_ignored: bool, departure: Option<Departure>) -> Option<String> {
        let names = self.names(is_ignored);
        let kind = if is_ignored { "ignored" } else { "unprotected" };
        let guests = if names.len() == 1 { "guest" } else { "guests" };
        let fate = match departure {
            None => "",
            Some(Departure::Drain) => ", which a drain does not move",
            Some(Departure::Leave | Departure::Crash | Departure::Drill | Departure::Outage) => {
                ", which would stop with the host"
            }
        };
        (!names.is_empty())
            .then(|| format!("{} runs the {kind} {guests} {}{fate}", self.host, all_of(&names)))
    }
}

impl Status {
    /// The unprotected guests of a host, as far as this status has them.
    #[must_use]
    pub fn unprotected_on(&self, host: &str) -> UnprotectedOn {
        let guests = self.host_named(host).and_then(|host| host.unprotected_guests.clone());
        UnprotectedOn { host: host.to_owned(), guests }
    }

    /// The unprotected guests of each host.
    pub fn unprotected(&self) -> impl Iterator<Item = UnprotectedOn> {
        self.hosts.iter().map(|host| self.unprotected_on(&host.name))
    }

    /// Adds the unprotected guests that another host reports of itself.
    pub fn add_unprotected_of(&mut self, there: &Self) {
        if let Some(host) = self.hosts.iter_mut().find(|host| host.name == there.host) {
            host.unprotected_guests = there.unprotected_on(&there.host).guests;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{PredictedQuorum, Prediction, Votes};

    fn running(guests: &[(&str, bool)]) -> Option<UnprotectedGuests> {
        let guest = |(name, is_ignored): &(&str, bool)| UnprotectedGuest {
            name: (*name).to_owned(),
            is_ignored: *is_ignored,
        };
        Some(UnprotectedGuests::Running(guests.iter().map(guest).collect()))
    }

    fn prediction(departure: Departure, guests: Option<UnprotectedGuests>) -> Prediction {
        Prediction {
            hosts: vec!["a".to_owned()],
            departure,
            quorum: PredictedQuorum {
                survivors: Vec::new(),
                votes: Votes::Enough,
                margin: 1,
                margin_before: 2,
            },
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: Vec::new(),
            unprotected: vec![UnprotectedOn { host: "a".to_owned(), guests }],
        }
    }

    #[test]
    fn a_guest_that_is_not_ignored_speaks_against_a_reboot_and_a_drill() {
        let unreadable = Some(UnprotectedGuests::Unreadable("no permission".to_owned()));
        for (departure, guests, objections, notes) in [
            (Departure::Leave, running(&[]), 0, 0),
            (Departure::Leave, running(&[("new", false), ("lab", true)]), 1, 1),
            (Departure::Leave, running(&[("lab", true)]), 0, 1),
            (Departure::Leave, unreadable, 1, 0),
            (Departure::Leave, None, 0, 1),
            (Departure::Drill, running(&[("new", false)]), 1, 0),
            (Departure::Drain, running(&[("new", false)]), 0, 1),
            (Departure::Crash, running(&[("new", false)]), 0, 1),
            (Departure::Outage, running(&[("new", false)]), 0, 1),
        ] {
            let prediction = prediction(departure, guests);
            assert_eq!(
                (prediction.objections().len(), prediction.notes().len()),
                (objections, notes),
                "{prediction:?}"
            );
            assert_eq!(prediction.holds(), objections == 0);
            assert_eq!(prediction.findings().iter().all(|finding| finding.holds), objections == 0);
        }
    }

    #[test]
    fn the_answer_names_each_guest() {
        let prediction =
            prediction(Departure::Leave, running(&[("erp", false), ("lab", true), ("new", false)]));
        assert_eq!(
            prediction.objections(),
            [format!("a runs the unprotected guests erp and new, which would stop with the host. {REMEDY}")]
        );
        assert_eq!(prediction.notes(), ["a runs the ignored guest lab, which would stop with the host"]);
    }
}
