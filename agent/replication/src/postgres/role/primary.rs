//! The state machine for a server that accepts writes. It decides which standbys are following, which ones
//! commits wait for, and when the server has to be killed.
//!
//! A standby is *trusted* while it is certain to have every acknowledged commit. To become trusted, it must
//! pass the *sync gate*, a test that proves that commits wait for it (see `sync_gate.rs`).
//!
//! A server that refuses Palisade's login keeps running. Without readings, its standbys are eventually
//! reported as lagging, after which its commits stop waiting for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_core::action::ReplicaReport;
use palisade_core::status::{ReplicaStatus, WalPosition};
use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::{KeeperRole, KeeperStep, ReplicaMachine};
use crate::postgres::followers::{
    FollowerTracker, MAX_JOIN_LAG_BYTES, STANDBY_ARRIVAL_TIMEOUT, StandbyProgress, WalSender,
};
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::{SaveUrgency, SeenPositions};
use crate::postgres::write_probe::WriteHealth;
use crate::postgres::{replay, settings_guard, sync_gate};

/// How often the state of a standby is reported even if it has not changed, because a restarted agent does
/// not know it.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// If the server cannot be queried for this long, its standbys are no longer trusted.
const NO_READING_TIMEOUT: Duration = Duration::from_secs(10);
/// After a switchover, the previous primary is usually back within this time.
const USUAL_RECONNECT_TIME: Duration = Duration::from_millis(500);
const MIB: u64 = 1 << 20;

pub(in crate::postgres) struct PrimaryRole {
    pub(in crate::postgres) started_at: Instant,
    /// When the server last answered, or was last in a state in which it cannot acknowledge writes.
    last_answered_at: Instant,
    /// The hosts that commits must wait for.
    sync_standbys: Vec<HostId>,
    /// Whether the sync gate has proved that commits wait for these hosts.
    is_sync_verified: bool,
    /// Whether the settings have to be written again.
    needs_reconfigure: bool,
    /// Whether the server is currently unable to write.
    is_stalled: bool,
    pub(in crate::postgres) gate_test: Option<SyncGateTest>,
    catch_up_order: Option<CatchUpOrder>,
    followers: BTreeMap<HostId, FollowerTracker>,
    /// The WAL senders at the last reading.
    senders: Vec<WalSender>,
    wal_end: Lsn,
    /// When a standby was last streaming.
    last_streamed_at: Instant,
    next_report: Instant,
}

/// A sync gate in progress.
pub(in crate::postgres) struct SyncGateTest {
    pub(in crate::postgres) hosts: Vec<HostId>,
    order_number: u64,
    /// Whether commits are proved to wait for `hosts`. The test temporarily lists a dummy standby in the
    /// settings, and ends once that entry has been removed again.
    pub(in crate::postgres) is_confirmed: bool,
}

/// An order to tell the agent when this standby has all writes.
struct CatchUpOrder {
    host: HostId,
    order_number: u64,
    /// The position that the standby has to reach. It is set at the first reading after the order.
    target: Option<Lsn>,
}

pub(in crate::postgres) struct PrimaryReading {
    pub(in crate::postgres) liveness: ServerLiveness,
    pub(in crate::postgres) health: WriteHealth,
    /// `None` if there is no session, or the server has not answered.
    pub(in crate::postgres) replication: Option<ReplicationReading>,
    /// The status of the replicas on the other hosts, if they were asked.
    pub(in crate::postgres) peer_statuses: Vec<ReplicaStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum ServerLiveness {
    Running,
    Stopping,
    HasStopped,
    HasCrashed,
}

#[derive(Clone)]
pub(in crate::postgres) struct ReplicationReading {
    pub(in crate::postgres) wal_end: Lsn,
    /// The end of the WAL at the first reading. A standby that has not passed it may still be on an earlier
    /// timeline.
    pub(in crate::postgres) first_wal_end: WalPosition,
    pub(in crate::postgres) senders: Vec<WalSender>,
    /// This is read after the senders, so that no standby is trusted on the basis of settings that were no
    /// longer in effect.
    pub(in crate::postgres) settings: settings_guard::SettingsStatus,
    pub(in crate::postgres) gate_progress: sync_gate::SyncGateProgress,
}

/// Whether another host is ready to take over from a primary whose disk is full.
pub(super) fn could_take_over(peer: &ReplicaStatus) -> bool {
    peer.is_in_sync && peer.max_takeover_ms.is_some() && peer.takeover_obstacle.is_none()
}

impl PrimaryRole {
    /// Creates the role for a server whose commits are known to wait for these hosts.
    pub(super) fn new(sync_standbys: Vec<HostId>, now: Instant) -> Self {
        Self {
            started_at: now,
            last_answered_at: now,
            sync_standbys,
            is_sync_verified: true,
            needs_reconfigure: false,
            is_stalled: false,
            gate_test: None,
            catch_up_order: None,
            followers: BTreeMap::new(),
            senders: Vec::new(),
            wal_end: Lsn::default(),
            last_streamed_at: now,
            next_report: now,
        }
    }

    pub(super) fn configure_step(&self) -> KeeperStep {
        let sync_standbys = match &self.gate_test {
            Some(test) if test.is_confirmed => SyncStandbys::Hosts(test.hosts.clone()),
            Some(test) => SyncStandbys::HostsAndTestStandby(test.hosts.clone()),
            None => SyncStandbys::Hosts(self.sync_standbys.clone()),
        };
        KeeperStep::Configure { primary: None, sync_standbys }
    }

    pub(super) fn are_clients_waiting(&self) -> bool {
        self.gate_test.as_ref().is_some_and(|test| !test.is_confirmed)
    }

    /// Whether no order is waiting for a reading.
    pub(in crate::postgres) fn is_idle(&self) -> bool {
        self.is_sync_verified && self.gate_test.is_none() && self.catch_up_order.is_none()
    }

    /// Whether commits are waiting for a standby that is taking longer than usual to connect after the
    /// promotion.
    pub(in crate::postgres) fn is_missing_standby(&self, now: Instant) -> bool {
        let is_absent = |host| {
            self.followers
                .get(host)
                .is_some_and(|follower| follower.last_progress.is_none() && !follower.may_have_missed_commits)
        };
        (self.started_at + USUAL_RECONNECT_TIME..self.started_at + STANDBY_ARRIVAL_TIMEOUT).contains(&now)
            && self.sync_standbys.iter().any(is_absent)
    }

    /// Returns how long there has been neither a synchronous nor a streaming standby.
    pub(in crate::postgres) fn time_without_standby(&self, now: Instant) -> Duration {
        if self.sync_standbys.is_empty() { now - self.last_streamed_at } else { Duration::ZERO }
    }

    /// Whether old WAL has to be retained, because a standby is absent or far behind.
    pub(in crate::postgres) fn needs_old_wal(&self) -> bool {
        let is_nearly_caught_up =
            |standby: StandbyProgress| self.wal_end.bytes_since(standby.flushed) < MAX_JOIN_LAG_BYTES;
        !self.followers.values().all(|follower| follower.last_progress.is_some_and(is_nearly_caught_up))
    }

    /// Returns how many bytes each standby is behind, rounded down to whole MiB so that the status does not
    /// change with every write.
    pub(in crate::postgres) fn lag_bytes(&self) -> BTreeMap<HostId, u64> {
        let standbys = self.followers.values().filter_map(|follower| follower.last_progress);
        standbys
            .map(|standby| (standby.host, self.wal_end.bytes_since(standby.flushed) / MIB * MIB))
            .collect()
    }

    pub(super) fn forget_order_numbers(&mut self) {
        self.catch_up_order = None;
        self.forget_reports();
        if let Some(test) = self.gate_test.take() {
            // Commits may or may not wait for the hosts under test, so the agent's next order has to run the
            // sync gate again.
            self.is_sync_verified = false;
            self.sync_standbys.extend(test.hosts);
            self.sync_standbys.sort_unstable();
            self.sync_standbys.dedup();
        }
    }

    /// Makes the next reading report the state of every standby again.
    fn forget_reports(&mut self) {
        for follower in self.followers.values_mut() {
            follower.reported_as_following = None;
        }
    }

    /// Makes commits wait for these hosts. The order is confirmed once PostgreSQL is known to do so.
    pub(super) fn set_sync_standbys(&mut self, hosts: Vec<HostId>, order_number: u64) -> Vec<KeeperStep> {
        let is_already_verified =
            self.is_sync_verified && hosts.iter().all(|host| self.sync_standbys.contains(host));
        if is_already_verified || hosts.is_empty() {
            self.gate_test = None;
            self.sync_standbys = hosts;
            return vec![
                self.configure_step(),
                KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order_number)),
            ];
        }
        self.gate_test = Some(SyncGateTest { hosts: hosts.clone(), order_number, is_confirmed: false });
        vec![KeeperStep::BeginSyncGate(hosts)]
    }

    pub(super) fn begin_catch_up(&mut self, host: HostId, order_number: u64) {
        self.catch_up_order = Some(CatchUpOrder { host, order_number, target: None });
    }

    pub(super) fn handle_failed_step(&mut self, step: &KeeperStep) {
        if matches!(step, KeeperStep::BeginSyncGate(_)) {
            self.gate_test = None;
        }
        self.needs_reconfigure = true;
    }

    /// Marks all standbys as untrusted until they pass the sync gate again. A standby that may have missed an
    /// acknowledged commit must not take over (SAFE-13).
    pub(super) fn distrust_standbys(&mut self, now: Instant) {
        self.is_sync_verified = false;
        for host in self.sync_standbys.iter().chain(self.gate_test.iter().flat_map(|test| &test.hosts)) {
            let follower =
                self.followers.entry(*host).or_insert_with(|| FollowerTracker::new(now, Lsn::default()));
            follower.may_have_missed_commits = true;
        }
    }

    /// Terminates the WAL senders that would delay a stop. PostgreSQL would wait a minute for each connection
    /// to a dead host.
    ///
    /// The newest connection of a synchronous standby is spared, and so is that of an asynchronous standby
    /// that makes progress.
    pub(super) fn terminate_unneeded_senders(
        &self,
        settings: &ReplicaSettings,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let is_progressing =
            |host: &HostId| self.followers.get(host).is_some_and(|follower| follower.is_progressing(now));
        let is_needed = |host: &HostId| {
            self.sync_standbys.contains(host) || (settings.reports_data_age && is_progressing(host))
        };
        let mut spared_hosts = BTreeSet::new();
        let mut steps = Vec::new();
        for sender in &self.senders {
            if let Some(standby) = sender.as_standby(settings)
                && is_needed(&standby.host)
                && !spared_hosts.contains(&standby.host)
            {
                spared_hosts.insert(standby.host);
            } else {
                steps.push(KeeperStep::TerminateSender(sender.pid));
            }
        }
        steps
    }

    /// Estimates how long the fastest synchronous standby would need to take over.
    fn takeover_time(&self) -> Option<Duration> {
        let synchronous =
            self.sync_standbys.iter().filter_map(|host| self.followers.get(host)?.last_progress);
        synchronous
            .map(|standby| replay::default_takeover_estimate(standby.flushed.bytes_since(standby.replayed)))
            .min()
    }

    fn handle_replication_reading(
        &mut self,
        reading: &ReplicationReading,
        settings: &ReplicaSettings,
        now: Instant,
    ) -> Vec<KeeperStep> {
        self.wal_end = reading.wal_end;
        self.senders.clone_from(&reading.senders);
        if reading.settings == settings_guard::SettingsStatus::SyncCommitBypassed {
            self.distrust_standbys(now);
        }

        let (standbys, mut steps) = self.classify_senders(&reading.senders, settings, now);
        steps.extend(self.report_followers(&standbys, settings, now));

        if let Some(CatchUpOrder { host, order_number, target }) = &mut self.catch_up_order {
            let host = *host;
            let order_number = *order_number;
            let target = *target.get_or_insert(reading.wal_end);
            let has_caught_up = |standby: &StandbyProgress| {
                standby.host == host && standby.is_streaming && standby.flushed >= target
            };
            if self.is_sync_verified && standbys.iter().any(has_caught_up) {
                self.catch_up_order = None;
                steps.push(KeeperStep::Report(ReplicaReport::CaughtUp { host, order_number }));
            }
        }

        steps.extend(self.handle_gate_progress(&reading.gate_progress));
        steps
    }

    /// Returns the progress of the genuine standbys, and the steps that terminate all other senders.
    ///
    /// SAFE-13: the standbys are trusted only while PostgreSQL says that commits wait for them, and not for
    /// another client in their place.
    fn classify_senders(
        &mut self,
        senders: &[WalSender],
        settings: &ReplicaSettings,
        now: Instant,
    ) -> (Vec<StandbyProgress>, Vec<KeeperStep>) {
        let mut standbys: Vec<StandbyProgress> = Vec::new();
        let mut steps = Vec::new();
        for sender in senders {
            let Some(standby) = sender.as_standby(settings) else {
                if sender.is_synchronous == Some(true) {
                    self.distrust_standbys(now);
                }
                steps.push(KeeperStep::TerminateImpostorSender(sender.clone()));
                continue;
            };
            if standbys.iter().any(|newer| newer.host == standby.host) {
                // This is an older, broken connection. Commits would wait for it until `wal_sender_timeout`.
                steps.push(KeeperStep::TerminateSender(sender.pid));
            } else if sender.is_unlisted_in_settings
                && self.is_sync_verified
                && self.sync_standbys.contains(&standby.host)
            {
                self.distrust_standbys(now);
            }
            standbys.push(standby);
        }
        (standbys, steps)
    }

    /// Reports which standbys follow.
    fn report_followers(
        &mut self,
        standbys: &[StandbyProgress],
        settings: &ReplicaSettings,
        now: Instant,
    ) -> Vec<KeeperStep> {
        if standbys.iter().any(|standby| standby.is_streaming) {
            self.last_streamed_at = now;
        }
        if now >= self.next_report {
            self.next_report = now + REPORT_INTERVAL;
            self.forget_reports();
        }
        self.followers.retain(|host, _| settings.hosts.contains_key(host));

        let mut steps = Vec::new();
        for host in settings.hosts.keys().copied().filter(|host| *host != settings.local_host) {
            let is_waited_for = self.sync_standbys.contains(&host)
                || self.gate_test.as_ref().is_some_and(|test| test.hosts.contains(&host));
            // A replica that has diverged from this primary streams too, but makes no progress. Requiring the
            // current WAL position keeps it from starting a sync gate, which would block clients.
            let must_flush_lsn = if is_waited_for { Lsn::default() } else { self.wal_end };
            let follower =
                self.followers.entry(host).or_insert_with(|| FollowerTracker::new(now, must_flush_lsn));
            let standby = standbys.iter().find(|standby| standby.host == host).copied();
            // A stalled server cannot serve its standby either. Dropping the standby would not help the
            // clients, and would leave no host that can take over.
            let is_lag_tolerated = self.is_stalled && is_waited_for && !follower.may_have_missed_commits;
            let Some(follows) = follower.check_following(standby, self.wal_end, is_waited_for, now) else {
                continue;
            };
            if !follows && is_lag_tolerated {
                continue;
            }
            if follower.reported_as_following != Some(follows) {
                follower.reported_as_following = Some(follows);
                steps.push(KeeperStep::Report(if follows {
                    ReplicaReport::StandbyConnected(host)
                } else {
                    ReplicaReport::StandbyLagging(host)
                }));
            }
        }
        steps
    }

    fn handle_gate_progress(&mut self, progress: &sync_gate::SyncGateProgress) -> Vec<KeeperStep> {
        let Some(mut test) = self.gate_test.take() else { return Vec::new() };
        match progress {
            sync_gate::SyncGateProgress::Waiting => {
                self.gate_test = Some(test);
                Vec::new()
            }
            sync_gate::SyncGateProgress::WaitConfirmed => {
                test.is_confirmed = true;
                self.gate_test = Some(test);
                vec![self.configure_step()]
            }
            sync_gate::SyncGateProgress::Passed => {
                self.sync_standbys = test.hosts;
                self.is_sync_verified = true;
                vec![KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(test.order_number))]
            }
            sync_gate::SyncGateProgress::StandbysLate(late, target) => {
                // The agent retries when it hears that these standbys follow again. A standby that is already
                // synchronous stays so, even if it is slow.
                test.hosts.retain(|host| !self.sync_standbys.contains(host));
                let lagging_hosts = if test.hosts.is_empty() { late } else { &test.hosts };
                let mut steps = Vec::new();
                for (host, follower) in
                    self.followers.iter_mut().filter(|(host, _)| lagging_hosts.contains(host))
                {
                    follower.must_flush_lsn = *target;
                    follower.reported_as_following = Some(false);
                    steps.push(KeeperStep::Report(ReplicaReport::StandbyLagging(*host)));
                }
                steps.push(self.configure_step());
                steps
            }
        }
    }

    /// Stops waiting for a former primary that is still archiving its WAL. That host becomes synchronous
    /// again once it has caught up.
    fn stop_waiting_for_archiving_hosts(
        &mut self,
        peer_statuses: &[ReplicaStatus],
        settings: &ReplicaSettings,
    ) {
        let is_archiving = |name: &str| {
            peer_statuses.iter().any(|peer| {
                peer.host == name && peer.server.as_ref().is_some_and(|server| server.is_archiving)
            })
        };
        for (host, follower) in
            self.followers.iter_mut().filter(|(_, follower)| follower.last_progress.is_none())
        {
            follower.may_have_missed_commits |=
                settings.hosts.get(host).is_some_and(|host| is_archiving(&host.name));
        }
    }

    /// Records how much WAL the standbys have. A standby that has less than before, for example after a
    /// rollback of its disk, does not count as following until it has regained that position.
    fn record_positions(&mut self, first_wal_end: Option<&WalPosition>, positions: &mut SeenPositions) {
        positions.wal_source = None;
        positions.was_unreplicated_primary = self.sync_standbys.is_empty() && self.gate_test.is_none();
        let Some(first_wal_end) = first_wal_end else { return };
        for (host, follower) in &mut self.followers {
            let Some(StandbyProgress { replayed, flushed, .. }) = follower.last_progress else { continue };
            if let Some(seen) = positions.seen_on.get(host).filter(|seen| seen.lsn <= first_wal_end.lsn) {
                follower.must_flush_lsn = follower.must_flush_lsn.max(Lsn(seen.lsn));
            }
            if replayed.0 > first_wal_end.lsn && replayed <= flushed {
                positions.record_standby(*host, WalPosition { lsn: replayed.0, ..first_wal_end.clone() });
            }
        }
    }
}

impl ReplicaMachine {
    pub(in crate::postgres) fn handle_primary_reading(
        &mut self,
        reading: &PrimaryReading,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let KeeperRole::Primary(primary) = &mut self.role else { return Vec::new() };
        let mut steps = Vec::new();
        primary.stop_waiting_for_archiving_hosts(&reading.peer_statuses, &self.settings);
        primary.is_stalled = matches!(reading.health, WriteHealth::Stalled | WriteHealth::Hung(_));

        if let Some(replication) = &reading.replication {
            steps = primary.handle_replication_reading(replication, &self.settings, now);
        }
        if reading.replication.is_some() || matches!(reading.health, WriteHealth::NotReady(_)) {
            primary.last_answered_at = now;
        } else if now > primary.last_answered_at + NO_READING_TIMEOUT {
            primary.distrust_standbys(now);
            steps = primary.report_followers(&[], &self.settings, now);
        }

        primary.record_positions(
            reading.replication.as_ref().map(|replication| &replication.first_wal_end),
            &mut self.positions,
        );
        steps.push(KeeperStep::SavePositions(SaveUrgency::WhenDue));

        let takeover_duration = primary.takeover_time();
        let rewrite_step = if primary.needs_reconfigure { Some(primary.configure_step()) } else { None };
        primary.needs_reconfigure = false;

        if matches!(reading.liveness, ServerLiveness::HasStopped | ServerLiveness::HasCrashed) {
            if reading.liveness == ServerLiveness::HasCrashed && self.recovery_deadline.is_none() {
                self.recovery_deadline = takeover_duration.map(|takeover_duration| now + takeover_duration);
            }
            self.reset_to_standby(now);
            return vec![KeeperStep::SavePositions(SaveUrgency::AtOnce), KeeperStep::ReportWritesEnded];
        }

        // The reason to kill the server, if any, and the time that its crash recovery has already taken.
        let fault = match &reading.health {
            WriteHealth::Hung(reason) => Some((reason.clone(), Duration::ZERO)),
            // If no other host can take over, the server keeps running. Clients can still read, and an
            // administrator can free some space.
            WriteHealth::DiskFull(reason) if reading.peer_statuses.iter().any(could_take_over) => {
                Some((reason.clone(), Duration::ZERO))
            }
            WriteHealth::NotReady(time)
                if reading.liveness == ServerLiveness::Running
                    && takeover_duration.is_some_and(|takeover_duration| *time > takeover_duration) =>
            {
                Some((
                    "it needs longer to recover from a crash than another host needs to take over".to_owned(),
                    *time,
                ))
            }
            WriteHealth::Healthy
            | WriteHealth::Stalled
            | WriteHealth::DiskFull(_)
            | WriteHealth::RefusesConnections(_)
            | WriteHealth::NotReady(_) => None,
        };
        if let Some((reason, time_spent)) = fault {
            self.recovery_deadline =
                takeover_duration.map(|takeover_duration| now + takeover_duration.saturating_sub(time_spent));
            // The kill goes first, because it would be skipped if an earlier step failed.
            steps.insert(0, KeeperStep::Kill(reason));
        }
        steps.extend(rewrite_step);
        steps
    }

    /// Adopts a primary from the previous keeper process, which may have exited in the middle of a sync gate.
    ///
    /// A server that an administrator has promoted is not adopted. Its commits are blocked, and the agent
    /// stops it.
    pub(super) fn adopt_primary(&mut self, sync_standbys: &SyncStandbys, now: Instant) -> Vec<KeeperStep> {
        let (KeeperRole::Standby(_), SyncStandbys::Hosts(hosts) | SyncStandbys::HostsAndTestStandby(hosts)) =
            (&self.role, sync_standbys)
        else {
            return Vec::new();
        };
        let mut primary = PrimaryRole::new(hosts.clone(), now);
        primary.is_sync_verified = !matches!(sync_standbys, SyncStandbys::HostsAndTestStandby(_));
        let steps = vec![primary.configure_step()];
        self.role = KeeperRole::Primary(primary);
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_primary_does_not_report_a_missing_standby_as_lagging() {
        let settings = r#"{"me":0,"hosts":{"1":{"name":"b","address":"10.0.0.2"}},"password":""}"#;
        let standby = HostId::new(1).unwrap();
        let started_at = Instant::now();
        for (health, settings_status, is_dropped) in [
            (WriteHealth::Healthy, settings_guard::SettingsStatus::InEffect, true),
            (WriteHealth::Stalled, settings_guard::SettingsStatus::InEffect, false),
            (WriteHealth::Hung(String::new()), settings_guard::SettingsStatus::InEffect, false),
            (WriteHealth::Stalled, settings_guard::SettingsStatus::SyncCommitBypassed, true),
        ] {
            let mut replica = ReplicaMachine::new(
                serde_json::from_str(settings).unwrap(),
                SeenPositions::default(),
                started_at,
            );
            replica.role = KeeperRole::Primary(PrimaryRole::new(vec![standby], started_at));
            let replication = Some(ReplicationReading {
                wal_end: Lsn(9),
                first_wal_end: WalPosition { system_identifier: String::new(), timeline: 1, lsn: 9 },
                senders: Vec::new(),
                settings: settings_status,
                gate_progress: sync_gate::SyncGateProgress::Waiting,
            });
            let reading = PrimaryReading {
                liveness: ServerLiveness::Running,
                health,
                replication,
                peer_statuses: Vec::new(),
            };
            let steps = [started_at, started_at + STANDBY_ARRIVAL_TIMEOUT * 2]
                .map(|now| replica.handle_primary_reading(&reading, now))
                .concat();
            assert_eq!(
                steps.contains(&KeeperStep::Report(ReplicaReport::StandbyLagging(standby))),
                is_dropped,
                "{:?}",
                reading.health
            );
        }
    }
}
