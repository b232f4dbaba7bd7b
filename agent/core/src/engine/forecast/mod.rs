//! The one forecast: what happens if these hosts go now?
//!
//! It counts the heartbeats, and what each host that stays reports of itself in its status. So every member gives the same answer.
//! Never: a change of the engine, or a "yes" that rests on a fact which no host has reported.

mod fences;
mod quorum;
mod replication;
mod workloads;

use palisade_proto::{HostId, Incarnation, Time};

use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{
    ClusterConcern, DepartureKind, Forecast, QuorumForecast, StartRefusal, Status, VoteSufficiency,
    WorkloadStatus,
};
use palisade_config::Workload;

/// The alarms of a host that would not be admitted after a reboot.
const KEEP_OUT: [AlarmCode; 2] = [AlarmCode::ConfigurationRefused, AlarmCode::HostNotArmed];

/// One question, with the facts for its answer.
struct Forecaster<'a> {
    engine: &'a Engine,
    departing_hosts: &'a [HostId],
    departure: DepartureKind,
    /// The status of each member that has answered. `None`: no member was asked.
    member_statuses: Option<&'a [Status]>,
    /// The members that stay, the coordinator first.
    survivors: Vec<Incarnation>,
    /// The lives of `departing_hosts` that may run workloads.
    departing_incarnations: Vec<Incarnation>,
    now: Time,
}

impl Engine {
    /// What happens if these hosts go now. `reports` has the status of each member that has answered, and that of this host.
    #[must_use]
    pub fn forecast(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        reports: &[Status],
        now: Time,
    ) -> Forecast {
        self.forecast_from(hosts, departure, Some(reports), now)
    }

    /// What the crash of each member would lead to.
    #[must_use]
    pub fn forecast_each_crash(&self, reports: &[Status], now: Time) -> Vec<Forecast> {
        self.quorum
            .view()
            .iter()
            .map(|who| self.forecast(&[who.host], DepartureKind::Crash, reports, now))
            .collect()
    }

    /// Without `reports`, only the heartbeats speak against a departure. Such an answer serves for warnings, and never as a "yes".
    pub(in crate::engine) fn forecast_from(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        reports: Option<&[Status]>,
        now: Time,
    ) -> Forecast {
        self.forecaster(hosts, departure, reports, now).answer()
    }

    /// Whether the other hosts keep their quorum and their workloads if this one falls silent. Only this host's view of the witness counts.
    pub(in crate::engine) fn quorum_survives_crash_of(&self, host: HostId) -> bool {
        let hosts = [host];
        let forecaster = self.forecaster(&hosts, DepartureKind::Crash, None, self.now);
        let quorum = forecaster.forecast_quorum();
        quorum.is_quorate() && !forecaster.outlasts_grace(&quorum)
    }

    fn forecaster<'a>(
        &'a self,
        hosts: &'a [HostId],
        departure: DepartureKind,
        reports: Option<&'a [Status]>,
        now: Time,
    ) -> Forecaster<'a> {
        let goes = |who: &Incarnation| hosts.contains(&who.host);
        let survivors = self.quorum.view().iter().copied().filter(|who| !goes(who)).collect();
        let can_be_asked = |who: &Incarnation| !departure.is_planned() || self.quorum.view().contains(who);
        let lives = self.electorate.living_voters().filter(goes).filter(can_be_asked).collect();
        Forecaster {
            engine: self,
            departing_hosts: hosts,
            departure,
            member_statuses: reports,
            survivors,
            departing_incarnations: lives,
            now,
        }
    }
}

impl Forecaster<'_> {
    fn answer(&self) -> Forecast {
        let engine = self.engine;
        let out: Vec<HostId> =
            self.departing_hosts.iter().copied().filter(|host| self.is_out(*host)).collect();
        let without_votes =
            |votes| QuorumForecast { survivors: Vec::new(), votes, margin: 0, margin_before: 0 };
        let mut prediction = Forecast {
            departing_hosts: self.host_names(self.departing_hosts.iter().copied()),
            departure: self.departure,
            quorum: without_votes(VoteSufficiency::Unaffected),
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: self
                .host_names(out.iter().copied())
                .into_iter()
                .map(ClusterConcern::AlreadyOut)
                .collect(),
            unprotected_guests: Vec::new(),
        };
        if self.departure.is_planned() && out.len() == self.departing_hosts.len() {
            return prediction;
        }
        if !engine.is_quorate(self.now) {
            prediction.quorum =
                without_votes(VoteSufficiency::AskedHostNotQuorate(self.host_name(engine.me.host)));
            return prediction;
        }
        let orphans = self.orphaned_workloads();
        prediction.quorum = self.forecast_quorum();
        prediction.fences = self.forecast_fences(&orphans);
        prediction.workloads = self.place_orphans(&orphans, self.time_to_proof(&prediction.fences));
        prediction.concerns.extend(self.hosts_in_doubt(&out));
        prediction
            .concerns
            .extend(self.outlasts_grace(&prediction.quorum).then_some(ClusterConcern::GraceTooShort));
        prediction.concerns.extend(self.down(&orphans));
        prediction.concerns.extend(self.replicas_at_risk(&prediction.workloads));
        if self.departure == DepartureKind::Leave && !self.departing_incarnations.is_empty() {
            prediction.concerns.extend(self.last_margin(&prediction.quorum));
            prediction.concerns.extend(self.kept_out());
        }
        prediction
    }

    /// The hosts whose state may change the outcome.
    fn hosts_in_doubt(&self, out: &[HostId]) -> Vec<ClusterConcern> {
        let (engine, view) = (self.engine, self.engine.quorum.view());
        let is_member = |host: &HostId| view.iter().any(|who| who.host == *host);
        let absent = self
            .departing_hosts
            .iter()
            .filter(|host| self.departure.is_planned() && !is_member(host) && !out.contains(host));
        let mut concerns: Vec<ClusterConcern> =
            absent.map(|host| ClusterConcern::NotMember(self.host_name(*host))).collect();
        for who in engine.electorate.living_voters().filter(|who| !self.departing_hosts.contains(&who.host)) {
            if engine.needs_fencing(who) {
                concerns.push(ClusterConcern::LostHostUnconfirmed(self.host_name(who.host)));
            } else if !view.contains(&who) || !self.is_steady(who) {
                concerns.push(ClusterConcern::HostUnsettled(self.host_name(who.host)));
            }
        }
        if view
            .iter()
            .filter_map(|who| engine.heartbeat_of(*who))
            .any(|heartbeat| heartbeat.config_digest != engine.config_digest)
        {
            concerns.push(ClusterConcern::ConfigurationsDiffer);
        }
        concerns
    }

    /// Whether a member has a quorum with all hosts that stay, and is not about to go itself.
    fn is_steady(&self, who: Incarnation) -> bool {
        let engine = self.engine;
        let is_connected = engine.heartbeat_of(who).is_some_and(|heartbeat| {
            heartbeat.quorate && self.survivors.iter().all(|other| heartbeat.view.contains(*other))
        });
        let leaves =
            |workload: &Workload| self.start_refusals(who, workload).contains(&StartRefusal::Leaving);
        (who == engine.me || is_connected)
            && !engine.is_in_maintenance(who.host)
            && !engine.requests_storage_fence(who)
            && !engine.cluster.workloads.first().is_some_and(leaves)
    }

    fn down(&self, orphans: &[&Workload]) -> Vec<ClusterConcern> {
        let is_silent = |workload: &Workload| {
            let mut reports = self.member_statuses.into_iter().flatten();
            self.departure.is_planned()
                && reports.any(|report| {
                    report.workload_named(&workload.name).is_some_and(WorkloadStatus::is_unresponsive)
                })
        };
        let is_down = |workload: &&Workload| {
            let runs_nowhere = !self.engine.is_running_somewhere(workload.id)
                && orphans.iter().all(|orphan| orphan.id != workload.id);
            self.is_desired_running(workload) && (runs_nowhere || is_silent(workload))
        };
        let down = self.engine.cluster.workloads.iter().filter(is_down);
        down.map(|workload| ClusterConcern::WorkloadDown(workload.name.clone())).collect()
    }

    fn last_margin(&self, quorum: &QuorumForecast) -> Option<ClusterConcern> {
        let is_missing = |host: &HostId| {
            !self.departing_hosts.contains(host) && self.survivors.iter().all(|who| who.host != *host)
        };
        let missing = || self.engine.cluster.hosts.iter().map(|host| host.id).filter(is_missing);
        (quorum.is_quorate() && quorum.margin == 0).then(|| ClusterConcern::NoQuorumMargin {
            missing_hosts: self.host_names(missing()),
            in_maintenance: self.host_names(missing().filter(|host| self.engine.is_in_maintenance(*host))),
        })
    }

    fn kept_out(&self) -> Vec<ClusterConcern> {
        let mut concerns = Vec::new();
        for who in self.departing_incarnations.iter().filter(|_| self.member_statuses.is_some()) {
            let Some(report) = self.status_of(*who) else {
                concerns.push(ClusterConcern::HostUnreported(self.host_name(who.host)));
                continue;
            };
            let alarms = report.active_alarms().filter(|alarm| KEEP_OUT.contains(&alarm.code));
            concerns.extend(alarms.map(|alarm| ClusterConcern::CannotRejoin(alarm.message.to_owned())));
        }
        concerns
    }

    /// The status of exactly this life.
    fn status_of(&self, who: Incarnation) -> Option<&Status> {
        let (host, life) = (self.engine.host_name(who.host), who.id.to_string());
        self.member_statuses?.iter().find(|report| report.host == host && report.incarnation == life)
    }

    fn is_out(&self, host: HostId) -> bool {
        self.engine
            .cluster
            .host(host)
            .is_some_and(|host| self.engine.host_status(host, self.now).is_out_of_cluster())
    }

    fn is_desired_running(&self, workload: &Workload) -> bool {
        !self.engine.workloads.desired_state().stopped.contains(workload.id)
    }

    fn host_name(&self, host: HostId) -> String {
        self.engine.host_name(host).to_owned()
    }

    fn host_names(&self, hosts: impl Iterator<Item = HostId>) -> Vec<String> {
        hosts.map(|host| self.host_name(host)).collect()
    }
}
