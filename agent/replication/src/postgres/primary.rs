//! Takes the readings of a server that accepts writes, and raises its alarms.

use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_core::status::{ReplicaStatus, WalPosition};
use palisade_postgres::{ControlState, Lsn, PostmasterState};
use palisade_proto::HostId;

use super::followers::{self, WalSender};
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

/// How often the work is done that can wait.
const CHORES_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts to log in.
const LOGIN_INTERVAL: Duration = Duration::from_millis(500);
/// How often the other hosts are asked while their word is needed. An answer holds for the second time.
const OTHERS_INTERVAL: Duration = Duration::from_millis(400);
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);
/// A standby that restarts is back sooner than the alarm about waiting writes.
const STRICT_ALARM: Duration = Duration::from_secs(3);
/// SAFE-13: the answer changes with each commit, each reload of the settings, and each change of a standby.
const SUMMARY: &str = "select pg_current_wal_flush_lsn()::text, concat(pg_conf_load_time(), \
    (select string_agg((pid, state, sync_state, write_lsn, flush_lsn, replay_lsn)::text, '') from pg_stat_get_wal_senders()))";
/// While that answer stays the same, the other questions are asked, and the files are read, only so often.
const IDLE_INTERVAL: Duration = Duration::from_millis(1500);

/// The connections to a primary, and its readings over time.
pub(super) struct PrimaryWatch {
    /// The keeper's own connection, which it keeps while the server accepts no new one.
    session: Option<LocalSession>,
    next_login: Instant,
    pub(super) settings_guard: SettingsGuard,
    probe: WriteProbe,
    gate: Option<SyncGate>,
    /// The last full reading, with its time and its [`SUMMARY`].
    last: Option<(Instant, [String; 2], ReplicationReading)>,
    /// Whether that reading has left nothing to wait for.
    is_settled: bool,
    others: Others,
    next_chores: Instant,
    /// The role by which the other replicas log in, as this program has left it.
    login_role: Option<String>,
    /// When a client that posed as a standby was last disconnected, and the alarm about it.
    namesake: Option<(Instant, String)>,
    /// A subscription whose commits wait for no standby.
    subscription: Option<String>,
}

/// What the other hosts say about their replicas.
#[derive(Default)]
struct Others {
    asked: Option<Instant>,
    /// With the time of its question.
    answer: Option<(Instant, Vec<ReplicaStatus>)>,
}

pub(super) fn hang_timeout(settings: &ReplicaSettings) -> Duration {
    Duration::from_millis(
        settings.hang_timeout_ms.unwrap_or(palisade_config::part::Postgres::DEFAULT_HANG_TIMEOUT.0),
    )
}

impl Others {
    /// Asks again when that is due, and returns a recent answer.
    fn poll(&mut self, agent: &AgentLink) -> Vec<ReplicaStatus> {
        self.answer = self.asked.zip(agent.take_peer_statuses()).or(self.answer.take());
        if self.asked.is_none_or(|at| at.elapsed() > OTHERS_INTERVAL) {
            self.asked = Some(Instant::now());
            agent.request_peer_statuses();
        }
        self.answer.take_if(|(asked, _)| asked.elapsed() > OTHERS_TIMEOUT);
        self.answer.as_ref().map(|(_, others)| others.clone()).unwrap_or_default()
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
            // The standbys log in as soon as the agent reports the start. After a failure, the next reading tries again.
            login_role: session.as_mut().and_then(|session| session.ensure_replication_role(settings).ok()),
            session,
            next_login: now,
            settings_guard: guard,
            probe: WriteProbe::new(server.clone()),
            gate: None,
            last: None,
            is_settled: false,
            others: Others::default(),
            next_chores: now,
            namesake: None,
            subscription: None,
        }
    }

    /// The key of the cluster may have changed.
    pub(super) fn renew_login(&mut self) {
        self.login_role = None;
    }

    pub(super) fn record_new_settings(&mut self) {
        self.is_settled = false;
        // An idle server notices only with the next write that nothing keeps its sessions waiting. The probe writes soon, too.
        drop(self.session.as_mut().map(LocalSession::test_write));
    }

    pub(super) fn begin_sync_gate(
        &mut self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        hosts: &[HostId],
    ) -> Result<(), String> {
        let writer = LocalSession::open(server, TEST_STANDBY_NAME)
            .or_else(|why| self.probe.take_spare_session().ok_or(why))?;
        server.configure(settings, None, &SyncStandbys::HostsAndTestStandby(hosts.to_vec()))?;
        self.gate = Some(SyncGate::begin(writer)?);
        Ok(())
    }

    pub(super) fn record_name_collision(&mut self, WalSender { name, address, .. }: &WalSender) {
        let place = address.map_or_else(|| "this host".to_owned(), |address| address.to_string());
        let what = match name.starts_with("palisade_") {
            true => format!(
                "a replication client on {place} uses the name {name}, so it could confirm commits in place of a standby. Palisade has disconnected it. Give it another `application_name`"
            ),
            false => format!(
                "a replication client on {place} uses the slot of a standby. Palisade has disconnected it. Remove its `primary_slot_name`"
            ),
        };
        self.namesake = Some((Instant::now(), what));
    }

    /// The reading, and whether it is the last one again.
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
        let was_settled = std::mem::take(&mut self.is_settled) && primary.is_idle();
        let summary: [String; 2] = session.prepared_row(SUMMARY)?;
        if let Some((at, before, last)) = &self.last
            && was_settled
            && *before == summary
            && at.elapsed() < IDLE_INTERVAL
        {
            self.is_settled = true;
            return Ok(Some((last.clone(), true)));
        }
        let end: Lsn = summary[0].parse()?;
        let first = self
            .last
            .as_ref()
            .map_or_else(|| position(session, end), |(.., last)| Ok(last.first_wal_end.clone()))?;
        let senders = followers::read_senders(session)?;
        let found = self.settings_guard.enforce(server, session)?;
        self.gate.take_if(|_| primary.gate_test.is_none());
        let gate = self.gate.as_mut().zip(primary.gate_test.as_ref()).map_or(
            SyncGateProgress::Waiting,
            |(gate, test)| {
                let standbys: Vec<_> =
                    senders.iter().filter_map(|sender| sender.as_standby(settings)).collect();
                // SAFE-13: the reading of the settings must not get lost with it.
                gate.poll(session, test, &standbys, end)
                    .unwrap_or_else(|_| SyncGateProgress::StandbysLate(Vec::new(), end))
            },
        );
        self.is_settled = found == SettingsStatus::InEffect && primary.is_idle() && !senders.is_empty();
        let reading = ReplicationReading {
            wal_end: end,
            first_wal_end: first,
            senders,
            settings: found,
            gate_progress: gate,
        };
        self.last = Some((Instant::now(), summary, reading.clone()));
        Ok(Some((reading, false)))
    }

    /// What can wait for some seconds. Returns whether the settings have to be written again.
    fn do_chores(
        &mut self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        primary: &PrimaryRole,
    ) -> Result<bool, String> {
        let Some(session) = &mut self.session else { return Ok(false) };
        let is_due = Instant::now() >= self.next_chores;
        if is_due {
            self.next_chores = Instant::now() + CHORES_INTERVAL;
            // An administrator may have changed its password, or dropped it.
            let role = session.role_fingerprint()?;
            self.login_role.take_if(|left| *left != role);
            self.subscription = session.weak_subscription()?.filter(|_| !settings.reports_data_age);
        }
        if self.login_role.is_none() {
            self.login_role = Some(session.ensure_replication_role(settings)?);
        }
        let is_needed = primary.needs_old_wal();
        let is_urgent = is_needed && server.kept_wal_mib() == wal_retention::DEFAULT_KEEP_MIB;
        Ok((is_due || is_urgent) && wal_retention::adjust_keep_size(server, session, is_needed)?)
    }
}

impl PostgresKeeper {
    pub(super) fn poll_primary(&mut self, agent: &AgentLink) -> Result<(), String> {
        let Some((reading, is_idle)) = self.read_primary(agent) else { return Ok(()) };
        // A smart shutdown by hand would reject new clients, and wait for the keeper's sessions without end.
        if reading.liveness == ServerLiveness::Stopping {
            // After a failure, the next reading tries again.
            drop(self.server.begin_stop());
        }
        let steps = self.state_machine.handle_primary_reading(&reading, Instant::now());
        let stepped = self.run_steps(steps, agent);
        self.raise_alarms(&reading.health);
        stepped?;
        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return Ok(());
        };
        if is_idle {
            return Ok(());
        }
        self.details.bytes_behind_by_host = primary.lag_bytes();
        if reading.replication.is_some()
            && watch.do_chores(&self.server, &self.state_machine.settings, primary)?
        {
            self.run_steps(Vec::from_iter(self.state_machine.configure_step()), agent)?;
        }
        self.problems.set(ReplicaProblemKind::ArchiveGap, archive_gap::describe_gap(&self.server));
        self.read_replica_file().map(drop)
    }

    /// The reading, and whether nothing has changed since the last one.
    fn read_primary(&mut self, agent: &AgentLink) -> Option<(PrimaryReading, bool)> {
        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return None;
        };
        let settings = &self.state_machine.settings;
        let before = watch.last.as_ref().map(|(.., last)| last.wal_end);
        let read = watch.read(&self.server, settings, primary).unwrap_or_else(|why| {
            eprintln!("{why}");
            // PostgreSQL ends all connections when one of its processes crashes, and goes on.
            watch.session.take_if(|session| session.wal_position().is_err());
            None
        });
        let has_advanced = read.as_ref().is_some_and(|(now, _)| Some(now.wal_end) > before);
        let health = watch.probe.poll(has_advanced, hang_timeout(settings));
        let is_idle = health == WriteHealth::Healthy && read.as_ref().is_some_and(|(_, is_same)| *is_same);
        let replication = read.map(|(replication, _)| replication);
        let waits_alone =
            settings.is_synchronous_strict && replication.as_ref().is_some_and(|now| now.senders.is_empty());
        let needs_others = waits_alone
            || matches!(health, WriteHealth::DiskFull(_))
            || primary.is_missing_standby(Instant::now());
        let others =
            if needs_others && settings.supports_ask_others { watch.others.poll(agent) } else { Vec::new() };
        let is_turned_away =
            |other: &ReplicaStatus| other.server.as_ref().is_some_and(|server| server.lacks_connection_slot);
        if let Some(session) =
            watch.session.as_mut().filter(|_| waits_alone && others.iter().any(is_turned_away))
        {
            connection_limit::free_up_connections(session).unwrap_or_else(|why| eprintln!("{why}"));
        }
        let life = if is_idle { ServerLiveness::Running } else { life(&self.server) };
        Some((PrimaryReading { liveness: life, health, replication, peer_statuses: others }, is_idle))
    }

    fn raise_alarms(&mut self, health: &WriteHealth) {
        let (Some(watch), KeeperRole::Primary(primary)) = (&mut self.primary, &self.state_machine.role)
        else {
            return;
        };
        watch.namesake.take_if(|(at, _)| at.elapsed() > ALARM_DURATION);
        let refusal = if let WriteHealth::RefusesConnections(why) = health {
            Some(describe_refusal(why))
        } else {
            None
        };
        let full_disk = if let WriteHealth::DiskFull(disk) = health { Some(disk) } else { None };
        let stays = |disk| {
            format!(
                "{disk}, and no other host could do better. PostgreSQL stops when it cannot write its WAL. Free some space"
            )
        };
        let may_lose = |name: &String| {
            format!(
                "a failover can lose rows of the subscription {name}, whose commits wait for no standby. In its database, run `alter subscription {name} set (synchronous_commit = on)`"
            )
        };
        let is_alone = watch.session.is_some() && primary.time_without_standby(Instant::now()) > STRICT_ALARM;
        let waits = "writes wait, because `synchronous_strict` is set and no standby follows. Repair the standby, or remove this setting and run `palisade push`";
        for (kind, what) in [
            (ReplicaProblemKind::LoginRefused, refusal),
            (ReplicaProblemKind::DiskSpace, full_disk.map(stays)),
            (ReplicaProblemKind::Settings, watch.settings_guard.problem()),
            (ReplicaProblemKind::StandbyNameCollision, watch.namesake.as_ref().map(|(_, what)| what.clone())),
            (ReplicaProblemKind::WeakSubscription, watch.subscription.as_ref().map(may_lose)),
            (
                ReplicaProblemKind::StrictWithoutStandby,
                (self.state_machine.settings.is_synchronous_strict && is_alone).then(|| waits.to_owned()),
            ),
        ] {
            self.problems.set(kind, what);
        }
    }
}

fn life(server: &LocalServer) -> ServerLiveness {
    match server.postmaster() {
        Ok(PostmasterState::Running(running)) if running.is_stopping => ServerLiveness::Stopping,
        // SAFE-1: a failed reading does not prove that the server has exited.
        Ok(PostmasterState::Running(_) | PostmasterState::WithoutPidFile(_)) | Err(_) => {
            ServerLiveness::Running
        }
        Ok(PostmasterState::Absent) if server.control_state() == Some(ControlState::StoppedPrimary) => {
            ServerLiveness::HasStopped
        }
        Ok(PostmasterState::Absent) => ServerLiveness::HasCrashed,
    }
}

fn position(session: &mut LocalSession, end: Lsn) -> Result<WalPosition, String> {
    let timeline = session.query_value("select left(pg_walfile_name(pg_current_wal_lsn()), 8)")?;
    let timeline =
        u32::from_str_radix(&timeline, 16).map_err(|error| format!("timeline {timeline}: {error}"))?;
    Ok(WalPosition { system_identifier: session.system_identifier()?, timeline, lsn: end.0 })
}
