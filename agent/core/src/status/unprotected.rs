//! Warns about virtual machines that Palisade does not manage.
//!
//! A *guest* is a virtual machine under libvirt. A guest is *unprotected* if it belongs to no workload, so
//! that no other host would restart it. An operator can mark such a guest as *ignored* to show that this is
//! intended. The engine's decisions do not depend on this module.

use serde::{Deserialize, Serialize};

use super::{DepartureKind, Status, join_with_and};

/// The advice that follows each warning about unprotected guests.
const REMEDY: &str = "Run `palisade guest add --all`, or `palisade guest ignore NAME` for a guest that is meant to be unprotected";

/// The result of asking a host's libvirt for its unprotected guests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnprotectedGuestsReading {
    /// These unprotected guests are running on the host.
    Running(Vec<UnprotectedGuest>),
    /// The query failed with this error.
    Unreadable(String),
}

/// A running guest that no other host would start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnprotectedGuest {
    /// The guest's name in libvirt.
    pub name: String,
    /// Whether an operator has marked the guest as intentionally unprotected.
    pub is_ignored: bool,
}

/// The unprotected guests of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUnprotectedGuests {
    /// The host's name.
    pub host: String,
    /// The host's report. `None` if the host has not answered, or runs a version before 0.5.0.
    pub guests: Option<UnprotectedGuestsReading>,
}

impl HostUnprotectedGuests {
    /// Returns the names of the guests whose `is_ignored` flag has the given value.
    #[must_use]
    pub fn names(&self, is_ignored: bool) -> Vec<&str> {
        let Some(UnprotectedGuestsReading::Running(guests)) = &self.guests else { return Vec::new() };
        guests
            .iter()
            .filter(|guest| guest.is_ignored == is_ignored)
            .map(|guest| guest.name.as_str())
            .collect()
    }

    /// Returns a warning if the host runs unprotected guests that are not ignored, or cannot check for them.
    /// If `departure` is given, the warning also says how the departure would affect these guests.
    #[must_use]
    pub fn warning(&self, departure: Option<DepartureKind>) -> Option<String> {
        let host = &self.host;
        if let Some(UnprotectedGuestsReading::Unreadable(error)) = &self.guests {
            return Some(format!("{host} cannot tell whether it runs unprotected guests: {error}"));
        }
        self.describe_guests(false, departure).map(|description| format!("{description}. {REMEDY}"))
    }

    /// Returns a remark about ignored guests, or about a missing report.
    ///
    /// A missing report is not a [warning](Self::warning), because a warning blocks a planned reboot. Hosts
    /// with an older release never send a report, and could then not be rebooted for their upgrade.
    #[must_use]
    pub fn note(&self, departure: DepartureKind) -> Option<String> {
        match self.guests {
            Some(_) => self.describe_guests(true, Some(departure)),
            None => Some(self.describe_unreported()),
        }
    }

    /// Returns the message for a host that has not reported its unprotected guests.
    #[must_use]
    pub fn describe_unreported(&self) -> String {
        format!("{} has not reported whether it runs unprotected guests", self.host)
    }

    /// Describes the guests whose `is_ignored` flag has the given value. Returns `None` if there are none.
    fn describe_guests(&self, is_ignored: bool, departure: Option<DepartureKind>) -> Option<String> {
        let names = self.names(is_ignored);
        if names.is_empty() {
            return None;
        }
        let kind = if is_ignored { "ignored" } else { "unprotected" };
        let noun = if names.len() == 1 { "guest" } else { "guests" };
        let consequence = match departure {
            None => "",
            Some(DepartureKind::Drain) => ", which a drain does not move",
            Some(
                DepartureKind::Leave
                | DepartureKind::Crash
                | DepartureKind::Drill
                | DepartureKind::PowerOutage,
            ) => ", which would stop with the host",
        };
        Some(format!("{} runs the {kind} {noun} {}{consequence}", self.host, join_with_and(&names)))
    }
}

impl Status {
    /// Returns the unprotected guests of `host`, as far as this status contains them.
    #[must_use]
    pub fn unprotected_on(&self, host: &str) -> HostUnprotectedGuests {
        let guests = self.host_named(host).and_then(|host| host.unprotected_guests.clone());
        HostUnprotectedGuests { host: host.to_owned(), guests }
    }

    /// Returns the unprotected guests of each host.
    pub fn unprotected_by_host(&self) -> impl Iterator<Item = HostUnprotectedGuests> {
        self.hosts.iter().map(|host| self.unprotected_on(&host.name))
    }

    /// Copies the unprotected guests of another host from that host's own status.
    pub fn merge_unprotected_from(&mut self, peer: &Self) {
        if let Some(host) = self.hosts.iter_mut().find(|host| host.name == peer.host) {
            host.unprotected_guests = peer.unprotected_on(&peer.host).guests;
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

    fn forecast(departure: DepartureKind, guests: Option<UnprotectedGuestsReading>) -> Forecast {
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
    fn unprotected_guest_blocks_a_reboot_or_drill_unless_it_is_ignored() {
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
            let forecast = forecast(departure, guests);
            assert_eq!(
                (forecast.objections().len(), forecast.notes().len()),
                (objections, notes),
                "{forecast:?}"
            );
            assert_eq!(forecast.is_safe(), objections == 0);
            assert_eq!(forecast.findings().iter().all(|finding| finding.is_met), objections == 0);
        }
    }

    #[test]
    fn objections_and_notes_name_each_guest() {
        let forecast =
            forecast(DepartureKind::Leave, running(&[("erp", false), ("lab", true), ("new", false)]));
        assert_eq!(
            forecast.objections(),
            [format!("a runs the unprotected guests erp and new, which would stop with the host. {REMEDY}")]
        );
        assert_eq!(forecast.notes(), ["a runs the ignored guest lab, which would stop with the host"]);
    }
}
