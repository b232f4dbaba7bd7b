//! The server accepts writes: which standbys follow it, which ones it waits for, and when it is killed.
//!
//! A server that refuses the keeper's login goes on. Without a reading, no standby counts, so its clients then wait for none.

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

/// How often a state is reported that has not changed, because a new agent does not know it.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The standbys of a running server that could not be asked for so long count no more.
const NO_READING_TIMEOUT: Duration = Duration::from_secs(10);
/// After a switchover, the previous primary is usually back within this time.
const USUAL_ARRIVAL: Duration = Duration::from_millis(500);

pub(in crate::postgres) struct PrimaryRole {
    begun: Instant,
    /// When the server last answered, or could not have acknowledged a write.
    answered: Instant,
    /// The hosts that PostgreSQL is to wait for.
    waits_for: Vec<HostId>,
    /// Whether PostgreSQL has proved that it waits for them.
    is_proved: bool,
    /// Whether the settings have to be written again.
    is_unwritten: bool,
    /// Whether the server cannot write at present.
    is_stalled: bool,
    pub(in crate::postgres) gate_test: Option<SyncGateTest>,
    catching_up: Option<CatchUp>,
    followers: BTreeMap<HostId, FollowerTracker>,
    /// As of the last reading.
    senders: Vec<WalSender>,
    end: Lsn,
    /// When a standby was last streaming.
    streamed: Instant,
    next_report: Instant,
}

/// The test whether commits wait for further hosts (`sync_gate.rs`).
pub(in crate::postgres) struct SyncGateTest {
    pub(in crate::postgres) hosts: Vec<HostId>,
    order: u64,
    /// Commits wait for them. It ends when they no longer wait for anything else.
    pub(in crate::postgres) is_confirmed: bool,
}

/// The agent is to be told when this standby has all writes.
struct CatchUp {
    host: HostId,
    order: u64,
    /// It comes with the next reading.
    target: Option<Lsn>,
}

pub(in crate::postgres) struct PrimaryReading {
    pub(in crate::postgres) liveness: ServerLiveness,
    pub(in crate::postgres) health: WriteHealth,
    /// `None`: the keeper has no session, or the server has not answered.
    pub(in crate::postgres) replication: Option<ReplicationReading>,
    /// The replicas of the other hosts, if they were asked.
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
    /// The end of the WAL at the first reading. A standby that has not passed it may still be on an earlier timeline.
    pub(in crate::postgres) first_wal_end: WalPosition,
    pub(in crate::postgres) senders: Vec<WalSender>,
    /// Read after the senders, so that none of them is called complete on settings that were no longer in effect.
    pub(in crate::postgres) settings: settings_guard::SettingsStatus,
    pub(in crate::postgres) gate_progress: sync_gate::SyncGateProgress,
}

/// Whether another host would do better than one with a full disk.
pub(super) fn could_take_over(other: &ReplicaStatus) -> bool {
    other.is_in_sync && other.max_takeover_ms.is_some() && other.takeover_obstacle.is_none()
}

impl PrimaryRole {
    /// For a server that has proved that it waits for these hosts.
    pub(super) fn new(waits_for: Vec<HostId>, now: Instant) -> Self {
        Self {
            begun: now,
            answered: now,
            waits_for,
            is_proved: true,
            is_unwritten: false,
            is_stalled: false,
            gate_test: None,
            catching_up: None,
            followers: BTreeMap::new(),
            senders: Vec::new(),
            end: Lsn::default(),
            streamed: now,
            next_report: now,
        }
    }

    pub(super) fn configure_step(&self) -> KeeperStep {
        let waits_for = match &self.gate_test {
            Some(test) if test.is_confirmed => SyncStandbys::Hosts(test.hosts.clone()),
            Some(test) => SyncStandbys::HostsAndTestStandby(test.hosts.clone()),
            None => SyncStandbys::Hosts(self.waits_for.clone()),
        };
        KeeperStep::Configure { primary: None, sync_standbys: waits_for }
    }

    pub(super) fn are_clients_waiting(&self) -> bool {
        self.gate_test.as_ref().is_some_and(|test| !test.is_confirmed)
    }

    /// Whether no order waits for a reading.
    pub(in crate::postgres) fn is_idle(&self) -> bool {
        self.is_proved && self.gate_test.is_none() && self.catching_up.is_none()
    }

    /// Whether commits wait for a standby that has not arrived since the promotion.
    pub(in crate::postgres) fn is_missing_standby(&self, now: Instant) -> bool {
        let is_absent = |host| {
            self.followers
                .get(host)
                .is_some_and(|one| one.last_progress.is_none() && !one.may_have_missed_commits)
        };
        (self.begun + USUAL_ARRIVAL..self.begun + STANDBY_ARRIVAL_TIMEOUT).contains(&now)
            && self.waits_for.iter().any(is_absent)
    }

    /// For how long no standby has counted or streamed.
    pub(in crate::postgres) fn time_without_standby(&self, now: Instant) -> Duration {
        if self.waits_for.is_empty() { now - self.streamed } else { Duration::ZERO }
    }

    /// Whether a standby is absent or far behind.
    pub(in crate::postgres) fn needs_old_wal(&self) -> bool {
        let is_near = |standby: StandbyProgress| self.end.bytes_since(standby.flushed) < MAX_JOIN_LAG_BYTES;
        !self.followers.values().all(|follower| follower.last_progress.is_some_and(is_near))
    }

    /// How many bytes each standby is behind. Rounded, so that people are not told of each write.
    pub(in crate::postgres) fn lag_bytes(&self) -> BTreeMap<HostId, u64> {
        let standbys = self.followers.values().filter_map(|follower| follower.last_progress);
        standbys.map(|standby| (standby.host, self.end.bytes_since(standby.flushed) >> 20 << 20)).collect()
    }

    pub(super) fn forget_order_numbers(&mut self) {
        self.catching_up = None;
        self.followers.values_mut().for_each(|follower| follower.reported_as_following = None);
        if let Some(test) = self.gate_test.take() {
            // The next order tests again.
            self.is_proved = false;
            self.waits_for.extend(test.hosts);
            self.waits_for.sort_unstable();
            self.waits_for.dedup();
        }
    }

    /// Waits for these hosts from now on. The report comes when PostgreSQL does.
    pub(super) fn set_sync_standbys(&mut self, hosts: Vec<HostId>, order: u64) -> Vec<KeeperStep> {
        let is_known = self.is_proved && hosts.iter().all(|host| self.waits_for.contains(host));
        if is_known || hosts.is_empty() {
            self.gate_test = None;
            self.waits_for = hosts;
            return vec![self.configure_step(), KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order))];
        }
        self.gate_test = Some(SyncGateTest { hosts: hosts.clone(), order, is_confirmed: false });
        vec![KeeperStep::BeginSyncGate(hosts)]
    }

    pub(super) fn begin_catch_up(&mut self, host: HostId, order: u64) {
        self.catching_up = Some(CatchUp { host, order, target: None });
    }

    pub(super) fn handle_failed_step(&mut self, step: &KeeperStep) {
        if matches!(step, KeeperStep::BeginSyncGate(_)) {
            self.gate_test = None;
        }
        self.is_unwritten = true;
    }

    /// SAFE-13: the standbys count no more, until they have passed a gate again.
    pub(super) fn distrust_standbys(&mut self, now: Instant) {
        self.is_proved = false;
        for host in self.waits_for.iter().chain(self.gate_test.iter().flat_map(|test| &test.hosts)) {
            let follower =
                self.followers.entry(*host).or_insert_with(|| FollowerTracker::new(now, Lsn::default()));
            follower.may_have_missed_commits = true;
        }
    }

    /// Before a stop, which would wait a minute for each connection to a host that has died. A replica that counts keeps its newest
    /// connection, and so does an asynchronous one that makes progress.
    pub(super) fn end_idle_senders(&self, settings: &ReplicaSettings, now: Instant) -> Vec<KeeperStep> {
        let is_moving = |host: &HostId| self.followers.get(host).is_some_and(|one| one.is_progressing(now));
        let is_needed =
            |host: &HostId| self.waits_for.contains(host) || (settings.reports_data_age && is_moving(host));
        let mut spared = BTreeSet::new();
        let mut is_spared = |sender: &WalSender| {
            sender.as_standby(settings).is_some_and(|one| is_needed(&one.host) && spared.insert(one.host))
        };
        self.senders
            .iter()
            .filter(|sender| !is_spared(sender))
            .map(|sender| KeeperStep::TerminateSender(sender.pid))
            .collect()
    }

    /// How long a standby that counts would need to take over, as the primary last saw it.
    fn takeover_time(&self) -> Option<Duration> {
        let counted = self.waits_for.iter().filter_map(|host| self.followers.get(host)?.last_progress);
        counted
            .map(|standby| replay::default_takeover_estimate(standby.flushed.bytes_since(standby.replayed)))
            .min()
    }

    fn take_replication(
        &mut self,
        reading: &ReplicationReading,
        settings: &ReplicaSettings,
        now: Instant,
    ) -> Vec<KeeperStep> {
        self.end = reading.wal_end;
        self.senders.clone_from(&reading.senders);
        if reading.settings == settings_guard::SettingsStatus::SyncCommitBypassed {
            self.distrust_standbys(now);
        }
        let (standbys, mut steps) = self.own_standbys(&reading.senders, settings, now);
        steps.extend(self.judge(&standbys, settings, now));
        if let Some(CatchUp { host, order, target }) = &mut self.catching_up {
            let (host, order, target) = (*host, *order, *target.get_or_insert(reading.wal_end));
            let has_it =
                |one: &StandbyProgress| one.host == host && one.is_streaming && one.flushed >= target;
            if self.is_proved && standbys.iter().any(has_it) {
                self.catching_up = None;
                steps.push(KeeperStep::Report(ReplicaReport::CaughtUp { host, order_number: order }));
            }
        }
        steps.extend(self.take_gate(&reading.gate_progress));
        steps
    }

    /// SAFE-13: the standbys count only while PostgreSQL says that commits wait for them, and for no other client in their place.
    fn own_standbys(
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
                // Commits would wait for this broken connection until `wal_sender_timeout`.
                steps.push(KeeperStep::TerminateSender(sender.pid));
            } else if sender.is_unlisted_in_settings
                && self.is_proved
                && self.waits_for.contains(&standby.host)
            {
                self.distrust_standbys(now);
            }
            standbys.push(standby);
        }
        (standbys, steps)
    }

    /// Reports which standbys follow.
    fn judge(
        &mut self,
        standbys: &[StandbyProgress],
        settings: &ReplicaSettings,
        now: Instant,
    ) -> Vec<KeeperStep> {
        if standbys.iter().any(|standby| standby.is_streaming) {
            self.streamed = now;
        }
        if now >= self.next_report {
            self.next_report = now + REPORT_INTERVAL;
            self.followers.values_mut().for_each(|follower| follower.reported_as_following = None);
        }
        self.followers.retain(|host, _| settings.hosts.contains_key(host));
        let mut steps = Vec::new();
        for host in settings.hosts.keys().copied().filter(|host| *host != settings.local_host) {
            let is_waited_for = self.waits_for.contains(&host)
                || self.gate_test.as_ref().is_some_and(|test| test.hosts.contains(&host));
            // A replica that has left this primary's history streams too, but gets no further. Clients must not wait for its gate.
            let must_reach = if is_waited_for { Lsn::default() } else { self.end };
            let follower =
                self.followers.entry(host).or_insert_with(|| FollowerTracker::new(now, must_reach));
            let standby = standbys.iter().find(|standby| standby.host == host).copied();
            // A server that cannot write cannot serve its standby either. Its clients would gain nothing, and no host could take over.
            let is_excused = self.is_stalled && is_waited_for && !follower.may_have_missed_commits;
            if let Some(follows) = follower.check_following(standby, self.end, is_waited_for, now)
                && (follows || !is_excused)
                && follower.reported_as_following.replace(follows) != Some(follows)
            {
                steps.push(KeeperStep::Report(if follows {
                    ReplicaReport::StandbyConnected(host)
                } else {
                    ReplicaReport::StandbyLagging(host)
                }));
            }
        }
        steps
    }

    fn take_gate(&mut self, progress: &sync_gate::SyncGateProgress) -> Vec<KeeperStep> {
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
                self.waits_for = test.hosts;
                self.is_proved = true;
                vec![KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(test.order))]
            }
            sync_gate::SyncGateProgress::StandbysLate(late, target) => {
                // The agent asks for these standbys again when it hears that they follow. One that counts already stays, even if it is slow.
                test.hosts.retain(|host| !self.waits_for.contains(host));
                let new = if test.hosts.is_empty() { late } else { &test.hosts };
                let mut steps = Vec::new();
                for (host, follower) in self.followers.iter_mut().filter(|(host, _)| new.contains(host)) {
                    follower.must_flush_lsn = *target;
                    follower.reported_as_following = Some(false);
                    steps.push(KeeperStep::Report(ReplicaReport::StandbyLagging(*host)));
                }
                steps.push(self.configure_step());
                steps
            }
        }
    }

    /// Commits do not wait for a previous primary that is still archiving. It counts again when it has caught up.
    fn release_archiving(&mut self, others: &[ReplicaStatus], settings: &ReplicaSettings) {
        let archives = |name: &str| {
            others
                .iter()
                .any(|other| other.host == name && other.server.as_ref().is_some_and(|one| one.is_archiving))
        };
        for (host, follower) in
            self.followers.iter_mut().filter(|(_, follower)| follower.last_progress.is_none())
        {
            follower.may_have_missed_commits |=
                settings.hosts.get(host).is_some_and(|host| archives(&host.name));
        }
    }

    /// Notes how much WAL the standbys have. One that counts and has less than before must not count until it has that again.
    fn note_positions(&mut self, first: Option<&WalPosition>, positions: &mut SeenPositions) {
        positions.wal_source = None;
        positions.was_unreplicated_primary = self.waits_for.is_empty() && self.gate_test.is_none();
        let Some(first) = first else { return };
        for (host, follower) in &mut self.followers {
            let Some(StandbyProgress { replayed, flushed, .. }) = follower.last_progress else { continue };
            if let Some(seen) = positions.seen_on.get(host).filter(|seen| seen.lsn <= first.lsn) {
                follower.must_flush_lsn = follower.must_flush_lsn.max(Lsn(seen.lsn));
            }
            if replayed.0 > first.lsn && replayed <= flushed {
                positions.record_standby(*host, WalPosition { lsn: replayed.0, ..first.clone() });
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
        primary.release_archiving(&reading.peer_statuses, &self.settings);
        primary.is_stalled = matches!(reading.health, WriteHealth::Stalled | WriteHealth::Hung(_));
        if let Some(replication) = &reading.replication {
            steps = primary.take_replication(replication, &self.settings, now);
        }
        if reading.replication.is_some() || matches!(reading.health, WriteHealth::NotReady(_)) {
            primary.answered = now;
        } else if now > primary.answered + NO_READING_TIMEOUT {
            primary.distrust_standbys(now);
            steps = primary.judge(&[], &self.settings, now);
        }
        primary
            .note_positions(reading.replication.as_ref().map(|one| &one.first_wal_end), &mut self.positions);
        steps.push(KeeperStep::SavePositions(SaveUrgency::WhenDue));
        let takeover = primary.takeover_time();
        let rewrite = std::mem::take(&mut primary.is_unwritten).then(|| primary.configure_step());
        let fault = match (&reading.health, reading.liveness) {
            (_, ServerLiveness::HasStopped | ServerLiveness::HasCrashed) => {
                if reading.liveness == ServerLiveness::HasCrashed && self.recovery_deadline.is_none() {
                    self.recovery_deadline = takeover.map(|takeover| now + takeover);
                }
                self.reset_to_standby(now);
                return vec![KeeperStep::SavePositions(SaveUrgency::AtOnce), KeeperStep::ReportWritesEnded];
            }
            (WriteHealth::Hung(why), _) => Some((why.clone(), Duration::ZERO)),
            // Without a better host, clients can still read, and an administrator can free some room.
            (WriteHealth::DiskFull(why), _) if reading.peer_statuses.iter().any(could_take_over) => {
                Some((why.clone(), Duration::ZERO))
            }
            (WriteHealth::NotReady(time), ServerLiveness::Running)
                if takeover.is_some_and(|takeover| *time > takeover) =>
            {
                Some((
                    "it needs longer to recover from a crash than another host needs to take over".to_owned(),
                    *time,
                ))
            }
            (
                WriteHealth::Healthy
                | WriteHealth::Stalled
                | WriteHealth::DiskFull(_)
                | WriteHealth::RefusesConnections(_)
                | WriteHealth::NotReady(_),
                _,
            ) => None,
        };
        if let Some((why, lost)) = fault {
            self.recovery_deadline = takeover.map(|takeover| now + takeover.saturating_sub(lost));
            // A step before it might fail.
            steps.insert(0, KeeperStep::Kill(why));
        }
        steps.extend(rewrite);
        steps
    }

    /// Takes over a server that accepts writes from the last keeper, which may have ended in the midst of a gate. One that an administrator
    /// has promoted stays as it is: its commits wait, and the agent stops it.
    pub(super) fn adopt_primary(&mut self, waits_for: &SyncStandbys, now: Instant) -> Vec<KeeperStep> {
        let (KeeperRole::Standby(_), SyncStandbys::Hosts(hosts) | SyncStandbys::HostsAndTestStandby(hosts)) =
            (&self.role, waits_for)
        else {
            return Vec::new();
        };
        let mut primary = PrimaryRole::new(hosts.clone(), now);
        primary.is_proved = !matches!(waits_for, SyncStandbys::HostsAndTestStandby(_));
        let steps = vec![primary.configure_step()];
        self.role = KeeperRole::Primary(primary);
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_drops_a_missing_standby_only_while_it_can_write_itself() {
        let settings = r#"{"me":0,"hosts":{"1":{"name":"b","address":"10.0.0.2"}},"password":""}"#;
        let (standby, begun) = (HostId::new(1).unwrap(), Instant::now());
        for (health, found, is_dropped) in [
            (WriteHealth::Healthy, settings_guard::SettingsStatus::InEffect, true),
            (WriteHealth::Stalled, settings_guard::SettingsStatus::InEffect, false),
            (WriteHealth::Hung(String::new()), settings_guard::SettingsStatus::InEffect, false),
            (WriteHealth::Stalled, settings_guard::SettingsStatus::SyncCommitBypassed, true),
        ] {
            let mut replica =
                ReplicaMachine::new(serde_json::from_str(settings).unwrap(), SeenPositions::default(), begun);
            replica.role = KeeperRole::Primary(PrimaryRole::new(vec![standby], begun));
            let replication = Some(ReplicationReading {
                wal_end: Lsn(9),
                first_wal_end: WalPosition { system_identifier: String::new(), timeline: 1, lsn: 9 },
                senders: Vec::new(),
                settings: found,
                gate_progress: sync_gate::SyncGateProgress::Waiting,
            });
            let reading = PrimaryReading {
                liveness: ServerLiveness::Running,
                health,
                replication,
                peer_statuses: Vec::new(),
            };
            let steps = [begun, begun + STANDBY_ARRIVAL_TIMEOUT * 2]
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
