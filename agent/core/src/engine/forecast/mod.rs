//! The one forecast: what happens if these hosts go now?
//!
//! It counts the heartbeats, and what each host that stays reports of itself in its status. So every member gives the same answer.
//! Never: a change of the engine, or a "yes" that rests on a fact which no host has reported.

mod copies;
mod fences;
mod quorum;
mod workloads;

use palisade_proto::{HostId, Incarnation, Time};

use crate::config::Workload;
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{
    Concern, Departure, PredictedQuorum, Prediction, StartRefusal, Status, Votes, WorkloadStatus,
};

/// The alarms of a host that would not be admitted after a reboot.
const KEEP_OUT: [AlarmCode; 2] = [AlarmCode::ConfigurationRefused, AlarmCode::HostNotArmed];

/// One question, with the facts for its answer.
struct Forecast<'a> {
    engine: &'a Engine,
    hosts: &'a [HostId],
    departure: Departure,
    /// The status of each member that has answered. `None`: no member was asked.
    reports: Option<&'a [Status]>,
    /// The members that stay, the coordinator first.
    survivors: Vec<Incarnation>,
    /// The lives of `hosts` that may run workloads.
    lives: Vec<Incarnation>,
    now: Time,
}

impl Engine {
    /// What happens if these hosts go now. `reports` has the status of each member that has answered, and that of this host.
    #[must_use]
    pub fn predict(
        &self,
        hosts: &[HostId],
        departure: Departure,
        reports: &[Status],
        now: Time,
    ) -> Prediction {
        self.predict_from(hosts, departure, Some(reports), now)
    }

    /// What the crash of each member would lead to.
    #[must_use]
    pub fn predict_each(&self, reports: &[Status], now: Time) -> Vec<Prediction> {
        self.quorum
            .view()
            .iter()
            .map(|who| self.predict(&[who.host], Departure::Crash, reports, now))
            .collect()
    }

    /// Without `reports`, only the heartbeats speak against a departure. Such an answer serves for warnings, and never as a "yes".
    pub(in crate::engine) fn predict_from(
        &self,
        hosts: &[HostId],
        departure: Departure,
        reports: Option<&[Status]>,
        now: Time,
    ) -> Prediction {
        let goes = |who: &Incarnation| hosts.contains(&who.host);
        let survivors = self.quorum.view().iter().copied().filter(|who| !goes(who)).collect();
        let can_be_asked = |who: &Incarnation| !departure.is_planned() || self.quorum.view().contains(who);
        let lives = self.electorate.living().filter(goes).filter(can_be_asked).collect();
        Forecast { engine: self, hosts, departure, reports, survivors, lives, now }.answer()
    }
}

impl Forecast<'_> {
    fn answer(&self) -> Prediction {
        let engine = self.engine;
        let out: Vec<HostId> = self.hosts.iter().copied().filter(|host| self.is_out(*host)).collect();
        let without_votes =
            |votes| PredictedQuorum { survivors: Vec::new(), votes, margin: 0, margin_before: 0 };
        let mut prediction = Prediction {
            hosts: self.names(self.hosts.iter().copied()),
            departure: self.departure,
            quorum: without_votes(Votes::Unaffected),
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: self.names(out.iter().copied()).into_iter().map(Concern::AlreadyOut).collect(),
            unprotected: Vec::new(),
        };
        if self.departure.is_planned() && out.len() == self.hosts.len() {
            return prediction;
        }
        if !engine.is_quorate(self.now) {
            prediction.quorum = without_votes(Votes::UnknownOn(self.name(engine.me.host)));
            return prediction;
        }
        let orphans = self.orphans();
        prediction.quorum = self.quorum();
        prediction.fences = self.fences(&orphans);
        prediction.workloads = self.place(&orphans, self.time_to_proof(&prediction.fences));
        prediction.concerns.extend(self.hosts_in_doubt(&out));
        prediction.concerns.extend(self.outlasts_grace(&prediction.quorum).then_some(Concern::GraceTooShort));
        prediction.concerns.extend(self.down(&orphans));
        prediction.concerns.extend(self.copies_at_risk(&prediction.workloads));
        if self.departure == Departure::Leave && !self.lives.is_empty() {
            prediction.concerns.extend(self.last_margin(&prediction.quorum));
            prediction.concerns.extend(self.kept_out());
        }
        prediction
    }

    /// The hosts whose state may change the outcome.
    fn hosts_in_doubt(&self, out: &[HostId]) -> Vec<Concern> {
        let (engine, view) = (self.engine, self.engine.quorum.view());
        let is_member = |host: &HostId| view.iter().any(|who| who.host == *host);
        let absent = self
            .hosts
            .iter()
            .filter(|host| self.departure.is_planned() && !is_member(host) && !out.contains(host));
        let mut concerns: Vec<Concern> = absent.map(|host| Concern::NotMember(self.name(*host))).collect();
        for who in engine.electorate.living().filter(|who| !self.hosts.contains(&who.host)) {
            if engine.is_victim(who) {
                concerns.push(Concern::Unconfirmed(self.name(who.host)));
            } else if !view.contains(&who) || !self.is_steady(who) {
                concerns.push(Concern::Unsettled(self.name(who.host)));
            }
        }
        if view
            .iter()
            .filter_map(|who| engine.heartbeat_of(*who))
            .any(|heartbeat| heartbeat.config_digest != engine.digest)
        {
            concerns.push(Concern::ConfigurationsDiffer);
        }
        concerns
    }

    /// Whether a member has a quorum with all hosts that stay, and is not about to go itself.
    fn is_steady(&self, who: Incarnation) -> bool {
        let engine = self.engine;
        let is_connected = engine.heartbeat_of(who).is_some_and(|heartbeat| {
            heartbeat.quorate && self.survivors.iter().all(|other| heartbeat.view.contains(*other))
        });
        let leaves = |workload: &Workload| self.refusals(who, workload).contains(&StartRefusal::Leaving);
        (who == engine.me || is_connected)
            && !engine.is_in_maintenance(who.host)
            && !engine.cluster.workloads.first().is_some_and(leaves)
    }

    fn down(&self, orphans: &[&Workload]) -> Vec<Concern> {
        let is_silent = |workload: &Workload| {
            let mut reports = self.reports.into_iter().flatten();
            self.departure.is_planned()
                && reports.any(|report| {
                    report.workload_named(&workload.name).is_some_and(WorkloadStatus::is_silent)
                })
        };
        let is_down = |workload: &&Workload| {
            let runs_nowhere = !self.engine.runs_somewhere(workload.id)
                && orphans.iter().all(|orphan| orphan.id != workload.id);
            self.is_desired(workload) && (runs_nowhere || is_silent(workload))
        };
        let down = self.engine.cluster.workloads.iter().filter(is_down);
        down.map(|workload| Concern::Down(workload.name.clone())).collect()
    }

    fn last_margin(&self, quorum: &PredictedQuorum) -> Option<Concern> {
        let is_missing =
            |host: &HostId| !self.hosts.contains(host) && self.survivors.iter().all(|who| who.host != *host);
        let missing = || self.engine.cluster.hosts.iter().map(|host| host.id).filter(is_missing);
        (quorum.holds() && quorum.margin == 0).then(|| Concern::NoMargin {
            missing: self.names(missing()),
            in_maintenance: self.names(missing().filter(|host| self.engine.is_in_maintenance(*host))),
        })
    }

    fn kept_out(&self) -> Vec<Concern> {
        let mut concerns = Vec::new();
        for who in self.lives.iter().filter(|_| self.reports.is_some()) {
            let Some(report) = self.report(*who) else {
                concerns.push(Concern::Unreported(self.name(who.host)));
                continue;
            };
            let alarms = report.active_alarms().filter(|alarm| KEEP_OUT.contains(&alarm.code));
            concerns.extend(alarms.map(|alarm| Concern::CannotRejoin(alarm.what.to_owned())));
        }
        concerns
    }

    /// The status of exactly this life.
    fn report(&self, who: Incarnation) -> Option<&Status> {
        let (host, life) = (self.engine.name(who.host), who.id.to_string());
        self.reports?.iter().find(|report| report.host == host && report.incarnation == life)
    }

    fn is_out(&self, host: HostId) -> bool {
        self.engine.cluster.host(host).is_some_and(|host| self.engine.host_status(host, self.now).is_out())
    }

    fn is_desired(&self, workload: &Workload) -> bool {
        !self.engine.workloads.desired().stopped.contains(workload.id)
    }

    fn name(&self, host: HostId) -> String {
        self.engine.name(host).to_owned()
    }

    fn names(&self, hosts: impl Iterator<Item = HostId>) -> Vec<String> {
        hosts.map(|host| self.name(host)).collect()
    }
}
