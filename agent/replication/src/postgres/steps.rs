//! Runs the steps that the state machine in `role` has decided on.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent.

use std::fs;
use std::sync::mpsc::channel;
use std::time::Instant;

use nix::unistd::Pid;
use palisade_client::replication::{ReplicaDetails, ReplicaKeeperMessage};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{LOST_WRITES_MARKER, YIELD_RECOVERY_MARKER};
use palisade_proto::HostId;

use super::primary::PrimaryWatch;
use super::problems::ReplicaProblems;
use super::reinitialise::{self, OldDataPolicy};
use super::remote::RemoteServer;
use super::role::{KeeperRole, KeeperStep, PromotionError, StartMode};
use super::session::LocalSession;
use super::settings::SyncStandbys;
use super::stall::StallRemedy;
use super::standby::StandbyWatch;
use super::stop::ArchiverPolicy;
use super::upkeep::LocalCluster;
use super::{PostgresKeeper, archive_gap, lineage, replay, slots};
use crate::agent_link::AgentLink;
use crate::files::{with_path, write_if_changed};

impl PostgresKeeper {
    /// Runs the steps in order, and stops at the first one that fails.
    pub(super) fn run_steps(&mut self, steps: Vec<KeeperStep>, agent: &AgentLink) -> Result<(), String> {
        self.update_watch_for_role();
        for step in steps {
            self.run_step(&step, agent)
                .inspect_err(|_| self.state_machine.handle_failed_step(&step, Instant::now()))?;
        }
        Ok(())
    }

    /// Creates or drops the [`PrimaryWatch`] if the role has changed to or from primary.
    pub(super) fn update_watch_for_role(&mut self) {
        let is_primary = matches!(self.state_machine.role, KeeperRole::Primary(_));
        if is_primary == self.primary.is_some() {
            return;
        }

        let StandbyWatch { session, settings_guard, .. } =
            std::mem::replace(&mut self.standby, StandbyWatch::new());
        self.primary = if is_primary {
            Some(PrimaryWatch::new(&self.server, &self.state_machine.settings, session, settings_guard))
        } else {
            None
        };
        self.problems = ReplicaProblems::default();
        self.details.bytes_behind_by_host.clear();
        if is_primary {
            let set_aside_folders = std::mem::take(&mut self.details.set_aside_folders);
            self.details = ReplicaDetails {
                activity: "is the primary".to_owned(),
                set_aside_folders,
                ..ReplicaDetails::default()
            };
        }
    }

    fn run_step(&mut self, step: &KeeperStep, agent: &AgentLink) -> Result<(), String> {
        match step {
            KeeperStep::Report(report) => agent.report(report.clone()),
            KeeperStep::ReportWritesEnded => agent.send(&ReplicaKeeperMessage::StoppedUnexpectedly),
            KeeperStep::WriteReplicaFile(file) => self.write_replica_file(file)?,
            KeeperStep::SavePositions(urgency) => {
                self.wal_positions.save(&self.state_machine.positions, *urgency);
            }
            KeeperStep::Configure { primary, sync_standbys } => {
                self.server.configure(&self.state_machine.settings, *primary, sync_standbys)?;
                if let Some(watch) = &mut self.primary {
                    watch.handle_new_settings();
                }
            }
            KeeperStep::Start { mode, primary } => {
                let started = self.start(*mode, *primary);
                self.standby.start_error = started.clone().err();
                // A promotion retries the start, and reports `start_error` if it gives up.
                if !matches!(self.state_machine.role, KeeperRole::Promoting(_)) {
                    started?;
                }
            }
            KeeperStep::Stop => {
                self.standby.session = None;
                self.server.stop()?;
            }
            KeeperStep::StopPrimary => {
                self.server.stop_primary(ArchiverPolicy::LeaveRunning)?;
                slots::remove_managed(&LocalCluster::from_server(&self.server));
            }
            KeeperStep::StopArchiver => self.server.stop_archiver(),
            KeeperStep::Kill(reason) if self.primary.is_some() => self.kill_primary(reason),
            KeeperStep::Kill(reason) => {
                eprintln!("PostgreSQL was killed, and is restarting: {reason}");
                self.server.kill();
            }
            KeeperStep::CompareWithPrimary { primary, wal_end } => self.begin_comparison(*primary, *wal_end),
            // A failure is only logged, because getting the standby running is more important.
            KeeperStep::RecordArchiveGap => {
                archive_gap::record_gap(&self.server).unwrap_or_else(|error| eprintln!("{error}"))
            }
            KeeperStep::Rebuild { source_host, old_data, has_lost_writes } => {
                self.begin_rebuild(*source_host, *old_data, *has_lost_writes)
            }
            KeeperStep::SetYieldRecoveryMarker(true) => {
                let marker = self.server.config_folder.join(YIELD_RECOVERY_MARKER);
                fs::write(&marker, "").map_err(with_path(&marker))?;
            }
            // A failure is ignored, because a leftover marker only costs one more promotion attempt.
            KeeperStep::SetYieldRecoveryMarker(false) => {
                drop(self.server.remove_generated_file(YIELD_RECOVERY_MARKER))
            }
            KeeperStep::ResumeReplay => drop(self.session()?.query_rows("select pg_wal_replay_resume()")?),
            KeeperStep::TerminateBlockingQueries => replay::terminate_blocking_queries(self.session()?)?,
            KeeperStep::StopSlotSync => slots::stop_slot_sync(&LocalCluster::from_server(&self.server)),
            KeeperStep::Promote => {
                drop(self.session()?.query_rows("select pg_promote(false) where pg_is_in_recovery()")?)
            }
            KeeperStep::PromoteWithoutLogin(hosts) => self.promote_with_pg_ctl(hosts)?,
            KeeperStep::FailPromotion(error) => return Err(self.describe_promotion_error(error)),
            KeeperStep::BeginSyncGate(hosts) => {
                let primary = self.primary.as_mut().ok_or("PostgreSQL is not the primary")?;
                primary.begin_sync_gate(&self.server, &self.state_machine.settings, hosts)?;
            }
            KeeperStep::TerminateSender(pid) => self.server.terminate_sender(Pid::from_raw(*pid)),
            KeeperStep::TerminateImpostorSender(sender) => {
                if let Some(watch) = &mut self.primary {
                    watch.record_name_collision(sender);
                }
                self.server.terminate_sender(Pid::from_raw(sender.pid));
            }
        }
        Ok(())
    }

    pub(super) fn session(&mut self) -> Result<&mut LocalSession, String> {
        self.standby.session.as_mut().ok_or_else(|| "Palisade has no connection to PostgreSQL".to_owned())
    }

    /// Kills the primary. If its disk hangs, the keeper's main loop then waits for that disk.
    pub(super) fn kill_primary(&mut self, reason: &str) {
        let sync_set = self.read_replica_file().ok().map(|file| file.sync_set);
        self.hung_disk = self.server.kill_hung(sync_set);
        eprintln!("PostgreSQL was killed, and the agent is restarting it: {reason}");
        if self.hung_disk.is_some() {
            self.state_machine.handle_hung_disk(Instant::now());
            self.update_watch_for_role();
        }
    }

    fn start(&mut self, mode: StartMode, primary: Option<HostId>) -> Result<(), String> {
        self.server.clean_up_orphans()?;
        if mode == StartMode::StandbyAfterSwitchover {
            // Remove Palisade's replication slots. Stopping the primary normally does that, but not if its
            // archiver was still running at the time.
            slots::remove_managed(&LocalCluster::from_server(&self.server));
        }
        self.server.refresh_port();
        self.server.configure(&self.state_machine.settings, primary, &SyncStandbys::NotPromoted)?;
        self.server.start(mode, self.state_machine.settings.local_host)
    }

    /// Starts the WAL comparison on a thread, because the primary may be dead, and a takeover must not wait
    /// for it.
    fn begin_comparison(&mut self, primary: HostId, wal_end: palisade_postgres::Lsn) {
        let server = self.server.clone();
        let settings = self.state_machine.settings.clone();
        let positions = self.state_machine.positions.clone();
        let is_stuck = self.standby.stall_detector.remedy() == StallRemedy::Rebuild;
        let (sender, answer) = channel();
        std::thread::spawn(move || {
            let remote = RemoteServer::new(&server, &settings, primary);
            sender.send(remote.and_then(|mut remote| {
                lineage::compare_with_primary(&server, &mut remote, wal_end, &positions, is_stuck)
            }))
        });
        self.standby.pending_lineage = Some(answer);
    }

    /// Starts the rebuild on a thread, because a full copy can take hours.
    fn begin_rebuild(&mut self, source_host: HostId, old_data: OldDataPolicy, has_lost_writes: bool) {
        let server = self.server.clone();
        let settings = self.state_machine.settings.clone();
        let (sender, result) = channel();
        self.upkeep = None;
        self.cached_replica_file = None;
        if has_lost_writes {
            // A failure is only logged, because the marker only raises an alarm. The old data is kept in any
            // case.
            write_if_changed(&self.server.config_folder.join(LOST_WRITES_MARKER), "", 0o600)
                .unwrap_or_else(|error| eprintln!("{error}"));
        }
        self.standby = StandbyWatch { pending_rebuild: Some(result), ..StandbyWatch::new() };
        std::thread::spawn(move || {
            drop(sender.send(reinitialise::reinitialise(&server, &settings, source_host, old_data)))
        });

        self.details.activity = format!("is being rebuilt from {}", self.host_name(source_host));
        self.details.takeover_obstacle = Some("the replica is being rebuilt".to_owned());
        self.details.max_takeover_ms = None;
        self.details.replay_behind_bytes = None;
    }

    fn promote_with_pg_ctl(&self, hosts: &[HostId]) -> Result<(), String> {
        let expected_names = SyncStandbys::Hosts(hosts.to_vec()).setting_value(&self.state_machine.settings);
        if self.server.cluster.read_setting("synchronous_standby_names")? != expected_names {
            return Err("Palisade cannot log in to PostgreSQL, and a file overrides its `synchronous_standby_names`. Remove that line".to_owned());
        }
        if !self.server.accepts_writes()? {
            let mut promote = self.server.program("pg_ctl");
            promote.args(["promote", "--no-wait", "--pgdata"]).arg(&self.server.data_folder);
            program::stdout(&mut promote, TimeLimit::QUICK_QUERY)?;
        }
        Ok(())
    }

    fn describe_promotion_error(&self, error: &PromotionError) -> String {
        match error {
            PromotionError::NoOrder => {
                "the agent has not yet specified which replicas must have each write".to_owned()
            }
            PromotionError::IsBeingRebuilt => "the replica is being rebuilt".to_owned(),
            PromotionError::FullDisk(message) | PromotionError::CollationMismatch(message) => message.clone(),
            PromotionError::RolledBack(host) => {
                format!(
                    "this replica lacks writes that {host} has, for example after a restore from a snapshot"
                )
            }
            PromotionError::StartFailed => self.describe_start_failure(),
            PromotionError::RecoveryTooSlow => {
                "PostgreSQL needs longer to recover from its crash than another host needs to take over"
                    .to_owned()
            }
            PromotionError::SyncSettingOverridden => {
                self.standby.settings_guard.problem().unwrap_or_default()
            }
            PromotionError::TimedOut => {
                self.server.with_last_error("PostgreSQL has not finished its promotion")
            }
        }
    }

    pub(super) fn describe_start_failure(&self) -> String {
        let state = "PostgreSQL fails to start";
        let error = self.standby.start_error.as_ref();
        error.map_or_else(|| self.server.with_last_error(state), |error| format!("{state}: {error}"))
    }
}
