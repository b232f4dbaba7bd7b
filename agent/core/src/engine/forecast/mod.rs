//! Predicts what would happen if certain hosts went out of service now, whether by a drain, a reboot, a crash
//! or a power outage.
//!
//! The hosts in question are the *departing* hosts, and the other connected members are the *survivors*. A
//! forecast has four parts, each in its own submodule: whether the survivors keep a `quorum`, whether their
//! `fences` could prove the departing hosts off, where the `workloads` would start, and whether `replication`
//! would lose data. This module adds the *concerns*: the present conditions that make the departure risky or
//! the forecast uncertain.
//!
//! A forecast is based on heartbeats and on the status reports that the caller has collected from the
//! members, so every member arrives at the same result. If a fact has not been reported, the forecast makes
//! the pessimistic assumption. Forecasting does not change the engine.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves.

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

/// The alarms which show that a host could not rejoin the cluster after a reboot.
const ALARMS_PREVENTING_REJOIN: [AlarmCode; 2] = [AlarmCode::ConfigurationRefused, AlarmCode::HostNotArmed];

/// The inputs of one forecast.
struct Forecaster<'a> {
    engine: &'a Engine,
    departing_hosts: &'a [HostId],
    departure: DepartureKind,
    /// The status report of each member that has answered, or `None` if the members were not asked.
    member_statuses: Option<&'a [Status]>,
    /// The survivors in the order of their ids. The first would become the coordinator, which fences hosts
    /// and places workloads.
    survivors: Vec<Incarnation>,
    /// The incarnations of the departing hosts that may be running workloads.
    departing_incarnations: Vec<Incarnation>,
    now: Time,
}

impl Engine {
    /// Predicts what would happen if `hosts` departed now. `statuses` has the status report of this host, and
    /// of each member that has answered.
    #[must_use]
    pub fn forecast(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        statuses: &[Status],
        now: Time,
    ) -> Forecast {
        self.forecast_from(hosts, departure, Some(statuses), now)
    }

    /// Returns one forecast for the crash of each connected member.
    #[must_use]
    pub fn forecast_each_crash(&self, statuses: &[Status], now: Time) -> Vec<Forecast> {
        self.quorum
            .view()
            .iter()
            .map(|member| self.forecast(&[member.host], DepartureKind::Crash, statuses, now))
            .collect()
    }

    /// Like [`Self::forecast`], but also works without status reports. The forecast then finds only the
    /// problems that heartbeats reveal, so it is suitable for warnings, but must not be used to approve a
    /// departure.
    pub(in crate::engine) fn forecast_from(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        statuses: Option<&[Status]>,
        now: Time,
    ) -> Forecast {
        self.forecaster(hosts, departure, statuses, now).build_forecast()
    }

    /// Whether the other hosts would keep their quorum and their workloads if `host` fell silent. This
    /// assumes that they can reach the witness (the external tie-breaker) if this host can.
    pub(in crate::engine) fn quorum_survives_crash_of(&self, host: HostId) -> bool {
        let hosts = [host];
        let forecaster = self.forecaster(&hosts, DepartureKind::Crash, None, self.now);
        let quorum = forecaster.forecast_quorum();
        quorum.is_quorate() && !forecaster.quorum_gap_exceeds_grace(&quorum)
    }

    fn forecaster<'a>(
        &'a self,
        hosts: &'a [HostId],
        departure: DepartureKind,
        statuses: Option<&'a [Status]>,
        now: Time,
    ) -> Forecaster<'a> {
        let view = self.quorum.view();
        let is_departing = |member: &Incarnation| hosts.contains(&member.host);
        let survivors = view.iter().copied().filter(|member| !is_departing(member)).collect();
        // A planned departure requires an operator's order, and only a connected member can receive that
        // order.
        let can_depart = |member: &Incarnation| !departure.is_planned() || view.contains(member);
        let departing_incarnations =
            self.electorate.living_voters().filter(is_departing).filter(can_depart).collect();
        Forecaster {
            engine: self,
            departing_hosts: hosts,
            departure,
            member_statuses: statuses,
            survivors,
            departing_incarnations,
            now,
        }
    }
}

impl Forecaster<'_> {
    fn build_forecast(&self) -> Forecast {
        let engine = self.engine;
        let already_out: Vec<HostId> =
            self.departing_hosts.iter().copied().filter(|host| self.is_out_of_cluster(*host)).collect();
        let mut forecast = Forecast {
            departing_hosts: self.host_names(self.departing_hosts.iter().copied()),
            departure: self.departure,
            quorum: QuorumForecast {
                survivors: Vec::new(),
                votes: VoteSufficiency::Unaffected,
                margin: 0,
                margin_before: 0,
            },
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: already_out
                .iter()
                .map(|host| ClusterConcern::AlreadyOut(self.host_name(*host)))
                .collect(),
            unprotected_guests: Vec::new(),
        };
        if self.departure.is_planned() && already_out.len() == self.departing_hosts.len() {
            return forecast;
        }
        if !engine.is_quorate(self.now) {
            forecast.quorum.votes = VoteSufficiency::AskedHostNotQuorate(self.host_name(engine.me.host));
            return forecast;
        }

        let orphans = self.orphaned_workloads();
        forecast.quorum = self.forecast_quorum();
        forecast.fences = self.forecast_fences(&orphans);
        forecast.workloads = self.place_orphans(&orphans, self.time_to_proof(&forecast.fences));

        forecast.concerns.extend(self.membership_concerns(&already_out));
        if self.quorum_gap_exceeds_grace(&forecast.quorum) {
            forecast.concerns.push(ClusterConcern::GraceTooShort);
        }
        forecast.concerns.extend(self.down_workload_concerns(&orphans));
        forecast.concerns.extend(self.replicas_at_risk(&forecast.workloads));
        if self.departure == DepartureKind::Leave && !self.departing_incarnations.is_empty() {
            forecast.concerns.extend(self.quorum_margin_concern(&forecast.quorum));
            forecast.concerns.extend(self.rejoin_concerns());
        }
        forecast
    }

    /// Returns the concerns about hosts whose state is in flux, which could change the outcome.
    fn membership_concerns(&self, already_out: &[HostId]) -> Vec<ClusterConcern> {
        let engine = self.engine;
        let view = engine.quorum.view();
        let mut concerns = Vec::new();

        for host in self.departing_hosts {
            let is_connected = view.iter().any(|member| member.host == *host);
            if self.departure.is_planned() && !is_connected && !already_out.contains(host) {
                concerns.push(ClusterConcern::NotMember(self.host_name(*host)));
            }
        }

        for voter in
            engine.electorate.living_voters().filter(|voter| !self.departing_hosts.contains(&voter.host))
        {
            if engine.needs_fencing(voter) {
                concerns.push(ClusterConcern::LostHostUnconfirmed(self.host_name(voter.host)));
            } else if !view.contains(&voter) || !self.is_settled(voter) {
                concerns.push(ClusterConcern::HostUnsettled(self.host_name(voter.host)));
            }
        }

        let mut heartbeats = view.iter().filter_map(|member| engine.heartbeat_of(*member));
        if heartbeats.any(|heartbeat| heartbeat.config_digest != engine.config_digest) {
            concerns.push(ClusterConcern::ConfigurationsDiffer);
        }
        concerns
    }

    /// Whether `member` has a quorum, is connected with all survivors, and is not about to depart itself.
    fn is_settled(&self, member: Incarnation) -> bool {
        let engine = self.engine;
        let is_connected = member == engine.me
            || engine.heartbeat_of(member).is_some_and(|heartbeat| {
                heartbeat.quorate && self.survivors.iter().all(|survivor| heartbeat.view.contains(*survivor))
            });
        // A host that is leaving reports `StartRefusal::Leaving` for every workload, so it is enough to check
        // the first one.
        let is_leaving =
            engine.cluster.workloads.first().is_some_and(|workload| {
                self.start_refusals(member, workload).contains(&StartRefusal::Leaving)
            });
        is_connected
            && !is_leaving
            && !engine.is_in_maintenance(member.host)
            && !engine.requests_storage_fence(member)
    }

    /// Returns a concern for each workload that should be running but is already down. Before a planned
    /// departure, this includes workloads that fail their checks. `orphans` are the workloads of the
    /// departing hosts.
    fn down_workload_concerns(&self, orphans: &[&Workload]) -> Vec<ClusterConcern> {
        let is_unresponsive = |workload: &Workload| {
            self.reported_statuses().any(|status| {
                status.workload_named(&workload.name).is_some_and(WorkloadStatus::is_unresponsive)
            })
        };

        let mut concerns = Vec::new();
        for workload in
            self.engine.cluster.workloads.iter().filter(|workload| self.is_desired_running(workload))
        {
            let runs_nowhere = !self.engine.is_running_somewhere(workload.id)
                && orphans.iter().all(|orphan| orphan.id != workload.id);
            if runs_nowhere || (self.departure.is_planned() && is_unresponsive(workload)) {
                concerns.push(ClusterConcern::WorkloadDown(workload.name.clone()));
            }
        }
        concerns
    }

    /// Returns a concern if the survivors would have a quorum, but would lose it if one more host failed.
    fn quorum_margin_concern(&self, quorum: &QuorumForecast) -> Option<ClusterConcern> {
        if !quorum.is_quorate() || quorum.margin != 0 {
            return None;
        }
        let is_missing = |host: &HostId| {
            !self.departing_hosts.contains(host)
                && self.survivors.iter().all(|survivor| survivor.host != *host)
        };
        let missing_hosts = || self.engine.cluster.hosts.iter().map(|host| host.id).filter(is_missing);
        Some(ClusterConcern::NoQuorumMargin {
            missing_hosts: self.host_names(missing_hosts()),
            in_maintenance: self
                .host_names(missing_hosts().filter(|host| self.engine.is_in_maintenance(*host))),
        })
    }

    /// Returns the concerns about departing hosts that might be unable to rejoin after a reboot.
    fn rejoin_concerns(&self) -> Vec<ClusterConcern> {
        if self.member_statuses.is_none() {
            return Vec::new();
        }
        let mut concerns = Vec::new();
        for member in &self.departing_incarnations {
            let Some(status) = self.status_of(*member) else {
                concerns.push(ClusterConcern::HostUnreported(self.host_name(member.host)));
                continue;
            };
            let alarms =
                status.active_alarms().filter(|alarm| ALARMS_PREVENTING_REJOIN.contains(&alarm.code));
            concerns.extend(alarms.map(|alarm| ClusterConcern::CannotRejoin(alarm.message.to_owned())));
        }
        concerns
    }

    fn reported_statuses(&self) -> impl Iterator<Item = &Status> {
        self.member_statuses.unwrap_or_default().iter()
    }

    /// Returns the status report of exactly this incarnation.
    fn status_of(&self, member: Incarnation) -> Option<&Status> {
        let host_name = self.engine.host_name(member.host);
        let incarnation_id = member.id.to_string();
        self.reported_statuses()
            .find(|status| status.host == host_name && status.incarnation == incarnation_id)
    }

    fn is_out_of_cluster(&self, host: HostId) -> bool {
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
