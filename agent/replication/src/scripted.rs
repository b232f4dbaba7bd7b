//! Manages a replica whose data is copied by an administrator's own programs.
//!
//! The administrator provides four programs, which `agent/manual/reference/replication.md` specifies:
//!
//! - `state` tells whether the data accepts writes on this host.
//! - `promote` makes it accept writes, and `stop` ends them.
//! - `follow` copies the data from the primary, either once or at an interval.
//!
//! Replication is asynchronous, so no standby is ever known to have every acknowledged write. A standby takes
//! over only if the possible loss has been accepted.

mod orphan_follower;
mod program;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palisade_client::replication::{ReplicaDetails, ReplicaSettings};
use palisade_config::part::CustomReplica;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_os::program::RunningProgram;
use palisade_os::time;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};
use program::Environment;

use crate::agent_link::AgentLink;
use crate::files::with_path;
use crate::keeper::ReplicaStore;
use crate::replica_file::ReplicaFile;

/// How often `state` runs.
const STATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long `state` may take. This blocks the *keeper* (the process that runs this module), and the agent
/// considers a keeper hung if it does not start a command within 10 s.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `stop` may take. In practice the agent's own `stop_timeout` expires first, and kills the program.
const STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay before a failed `follow` is run again.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// If `state` stops printing the lag for this long, the replication has probably ended, and `follow` is run
/// again.
const LAG_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which `follow` runs if none is configured. In that case `follow` sets up replication that
/// continues by itself, so the interval is long enough to mean "practically never".
const DEFAULT_FOLLOW_INTERVAL: Duration = Duration::from_secs(365 * 24 * 3600);

/// The exit status of `state` for data that accepts no writes on this host.
const EXIT_STOPPED: i32 = 3;
/// The exit status of `follow` for a replica that has writes which the primary lacks.
const EXIT_DIVERGED: i32 = 4;
/// The prefix of the line in which `state` prints how far a standby is behind.
const LAG_PREFIX: &str = "behind_ms=";

/// This host's replica of data that a workload declares with the kind `copy`.
pub(crate) struct ScriptedReplica {
    programs: CustomReplica,
    settings: Option<ReplicaSettings>,
    last_report: Option<ReplicaReport>,
    next_state_at: Instant,
    promotion: Option<RunningProgram>,
    followed_host: Option<HostId>,
    follow: Option<RunningProgram>,
    /// The file that records the running `follow` process, so that the next keeper can kill it.
    follow_pid_file: Option<PathBuf>,
    next_follow_at: Instant,
    /// When `state` last printed the lag. `None` if it never has, because that output is optional.
    lag_printed_at: Option<Instant>,
    /// Whether the last `follow` has set up replication that should continue by itself, and when.
    replicating_since: Option<Instant>,
    /// Whether the agent has been asked about the primary since `follow` became due.
    has_asked_about_primary: bool,
    /// Whether `follow` may overwrite data that only this host has.
    may_replace_data: bool,
    /// Whether that data includes acknowledged writes, so that `follow` must set it aside first.
    must_keep_old_data: bool,
    /// The last error of `follow`, which is kept until it succeeds.
    follow_error: Option<String>,
    /// Whether this replica has reported that it cannot follow the primary, and is waiting for the answer.
    awaits_reinitialise_order: bool,
    details: ReplicaDetails,
}

impl ScriptedReplica {
    /// Creates a replica from the JSON form of its [`CustomReplica`] settings.
    pub(crate) fn from_json(settings: &str) -> Result<Self, String> {
        let now = Instant::now();
        Ok(Self {
            programs: parse_settings(settings)?,
            settings: None,
            last_report: None,
            next_state_at: now,
            promotion: None,
            followed_host: None,
            follow: None,
            follow_pid_file: None,
            next_follow_at: now,
            lag_printed_at: None,
            replicating_since: None,
            has_asked_about_primary: false,
            may_replace_data: false,
            must_keep_old_data: false,
            follow_error: None,
            awaits_reinitialise_order: false,
            details: ReplicaDetails::default(),
        })
    }

    fn settings(&self) -> Result<&ReplicaSettings, String> {
        self.settings.as_ref().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }

    fn folder(&self) -> PathBuf {
        PathBuf::from(&self.programs.folder)
    }

    /// Whether the data folder exists. SAFE-14: a folder that cannot be read must not count as absent, or
    /// `follow` would be allowed to replace it.
    fn has_folder(&self) -> Result<bool, String> {
        match fs::metadata(self.folder()) {
            Ok(metadata) => Ok(metadata.is_dir()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(with_path(&self.folder())(error)),
        }
    }

    fn file(&self) -> Result<ReplicaFile, String> {
        ReplicaFile::read(&self.folder(), self.settings()?.local_host, self.has_folder()?)
    }

    fn write(&mut self, file: &ReplicaFile, agent: &AgentLink) -> Result<(), String> {
        file.write(&self.folder())?;
        self.report_if_changed(agent)
    }

    /// Reports the replica's state to the agent if it has changed.
    fn report_if_changed(&mut self, agent: &AgentLink) -> Result<(), String> {
        let report = self.file()?.to_report();
        if self.last_report.as_ref() != Some(&report) {
            agent.report(report.clone());
            self.last_report = Some(report);
        }
        Ok(())
    }

    fn environment(&self) -> Environment {
        Environment::from([("PALISADE_FOLDER", self.programs.folder.clone())])
    }

    /// Runs `state`. Returns whether the data accepts writes on this host, and the program's output.
    fn run_state_program(&self) -> Result<(bool, String), String> {
        let argv = &self.programs.state;
        match program::run(argv, &self.environment(), STATE_TIMEOUT)? {
            (0, output) => Ok((true, output)),
            (EXIT_STOPPED, output) => Ok((false, output)),
            (status, _) => Err(format!(
                "{}: exit status {status}, so it is unknown whether the data accepts writes on this host",
                argv.join(" ")
            )),
        }
    }

    fn request_reinitialisation(&mut self, agent: &AgentLink) {
        self.awaits_reinitialise_order = true;
        agent.report(ReplicaReport::CannotFollow);
    }

    fn kill_follow(&mut self) {
        if let Some(mut follow) = self.follow.take() {
            follow.kill();
        }
    }

    /// Starts `follow`, unless it could overwrite local data that the agent has not yet allowed it to
    /// replace.
    fn start_follow(&mut self, primary: HostId, agent: &AgentLink) -> Result<(), String> {
        self.next_follow_at = Instant::now() + RETRY_DELAY;
        self.replicating_since = None;
        let file = self.file()?;
        let was_primary = file.sync_set.written_by.is_some_and(|writer| writer.host == file.host);
        if !self.may_replace_data && (was_primary || file.state != ReplicaState::Usable) {
            // The data may have writes that the new primary lacks, or may be unrelated to that primary's
            // data.
            "is waiting until the data on this host may be replaced".clone_into(&mut self.details.activity);
            self.request_reinitialisation(agent);
            return Ok(());
        }

        let settings = self.settings()?;
        let primary_host =
            settings.hosts.get(&primary).ok_or_else(|| format!("host {primary} has no replica"))?;
        let mut environment = self.environment();
        environment.insert("PALISADE_PRIMARY", primary_host.name.clone());
        environment.insert("PALISADE_PRIMARY_ADDRESS", primary_host.address.to_string());
        environment.insert("PALISADE_REPLACE", if self.may_replace_data { "yes" } else { "" }.to_owned());
        let keep_as = match file.set_aside_name {
            Some(name) if self.may_replace_data => name,
            // Every attempt uses the same name, so that repeated failures do not fill the disk.
            Some(_) | None if self.must_keep_old_data => format!("old-{}", file.sync_set.term),
            Some(_) | None => String::new(),
        };
        environment.insert("PALISADE_KEEP_AS", keep_as);

        let activity = format!("is copying from {}", primary_host.name);
        let pid = self.follow.insert(program::start(&self.programs.follow, &environment)?).id();
        self.details.activity = activity;
        if let Some(pid_file) = &self.follow_pid_file {
            orphan_follower::record_pid(pid_file, pid)?;
        }
        Ok(())
    }

    /// Whether `primary` is running the workload with its data intact. The agent's answer takes a moment, so
    /// this returns false at first, and has to be called again.
    ///
    /// SAFE-13: the order to follow a host outlasts that host's failure. If the host returns with an empty
    /// disk, `follow` would faithfully copy that disk over the only remaining replica.
    fn poll_primary_is_serving(&mut self, primary: HostId, agent: &AgentLink) -> Result<bool, String> {
        let settings = self.settings()?;
        if !settings.supports_ask_others {
            return Ok(true);
        }
        let name =
            &settings.hosts.get(&primary).ok_or_else(|| format!("host {primary} has no replica"))?.name;
        let answer = if self.has_asked_about_primary { agent.take_peer_statuses() } else { None };
        if let Some(replicas) = answer {
            if replicas
                .iter()
                .any(|replica| replica.host == *name && replica.is_primary() && replica.is_in_sync)
            {
                self.has_asked_about_primary = false;
                return Ok(true);
            }
            "is waiting for a primary".clone_into(&mut self.details.activity);
        }
        agent.request_peer_statuses();
        self.has_asked_about_primary = true;
        Ok(false)
    }

    fn is_follow_due(&self, now: Instant) -> bool {
        let has_replication_ended = match (self.lag_printed_at, self.replicating_since) {
            (Some(printed_at), Some(since)) => now >= printed_at.max(since) + LAG_SILENCE_TIMEOUT,
            (None, _) | (_, None) => false,
        };
        now >= self.next_follow_at || has_replication_ended
    }

    /// Starts `follow` when it is due, and handles its exit.
    fn poll_follow(&mut self, agent: &AgentLink) -> Result<(), String> {
        let Some(primary) = self.followed_host else {
            "is waiting for a primary".clone_into(&mut self.details.activity);
            return Ok(());
        };
        let Some(running) = &mut self.follow else {
            if self.is_follow_due(Instant::now()) && self.poll_primary_is_serving(primary, agent)? {
                self.start_follow(primary, agent)?;
            }
            return Ok(());
        };

        let Some(status) = program::poll_exit_status(running)? else { return Ok(()) };
        let started_at = running.started_at();
        self.follow = None;
        self.next_follow_at = Instant::now() + RETRY_DELAY;
        match status {
            0 => self.handle_follow_success(primary, started_at, agent),
            EXIT_DIVERGED => self.handle_divergence(agent),
            status => Err(describe_exit(&self.programs.follow, status)),
        }
    }

    fn handle_follow_success(
        &mut self,
        primary: HostId,
        started_at: Instant,
        agent: &AgentLink,
    ) -> Result<(), String> {
        let settings = self.settings()?;
        let local_host = settings.local_host;
        let reports_data_age = settings.reports_data_age;
        let name = settings.hosts.get(&primary).map_or("", |host| &host.name);
        self.details.activity = format!("follows {name}");

        let interval = self.programs.follow_interval.map(|interval| Duration::from_millis(interval.0));
        self.next_follow_at = started_at + interval.unwrap_or(DEFAULT_FOLLOW_INTERVAL);
        if interval.is_none() {
            self.replicating_since = Some(Instant::now());
        }
        self.reset_follow_state();

        if self.file()?.state != ReplicaState::Usable {
            self.write(&ReplicaFile::new(local_host, ReplicaState::Usable, SyncSet::default()), agent)?;
        }
        if reports_data_age && interval.is_some() {
            self.report_age(time::duration_ms(started_at.elapsed()), agent);
        }
        Ok(())
    }

    /// Handles a `follow` that has found writes on this host which the primary lacks.
    fn handle_divergence(&mut self, agent: &AgentLink) -> Result<(), String> {
        // SAFE-13: this replica has only ever followed, so the primary once had these writes and has lost
        // them, for example because its disk was restored from a snapshot. They must be set aside.
        let file = self.file()?;
        if !self.may_replace_data && file.set_aside_name.is_none() {
            let set_aside_name = Some(format!("old-{}", time::unix_now().as_secs()));
            self.write(&ReplicaFile { set_aside_name, ..file }, agent)?;
        }
        self.request_reinitialisation(agent);
        Ok(())
    }

    /// Withdraws the permission to replace the data, and clears the last error of `follow`.
    fn reset_follow_state(&mut self) {
        self.may_replace_data = false;
        self.must_keep_old_data = false;
        self.follow_error = None;
    }

    /// Reports that this replica has every write that the primary had acknowledged `lag_ms` ago.
    fn report_age(&mut self, lag_ms: u64, agent: &AgentLink) {
        self.details.newest_write_ms = Some(time::now_ms().saturating_sub(lag_ms));
        agent.report(ReplicaReport::LagMeasured { lag_ms });
    }

    fn poll_replica(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.report_if_changed(agent)?;
        let (accepts_writes, output) = self.run_state_program()?;
        if accepts_writes {
            "is the primary".clone_into(&mut self.details.activity);
            self.details.newest_write_ms = None;
            return Ok(());
        }

        if let Err(error) = self.poll_follow(agent) {
            self.follow_error = Some(error.clone());
            return Err(error);
        }

        let Some(lag_text) = output.lines().find_map(|line| line.trim().strip_prefix(LAG_PREFIX)) else {
            return Ok(());
        };
        let lag_ms = lag_text.parse().map_err(|_| {
            let program = self.programs.state.join(" ");
            format!("{program}: {lag_text:?} after {LAG_PREFIX} is not a whole number of milliseconds")
        })?;
        self.lag_printed_at = Some(Instant::now());
        // The lag is meaningless while the replica is incomplete or is being copied.
        if self.settings()?.reports_data_age
            && self.follow.is_none()
            && self.file()?.state == ReplicaState::Usable
        {
            self.report_age(lag_ms, agent);
        }
        Ok(())
    }
}

/// Returns a message for each folder or program that the replica needs and this host lacks.
pub(crate) fn missing_requirements(replica: &CustomReplica) -> Vec<String> {
    let mut problems = Vec::new();
    let folder = &replica.folder;
    if !Path::new(folder).is_dir() {
        problems.push(format!("there is no folder {folder}. Create it"));
    }

    let programs = [
        ("promote", &replica.promote),
        ("follow", &replica.follow),
        ("stop", &replica.stop),
        ("state", &replica.state),
    ];
    for (setting, argv) in programs {
        let Some(program) = argv.first() else { continue };
        match fs::metadata(program) {
            Ok(metadata) if metadata.is_file() && metadata.permissions().mode() & 0o111 != 0 => {}
            Ok(_) => problems
                .push(format!("`{setting}`: {program} is not executable. Run `chmod +x` on it on this host")),
            Err(error) => problems.push(format!("`{setting}`: {program}: {error}. Install it on this host")),
        }
    }
    problems
}

fn parse_settings(settings: &str) -> Result<CustomReplica, String> {
    serde_json::from_str(settings).map_err(|error| format!("{settings}: {error}"))
}

fn describe_exit(argv: &[String], status: i32) -> String {
    format!("{}: exit status {status}. See `journalctl -u 'palisade*'`", argv.join(" "))
}

impl ReplicaStore for ScriptedReplica {
    fn user(&self) -> Option<&'static str> {
        None
    }

    fn clean_up_previous_keeper(&mut self, socket: &Path) -> Result<(), String> {
        let pid_file = self.follow_pid_file.insert(socket.with_added_extension("follow"));
        orphan_follower::kill_recorded(pid_file)
    }

    fn accepts_writes(&self) -> Result<bool, String> {
        self.run_state_program().map(|(accepts_writes, _)| accepts_writes)
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        let missing = missing_requirements(&self.programs);
        if !missing.is_empty() {
            return Err(missing.join("\n"));
        }
        ReplicaFile::for_origin(host).write(&self.folder())
    }

    fn forget_order_numbers(&mut self) {}

    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String> {
        self.programs = parse_settings(&settings.data_locator)?;
        self.settings = Some(settings);
        self.last_report = None;
        self.next_follow_at = Instant::now();
        self.report_if_changed(agent)
    }

    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String> {
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let file = self.file()?;
                self.write(&ReplicaFile { sync_set: sync_set.clone(), ..file }, agent)?;
                agent.report(ReplicaReport::SyncSetStored(sync_set));
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number } if hosts.is_empty() => {
                agent.report(ReplicaReport::WaitOrderConfirmed(order_number))
            }
            ReplicaOrder::WaitForStandbys { .. } => {
                return Err(format!(
                    "the data in {} does not wait for its replicas. To accept the data loss, run `palisade workload start` with --accept-loss",
                    self.programs.folder
                ));
            }
            // An asynchronous replica never counts as caught up.
            ReplicaOrder::AwaitCatchUp { .. } => {}
            ReplicaOrder::FollowPrimary(host) => {
                self.kill_follow();
                self.followed_host = Some(host);
                self.has_asked_about_primary = false;
                self.next_follow_at = Instant::now();
            }
            // The keeper's loop handles this order for every kind of replica.
            ReplicaOrder::StopReplicating => {}
            // The agent orders tasks only for databases.
            ReplicaOrder::RunTask(_) => {}
            // The agent orders this only for DRBD.
            ReplicaOrder::OpenForMigration => {}
            ReplicaOrder::Rebuild => {
                self.kill_follow();
                self.request_reinitialisation(agent);
            }
            ReplicaOrder::Reinitialise { keeps_old_replica, .. } if self.awaits_reinitialise_order => {
                self.awaits_reinitialise_order = false;
                self.last_report = None;
                // Keep the stored sync set (the list of complete replicas) until the copy has finished. It
                // shows, even after a restart, that this host was a primary and has writes of its own.
                let file = self.file()?;
                if self.has_folder()? {
                    self.write(
                        &ReplicaFile { state: ReplicaState::Partial, has_complete_files: false, ..file },
                        agent,
                    )?;
                }
                self.may_replace_data = true;
                self.must_keep_old_data = keeps_old_replica;
                self.next_follow_at = Instant::now();
            }
            // The order is stale, because the replica has been reinitialised since it last asked.
            ReplicaOrder::Reinitialise { .. } => self.last_report = None,
        }
        Ok(())
    }

    fn promote(&mut self, _agent: &AgentLink) -> Result<(), String> {
        self.kill_follow();
        self.followed_host = None;
        self.reset_follow_state();
        self.promotion = Some(program::start(&self.programs.promote, &self.environment())?);
        Ok(())
    }

    fn promotion_result(&mut self) -> Option<Result<(), String>> {
        let exit_status = program::poll_exit_status(self.promotion.as_mut()?).transpose()?;
        self.promotion = None;
        Some(match exit_status {
            Ok(0) => match self.accepts_writes() {
                Ok(true) => Ok(()),
                Ok(false) => Err(format!(
                    "{} succeeded, but the data does not accept writes, according to {}",
                    self.programs.promote.join(" "),
                    self.programs.state.join(" ")
                )),
                Err(error) => Err(error),
            },
            Ok(status) => Err(describe_exit(&self.programs.promote, status)),
            Err(error) => Err(error),
        })
    }

    fn demote(&mut self) -> Result<(), String> {
        if let Some(mut promotion) = self.promotion.take() {
            promotion.kill();
        }
        self.kill_follow();
        self.followed_host = None;

        let argv = &self.programs.stop;
        match program::run(argv, &self.environment(), STOP_TIMEOUT)? {
            (0, _) if self.accepts_writes()? => Err(format!(
                "{} succeeded, but the data still accepts writes, according to {}",
                argv.join(" "),
                self.programs.state.join(" ")
            )),
            (0, _) => Ok(()),
            (status, _) => Err(describe_exit(argv, status)),
        }
    }

    fn poll(&mut self, agent: &AgentLink) -> Result<(), String> {
        let now = Instant::now();
        if now < self.next_state_at || self.promotion.is_some() {
            return Ok(());
        }

        let result = self.poll_replica(agent);
        self.next_state_at = Instant::now() + STATE_INTERVAL;
        self.details.problem = result.clone().err().or_else(|| self.follow_error.clone());
        result
    }

    fn details(&self) -> ReplicaDetails {
        self.details.clone()
    }
}
