//! Polls a server that is running as the primary, passes the readings to the state machine in `role`, and
//! raises the primary's alarms.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. The *sync
//! gate* is the test that proves that commits wait for a set of standbys (see `sync_gate.rs`).

use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_core::status::{ReplicaStatus, WalPosition};
use palisade_os::wait;
use palisade_postgres::{ControlState, Lsn, PostmasterState};
use palisade_proto::HostId;

use super::followers::{self, STANDBY_ARRIVAL_TIMEOUT, WalSender};
use super::problems::ReplicaProblemKind;
use super::role::{KeeperRole, PrimaryReading, PrimaryRole, ReplicationReading, ServerLiveness};
use super::server::LocalServer;
use super::session::LocalSession;
use super::settings::{SyncStandbys, TEST_STANDBY_NAME};
use super::settings_guard::{ALARM_DURATION, SettingsGuard, SettingsStatus};
use super::sync_gate::{SyncGate, SyncGateProgress};
use super::write_probe::{WriteHealth, WriteProbe, describe_refusal};
use super::{PostgresKeeper, archive_gap, connection_limit, wal_retention};
use crate::agent_link::AgentLink;
use crate::keeper::FAST_POLL_INTERVAL;

/// How often the periodic maintenance runs.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts to log in.
const LOGIN_INTERVAL: Duration = Duration::from_millis(500);
/// How often the other hosts are asked for their status while it is needed.
const PEER_QUERY_INTERVAL: Duration = Duration::from_millis(400);
/// How long their answer remains valid.
const PEER_ANSWER_MAX_AGE: Duration = Duration::from_secs(2);
/// The delay before the alarm that writes are waiting for a standby. A standby that merely restarts is back
/// sooner.
const STRICT_ALARM_DELAY: Duration = Duration::from_secs(3);
/// A cheap query that returns the end of the WAL and a fingerprint of the replication state.
///
/// SAFE-13: a cached reading must not hide a commit that bypassed a standby. The result therefore changes
/// with every commit, every reload, and every change of a standby.
const SUMMARY_QUERY: &str = "select pg_current_wal_flush_lsn()::text, concat(pg_conf_load_time(), \
    (select string_agg((pid, state, sync_state, write_lsn, flush_lsn, replay_lsn)::text, '') from pg_stat_get_wal_senders()))";
/// While that result stays the same, the full reading is repeated only at this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(1500);

/// The connections to a primary, and its readings over time.
pub(super) struct PrimaryWatch {
    /// The keeper's own connection. It stays open, because the server may stop accepting new ones.
    session: Option<LocalSession>,
    next_login: Instant,
    pub(super) settings_guard: SettingsGuard,
    probe: WriteProbe,
    gate: Option<SyncGate>,
    last_reading: Option<CachedReading>,
    /// Whether the last reading may be reused, because it showed connected standbys, no pending change of
    /// settings, and no pending order from the agent.
    is_reading_reusable: bool,
    peers: PeerStatusCache,
    next_maintenance: Instant,
    /// The fingerprint of the replication role when the keeper last set it up. `None` if it has to be set up
    /// again.
    role_fingerprint: Option<String>,
    /// When a client that posed as a standby was last disconnected, and the alarm about it.
    name_collision: Option<(Instant, String)>,
    /// The name of a subscription whose commits do not wait for a standby.
    weak_subscription: Option<String>,
}

/// The last full reading of the replication state.
struct CachedReading {
    taken_at: Instant,
    /// The result of [`SUMMARY_QUERY`] at that time.
    summary: [String; 2],
    reading: ReplicationReading,
}

/// The status of the replicas on the other hosts.
#[derive(Default)]
struct PeerStatusCache {
    requested_at: Option<Instant>,
    /// The latest answer, with the time when it was requested.
    answer: Option<(Instant, Vec<ReplicaStatus>)>,
}

/// Returns how long the primary may be unable to write before it counts as hung.
pub(super) fn hang_timeout(settings: &ReplicaSettings) -> Duration {
    Duration::from_millis(
        settings.hang_timeout_ms.unwrap_or(palisade_config::part::Postgres::DEFAULT_HANG_TIMEOUT.0),
    )
}

impl PeerStatusCache {
    /// Requests the statuses again if that is due. Returns the latest answer, or nothing if it is too old.
    fn poll(&mut self, agent: &AgentLink) -> Vec<ReplicaStatus> {
        if let (Some(requested_at), Some(statuses)) = (self.requested_at, agent.take_peer_statuses()) {
            self.answer = Some((requested_at, statuses));
        }
        if self.requested_at.is_none_or(|time| time.elapsed() > PEER_QUERY_INTERVAL) {
            self.requested_at = Some(Instant::now());
            agent.request_peer_statuses();
        }
        self.answer.take_if(|(requested_at, _)| requested_at.elapsed() > PEER_ANSWER_MAX_AGE);
        self.answer.as_ref().map(|(_, peer_statuses)| peer_statuses.clone()).unwrap_or_default()
    }
}

impl PrimaryWatch {
    pub(super) fn new(
        server: &LocalServer,
        settings: &ReplicaSettings,
        mut session: Option<LocalSession>,
        guard: SettingsGuard,
    ) -> Self {
        let now = Instant::now();
        Self {
            // Create the replication role right away, because the standbys log in as soon as the agent
            // announces the new primary. After a failure, the next poll tries again.
            role_fingerprint: session
                .as_mut()
                .and_then(|session| session.ensure_replication_role(settings).ok()),
            session,
            next_login: now,
            settings_guard: guard,
            probe: WriteProbe::new(server.clone()),
            gate: None,
            last_reading: None,
            is_reading_reusable: false,
            peers: PeerStatusCache::default(),
            next_maintenance: now,
            name_collision: None,
            weak_subscription: None,
        }
    }

    /// Makes the next poll set the replication password again, because the cluster's key may have changed.
    pub(super) fn schedule_password_update(&mut self) {
        self.role_fingerprint = None;
    }

    pub(super) fn handle_new_settings(&mut self) {
        self.is_reading_reusable = false;
        // Commit a write, because an idle server releases the sessions that wait for a standby only at its
        // next write. A failure is harmless, because the write probe also writes soon.
        drop(self.session.as_mut().map(LocalSession::test_write));
    }

    pub(super) fn begin_sync_gate(
        &mut self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        hosts: &[HostId],
    ) -> Result<(), String> {
        let writer = LocalSession::open(server, TEST_STANDBY_NAME)
            .or_else(|error| self.probe.take_spare_session().ok_or(error))?;
        server.configure(settings, None, &SyncStandbys::HostsAndTestStandby(hosts.to_vec()))?;
        self.gate = Some(SyncGate::begin(writer)?);
        Ok(())
    }

    pub(super) fn record_name_collision(&mut self, WalSender { name, address, .. }: &WalSender) {
        let location = address.map_or_else(|| "this host".to_owned(), |address| address.to_string());
        let message = if name.starts_with("palisade_") {
            format!(
                "a replication client on {location} uses the name {name}, so it could confirm commits in place of a standby. Palisade has disconnected it. Give it another `application_name`"
            )
        } else {
            format!(
                "a replication client on {location} uses the slot of a standby. Palisade has disconnected it. Remove its `primary_slot_name`"
            )
        };
        self.name_collision = Some((Instant::now(), message));
    }

    /// Returns the replication state, and whether it came from the cache. Returns `None` if there is no
    /// session.
    fn read(
        &mut self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        primary: &PrimaryRole,
    ) -> Result<Option<(ReplicationReading, bool)>, String> {
        if self.session.is_none() && Instant::now() >= self.next_login {
            self.session =
                LocalSession::open(server, "palisade").ok().or_else(|| self.probe.take_spare_session());
            self.next_login = Instant::now() + LOGIN_INTERVAL;
        }
        let Some(session) = &mut self.session else { return Ok(None) };

        let was_reading_reusable = std::mem::take(&mut self.is_reading_reusable) && primary.is_idle();
        let summary: [String; 2] = session.prepared_row(SUMMARY_QUERY)?;
        if let Some(cached) = &self.last_reading
            && was_reading_reusable
            && cached.summary == summary
            && cached.taken_at.elapsed() < IDLE_INTERVAL
        {
            self.is_reading_reusable = true;
            return Ok(Some((cached.reading.clone(), true)));
        }

        let wal_end: Lsn = summary[0].parse()?;
        let first_wal_end = match &self.last_reading {
            Some(cached) => cached.reading.first_wal_end.clone(),
            None => read_wal_position(session, wal_end)?,
        };
        let senders = followers::read_senders(session)?;
        let settings_status = self.settings_guard.enforce(server, session)?;

        if primary.gate_test.is_none() {
            self.gate = None;
        }
        let gate_progress = match (&mut self.gate, &primary.gate_test) {
            (Some(gate), Some(test)) => {
                let standbys: Vec<_> =
                    senders.iter().filter_map(|sender| sender.as_standby(settings)).collect();
                // SAFE-13: an error must not discard the whole reading, because `settings_status` may show
                // that commits have bypassed the standbys.
                gate.poll(session, test, &standbys, wal_end)
                    .unwrap_or_else(|_| SyncGateProgress::StandbysLate(Vec::new(), wal_end))
            }
            _ => SyncGateProgress::Waiting,
        };

        self.is_reading_reusable =
            settings_status == SettingsStatus::InEffect && primary.is_idle() && !senders.is_empty();
        let reading =
            ReplicationReading { wal_end, first_wal_end, senders, settings: settings_status, gate_progress };
        self.last_reading =
            Some(CachedReading { taken_at: Instant::now(), summary, reading: reading.clone() });
        Ok(Some((reading, false)))
    }

    /// Runs the periodic maintenance. Returns whether the settings have to be written again.
    fn run_maintenance(
        &mut self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        primary: &PrimaryRole,
    ) -> Result<bool, String> {
        let Some(session) = &mut self.session else { return Ok(false) };
        let is_due = Instant::now() >= self.next_maintenance;
        if is_due {
            self.next_maintenance = Instant::now() + MAINTENANCE_INTERVAL;
            // An administrator may have changed the role's password, or dropped the role.
            let fingerprint = session.role_fingerprint()?;
            self.role_fingerprint.take_if(|expected| *expected != fingerprint);
            let weak_subscription = session.weak_subscription()?;
            // `reports_data_age` means that replication is asynchronous. Recent commits can then be lost
            // anyway, so no alarm is needed.
            self.weak_subscription = if settings.reports_data_age { None } else { weak_subscription };
        }
        if self.role_fingerprint.is_none() {
            self.role_fingerprint = Some(session.ensure_replication_role(settings)?);
        }

        let needs_old_wal = primary.needs_old_wal();
        let is_urgent = needs_old_wal && server.kept_wal_mib() == wal_retention::DEFAULT_KEEP_MIB;
        Ok((is_due || is_urgent) && wal_retention::adjust_keep_size(server, session, needs_old_wal)?)
    }
}

impl PostgresKeeper {
    /// Gives the synchronous standbys of a newly promoted primary their usual time to connect.
    ///
    /// A primary that stops earlier sends them none of its WAL. A planned move is then rolled back, and after
    /// a failover this replica has to be rewound.
    pub(super) fn await_standby_arrival(&mut self) {
        let KeeperRole::Primary(primary) = &self.state_machine.role else { return };
        let time_left = STANDBY_ARRIVAL_TIMEOUT.saturating_sub(primary.started_at.elapsed());
        let Some(session) = self.primary.as_mut().and_then(|watch| watch.session.as_mut()) else { return };
        if time_left.is_zero() {
            return;
        }

        let settings = &self.state_machine.settings;
        let hosts = self.state_machine.sync_standbys();
        // The server is stopped in any case, so neither a timeout nor a failed query is an error.
        wait::until_true(time_left, FAST_POLL_INTERVAL, || {
            let Ok(senders) = followers::read_senders(session) else { return true };
            let connected: Vec<HostId> =
                senders.iter().filter_map(|sender| Some(sender.as_standby(settings)?.host)).collect();
            hosts.iter().all(|host| connected.contains(host))
        });
    }

    pub(super) fn poll_primary(&mut self, agent: &AgentLink) -> Result<(), String> {
        let Some((reading, is_idle)) = self.read_primary(agent) else { return Ok(()) };
        // If someone has started a smart shutdown, the server rejects new clients and waits forever for the
        // keeper's sessions. Turn it into a fast shutdown.
        if reading.liveness == ServerLiveness::Stopping {
            // After a failure, the next reading tries again.
            drop(self.server.begin_stop());
        }

        let steps = self.state_machine.handle_primary_reading(&reading, Instant::now());
        let step_result = self.run_steps(steps, agent);
        self.raise_alarms(&reading.health);
        step_result?;

        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return Ok(());
        };
        if is_idle {
            return Ok(());
        }
        self.details.bytes_behind_by_host = primary.lag_bytes();
        if reading.replication.is_some()
            && watch.run_maintenance(&self.server, &self.state_machine.settings, primary)?
        {
            self.run_steps(Vec::from_iter(self.state_machine.configure_step()), agent)?;
        }
        self.problems.set(ReplicaProblemKind::ArchiveGap, archive_gap::describe_gap(&self.server));
        self.read_replica_file().map(drop)
    }

    /// Returns a reading, and whether nothing has changed since the previous one.
    fn read_primary(&mut self, agent: &AgentLink) -> Option<(PrimaryReading, bool)> {
        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return None;
        };
        let settings = &self.state_machine.settings;
        let previous_wal_end = watch.last_reading.as_ref().map(|cached| cached.reading.wal_end);
        let replication_reading = watch.read(&self.server, settings, primary).unwrap_or_else(|error| {
            eprintln!("{error}");
            // When one of its processes crashes, PostgreSQL closes all connections but keeps running.
            watch.session.take_if(|session| session.wal_position().is_err());
            None
        });

        let has_advanced =
            replication_reading.as_ref().is_some_and(|(reading, _)| Some(reading.wal_end) > previous_wal_end);
        let health = watch.probe.poll(has_advanced, hang_timeout(settings));
        let is_idle = health == WriteHealth::Healthy
            && replication_reading.as_ref().is_some_and(|(_, is_cached)| *is_cached);
        let replication = replication_reading.map(|(replication, _)| replication);

        let waits_without_standby = settings.is_synchronous_strict
            && replication.as_ref().is_some_and(|reading| reading.senders.is_empty());
        let needs_peer_statuses = waits_without_standby
            || matches!(health, WriteHealth::DiskFull(_))
            || primary.is_missing_standby(Instant::now());
        let peer_statuses = if needs_peer_statuses && settings.supports_ask_others {
            watch.peers.poll(agent)
        } else {
            Vec::new()
        };

        let lacks_connection =
            |peer: &ReplicaStatus| peer.server.as_ref().is_some_and(|server| server.lacks_connection_slot);
        if waits_without_standby
            && peer_statuses.iter().any(lacks_connection)
            && let Some(session) = &mut watch.session
        {
            connection_limit::free_up_connections(session).unwrap_or_else(|error| eprintln!("{error}"));
        }

        let liveness = if is_idle { ServerLiveness::Running } else { read_liveness(&self.server) };
        Some((PrimaryReading { liveness, health, replication, peer_statuses }, is_idle))
    }

    fn raise_alarms(&mut self, health: &WriteHealth) {
        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return;
        };
        watch.name_collision.take_if(|(time, _)| time.elapsed() > ALARM_DURATION);
        let refusal = if let WriteHealth::RefusesConnections(error) = health {
            Some(describe_refusal(error))
        } else {
            None
        };
        let full_disk = if let WriteHealth::DiskFull(disk) = health { Some(disk) } else { None };
        let describe_full_disk = |disk| {
            format!(
                "{disk}, and no other host can take over. PostgreSQL stops when it cannot write its WAL. Free some space"
            )
        };
        let describe_weak_subscription = |name: &String| {
            format!(
                "a failover can lose rows of the subscription {name}, whose commits do not wait for a standby. In its database, run `alter subscription {name} set (synchronous_commit = on)`"
            )
        };
        let lacks_standby =
            watch.session.is_some() && primary.time_without_standby(Instant::now()) > STRICT_ALARM_DELAY;
        let strict_alarm = if self.state_machine.settings.is_synchronous_strict && lacks_standby {
            Some("writes are blocked, because `synchronous_strict` is set and no standby is replicating. Repair the standby, or remove this setting and run `palisade push`".to_owned())
        } else {
            None
        };

        for (kind, message) in [
            (ReplicaProblemKind::LoginRefused, refusal),
            (ReplicaProblemKind::DiskSpace, full_disk.map(describe_full_disk)),
            (ReplicaProblemKind::Settings, watch.settings_guard.problem()),
            (
                ReplicaProblemKind::StandbyNameCollision,
                watch.name_collision.as_ref().map(|(_, message)| message.clone()),
            ),
            (
                ReplicaProblemKind::WeakSubscription,
                watch.weak_subscription.as_ref().map(describe_weak_subscription),
            ),
            (ReplicaProblemKind::StrictWithoutStandby, strict_alarm),
        ] {
            self.problems.set(kind, message);
        }
    }
}

fn read_liveness(server: &LocalServer) -> ServerLiveness {
    match server.postmaster() {
        Ok(PostmasterState::Running(running)) if running.is_stopping => ServerLiveness::Stopping,
        // An error does not prove that the server has exited. It counts as running, so that no second primary
        // is started (SAFE-1).
        Ok(PostmasterState::Running(_) | PostmasterState::WithoutPidFile(_)) | Err(_) => {
            ServerLiveness::Running
        }
        Ok(PostmasterState::Absent) if server.control_state() == Some(ControlState::StoppedPrimary) => {
            ServerLiveness::HasStopped
        }
        Ok(PostmasterState::Absent) => ServerLiveness::HasCrashed,
    }
}

fn read_wal_position(session: &mut LocalSession, wal_end: Lsn) -> Result<WalPosition, String> {
    let timeline = session.query_value("select left(pg_walfile_name(pg_current_wal_lsn()), 8)")?;
    let timeline =
        u32::from_str_radix(&timeline, 16).map_err(|error| format!("timeline {timeline}: {error}"))?;
    Ok(WalPosition { system_identifier: session.system_identifier()?, timeline, lsn: wal_end.0 })
}
