//! The protection that an order takes away. The operator is told beforehand. It never decides whether the order is carried out.

use palisade_proto::{HostId, Incarnation, Time};

use crate::action::Request;
use crate::config::{FencingMode, Workload};
use crate::engine::Engine;
use crate::engine::quorum::WITNESS_PROVEN;
use crate::status;

/// How a host is lost to the workloads that run on it, or that it could take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// It stays a member, and gives its workloads away.
    Drain,
    Maintenance,
    /// It is fenced, or its agent stops.
    Off,
}

impl Engine {
    /// The protection that the cluster loses by this order, a sentence each, as far as this host knows.
    #[must_use]
    pub fn losses(&self, request: &Request, now: Time) -> Vec<String> {
        if !self.is_quorate(now) {
            // The order is refused.
            return Vec::new();
        }
        match request {
            Request::Drain { host, drain: true, .. } if !self.is_drained(*host) => {
                self.stranded_without(*host, Way::Drain)
            }
            Request::Site { site, away: true, .. } => self.kept_at(site),
            Request::Maintain { host, length: Some(_), .. } if !self.is_in_maintenance(*host) => {
                self.lost_with(*host, Way::Maintenance)
            }
            Request::Fence { host, .. } => self.lost_with(*host, Way::Off),
            Request::Arm { disarmed, .. } => {
                let armed = self.cluster.fencing.mode == FencingMode::Enforce;
                let longer = self.disarmed_for(now).is_none_or(|left| left < *disarmed);
                let lost = (armed && longer && disarmed.0 > 0).then(|| {
                    format!(
                        "for {disarmed}, lost hosts are not fenced, and their workloads stay stopped. To end this earlier, run `palisade arm --reason TEXT`"
                    )
                });
                lost.into_iter().collect()
            }
            Request::Desire { workload, run: false, .. } => {
                let needs = |other: &&Workload| {
                    other.start_after.contains(workload)
                        && !self.workloads.desired().stopped.contains(other.id)
                };
                let others =
                    self.cluster.workloads.iter().filter(needs).map(|workload| workload.name.as_str());
                let name = self.what(*workload);
                let told = others.map(|other| {
                    format!(
                        "workload {other} starts after {name}, and keeps running without it. To stop it too, run `palisade workload stop {other} --reason TEXT`"
                    )
                });
                told.collect()
            }
            Request::RebuildCopy { workload, .. } => {
                let lost =
                    self.cluster.workload(*workload).and_then(|workload| self.lost_with_copy(workload));
                lost.into_iter().collect()
            }
            // What is lost can only be told with the facts of the program that keeps the copy.
            Request::AcceptLoss { .. }
            | Request::Drain { .. }
            | Request::Maintain { .. }
            | Request::Desire { run: true, .. }
            | Request::Move { .. }
            | Request::Confirm { .. }
            | Request::Exempt { .. }
            | Request::Kill { .. }
            | Request::CopyTask { .. }
            | Request::Site { away: false, .. }
            | Request::Unfence { .. } => Vec::new(),
        }
    }

    /// The same for the stop of this host's agent.
    #[must_use]
    pub fn losses_of_stop(&self) -> Vec<String> {
        let counts = self.is_quorate(self.now) && !self.is_in_maintenance(self.me.host);
        if counts { self.lost_with(self.me.host, Way::Off) } else { Vec::new() }
    }

    fn lost_with(&self, host: HostId, way: Way) -> Vec<String> {
        self.last_margin(host, way).into_iter().chain(self.stranded_without(host, way)).collect()
    }

    /// Whether the members could lose another host, and could not without this one.
    fn last_margin(&self, host: HostId, way: Way) -> Option<String> {
        let margin = |without: Option<HostId>| {
            let stays = |who: &Incarnation| Some(who.host) != without;
            let needed = self.cluster.needed(self.electorate.living().filter(stays).map(|who| who.host));
            let stand = self.quorum.view().iter().filter(|who| stays(who)).count();
            status::quorum_margin(needed, stand, self.witness_answers())
        };
        if margin(None) <= 0 || margin(Some(host)) > 0 {
            return None;
        }
        let name = self.name(host);
        let rest = self.quorum.view().iter().filter(|who| who.host != host);
        let rest: Vec<&str> = rest.map(|who| self.name(who.host)).collect();
        let effect = match rest.as_slice() {
            [last] => format!("{last} is the only host left. If it fails too, every workload stops"),
            _ => format!(
                "no other host may fail. If one of {} does, no host has a quorum, and no workload is started elsewhere",
                rest.join(", ")
            ),
        };
        let out = self.cluster.hosts.iter().find(|other| self.is_in_maintenance(other.id));
        let remedy = match (out, way) {
            (Some(out), _) => {
                format!("First end the maintenance of {0}: `palisade maintenance off {0}`", out.name)
            }
            (None, Way::Maintenance) => {
                format!("When the work is done, run `palisade maintenance off {name}`")
            }
            (None, Way::Drain | Way::Off) => format!("`palisade status` shows when {name} is a member again"),
        };
        Some(format!("until {name} is back, {effect}. {remedy}"))
    }

    /// The workloads that this host runs, and that no other host could take over.
    fn stranded_without(&self, host: HostId, way: Way) -> Vec<String> {
        let runs_there = |workload: &&Workload| {
            let mut there = self.quorum.view().iter().filter(|who| who.host == host);
            !self.workloads.desired().stopped.contains(workload.id)
                && there.any(|who| self.is_busy(*who, workload.id))
        };
        let there = self.cluster.workloads.iter().filter(runs_there);
        there.filter_map(|workload| self.stranded(workload, host, way)).collect()
    }

    fn stranded(&self, workload: &Workload, host: HostId, way: Way) -> Option<String> {
        // A drained host takes back what no other host can run.
        let takes_back = |who: &Incarnation| {
            way != Way::Drain
                && workload.hosts.contains(&who.host)
                && self.is_drained(who.host)
                && !self.is_in_maintenance(who.host)
        };
        let mut others = self.quorum.view().iter().filter(|who| who.host != host);
        if others.any(|who| self.may_place(workload, *who) || takes_back(who)) {
            return None;
        }
        let (name, lost) = (&workload.name, self.name(host));
        let effect = match way {
            Way::Drain => format!("workload {name} stays on {lost}"),
            Way::Maintenance | Way::Off => {
                format!("workload {name} stops, and stays stopped until {lost} is back")
            }
        };
        let others = workload.hosts.iter().copied().filter(|other| *other != host);
        let (why, remedies): (Vec<String>, Vec<String>) = others.map(|other| self.why_not(other)).unzip();
        let Some(remedy) = remedies.first() else {
            return Some(format!(
                "{effect}, because no other host may run it. To change this, add more `hosts` to the workload in cluster.toml"
            ));
        };
        Some(format!("{effect}, because no other host can run it: {}. {remedy}", why.join(", ")))
    }

    /// Why a host cannot take over a workload, and the command that helps.
    fn why_not(&self, host: HostId) -> (String, String) {
        let name = self.name(host);
        if self.is_in_maintenance(host) {
            let remedy = format!("First end its maintenance with `palisade maintenance off {name}`");
            (format!("{name} is in maintenance"), remedy)
        } else if self.is_drained(host) {
            let remedy = format!("First end its drain with `palisade host undrain {name}`");
            (format!("{name} is drained"), remedy)
        } else if self.quorum.view().iter().any(|who| who.host == host) {
            let remedy = format!("`palisade status` on {name} shows the reason");
            (format!("{name} cannot run it now"), remedy)
        } else {
            let remedy = format!("First repair {name}. `palisade why {name}` shows what happened to it");
            (format!("{name} is not a member"), remedy)
        }
    }

    fn witness_answers(&self) -> bool {
        self.cluster.witness.is_some()
            && self.witness.answered().is_some_and(|at| self.now < at.after(WITNESS_PROVEN))
    }
}
