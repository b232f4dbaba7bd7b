//! Replaces the data of a workload that the cluster manages.
//!
//! The workload is stopped, its data is swapped with the restored data, and it is started again. If it then
//! fails its health check, the previous data is put back. All of this uses the same requests to the agent
//! (*orders*) as an operator would.
//!
//! If the data is replicated, the swap also starts a new *generation* of it, which tells the other hosts that
//! their replicas are out of date.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::jobs::JobFiles;
use palisade_client::restore::workload_awaiting_start;
use palisade_client::status::{CheckState, HostHealth, RestoredDataRole, WorkloadStatus};
use palisade_client::verdict::unmanaged_message;
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::{BackupTask, OrderKind, Workload};
use palisade_jobs::JobRun;
use palisade_jobs::backup::live_restore::LiveRestore;
use palisade_jobs::backup::restore::{PlacementError, PlannedRestore};
use palisade_jobs::backup::{LocalBackup, first_start};
use palisade_os::host::is_on_shared_fs;
use palisade_os::wait;

use super::devices::DeviceRestore;
use super::replicated::ReplicatedData;
use super::unmounts;
use super::volumes::LostVolumes;
use crate::backups::{BackupContext, to_reason_line};
use crate::command::{CommandError, print};
use crate::data_generation::NewDataGeneration;
use crate::guests::replicated::drbd_resource;
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::{agent_socket, orders};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the health check beyond the workload's startup grace period. By then the check has
/// passed, or the agent has given up.
const HEALTH_CHECK_MARGIN: Duration = Duration::from_secs(600);
/// How long the other hosts may take to notice that only this host can start the workload. Each host polls
/// every five seconds.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A workload without a health check counts as working if it keeps running for this long.
const MIN_UPTIME_WITHOUT_CHECK: Duration = Duration::from_secs(3);

pub(super) struct ManagedWorkload<'a> {
    backups: &'a BackupContext,
    backup: &'a LocalBackup,
    workload: &'a Workload,
    /// The reason that is recorded with each order.
    reason: String,
    was_running: bool,
    /// Whether the restored data becomes the *origin*, from which all other replicas are copied. This is the
    /// case if no host has a usable replica.
    is_origin: bool,
    /// The DRBD volumes that must be recreated first, if the data of a replicated guest becomes the origin.
    pub(super) lost_volumes: Option<LostVolumes>,
}

impl<'a> ManagedWorkload<'a> {
    /// Returns `None` if the backup has no workload, or if no agent runs on this host. Fails if the data must
    /// not be replaced here.
    pub(super) fn for_backup(
        backups: &'a BackupContext,
        backup: &'a LocalBackup,
        reason: Option<&str>,
    ) -> Result<Option<Self>, CommandError> {
        let Some(workload) = backup.settings.workload.and_then(|id| backups.cluster.workload(id)) else {
            return Ok(None);
        };
        let name = &workload.name;
        let Some(state) = backups
            .status
            .iter()
            .flat_map(|status| &status.workloads)
            .find(|workload_status| workload_status.name == *name)
        else {
            if backup.database_name().is_some() {
                return Err(CommandError::failed(format!(
                    "the agent on this host does not know the replicas of {name}. Start the cluster first, or restore elsewhere with --as DIR"
                )));
            }
            eprintln!(
                "warning: no agent is running on this host. Check that workload {name} is not running on any host"
            );
            return Ok(None);
        };
        let is_origin = check_host(backups, backup, state)?;
        let lost = lost_volumes(backups, workload, is_origin)?;
        let reason = reason.map(|reason| format!(": {}", to_reason_line(reason))).unwrap_or_default();
        let reason = format!("palisade restore {}{reason}", backup.settings.name);
        Ok(Some(Self {
            backups,
            backup,
            workload,
            reason,
            was_running: state.should_run(),
            is_origin,
            lost_volumes: lost,
        }))
    }

    /// Whether the workload can keep running, because the restore only adds missing files.
    fn can_keep_running(&self, restore: &PlannedRestore<'_>, should_start: bool) -> bool {
        self.was_running && should_start && restore.is_add_only()
    }

    /// Fails if the data is on a file system that is unmounted when the workload stops, because it could then
    /// not be swapped.
    pub(super) fn check_mounts(
        &self,
        restore: &PlannedRestore<'_>,
        should_start: bool,
    ) -> Result<(), CommandError> {
        let in_use = restore.mount_points();
        for mount in unmounts::mount_points(self.workload, &in_use) {
            let stays_mounted = self.can_keep_running(restore, should_start)
                && in_use.iter().all(|point| point.starts_with(&mount));
            let overlaps = |target: &&Path| target.starts_with(&mount) || mount.starts_with(target);
            if let Some(target) = restore.paths.iter().map(|path| path.target.as_path()).find(overlaps)
                && !stays_mounted
            {
                return Err(CommandError::failed(format!(
                    "{} needs the file system {}, which is mounted only while workload {} runs. Restore with --as DIR to a directory outside the backed-up paths, and copy the files that you need",
                    target.display(),
                    mount.display(),
                    self.workload.name
                )));
            }
        }
        Ok(())
    }

    pub(super) fn describe(&self, restore: &PlannedRestore<'_>, should_start: bool) -> String {
        let name = &self.workload.name;
        if self.can_keep_running(restore, should_start) {
            return format!("Workload {name} keeps running, because no file is replaced.\n");
        }
        if restore.is_live() {
            return format!(
                "Workload {name} will start from the backup immediately. If it fails its health check, the current data is put back. Until its disks are copied, it depends on the repository, cannot leave this host, and is not backed up.\n"
            );
        }
        let stop = if self.was_running {
            format!("Workload {name} will be stopped when the data is ready. ")
        } else {
            String::new()
        };
        if should_start {
            format!(
                "{stop}Workload {name} will then be started with the restored data. If it fails its health check, the current data is put back.\n"
            )
        } else {
            format!("{stop}To start it afterwards, run `palisade workload start {name} --reason restored`\n")
        }
    }

    /// Swaps the current data with the fetched data, and starts the workload if `should_start` is set. Rolls
    /// back on failure.
    pub(super) fn replace(
        &self,
        restore: &PlannedRestore<'_>,
        should_start: bool,
        run: &JobRun<'_>,
    ) -> Result<(), CommandError> {
        // Check again, because fetching the data may have taken hours.
        if check_host(self.backups, self.backup, &self.state()?)? != self.is_origin {
            return Err(CommandError::failed(
                "the replicas changed during the restore. Run the command again",
            ));
        }
        if self.can_keep_running(restore, should_start) {
            return Ok(restore.add_missing_path()?);
        }

        // Stop the workload, and swap the data.
        let lost = lost_volumes(self.backups, self.workload, self.is_origin)?;
        restore.record_workload_stopped(true, run)?;
        run.report_step("stopping the workload, and replacing its data");
        let make_volumes = |()| {
            lost.map_or(Ok(()), |lost| lost.recreate(&self.backups.local_host_name, &self.workload.name))
        };
        let data = ReplicatedData::for_backup(self.backups, self.backup, self.workload)
            .filter(|data| data.is_replaced_by(restore));
        let mut generation = None;
        let mut put_in_place = |()| {
            let saved_file = data.as_ref().map(ReplicatedData::save_replica_file).transpose()?.flatten();
            Ok(restore.put_in_place(run, || {
                let Some(data) = &data else { return Ok(()) };
                data.mark_restored(saved_file.as_ref(), self.is_origin)?;
                generation = Some(self.begin_generation().map_err(|failure| failure.message)?);
                Ok(())
            }))
        };
        let swap_result = match self.stop().and_then(make_volumes).and_then(&mut put_in_place) {
            Ok(Ok(in_place)) => Ok(in_place),
            Ok(Err(PlacementError::PreviousDataIntact(error))) => Err(CommandError::failed(error)),
            Ok(Err(PlacementError::RollbackFailed(error))) => return Err(self.left_stopped_error(&error)),
            Err(failure) => Err(failure),
        };

        // Start the workload with the restored data.
        let mut devices = None;
        let start_result = swap_result.as_ref().map_or(Ok(()), |in_place| {
            generation.map_or(Ok(()), NewDataGeneration::await_stored)?;
            in_place.live_restore().map_or(Ok(()), LiveRestore::wait_until_served)?;
            let devices = devices.insert(DeviceRestore::use_restored_files(restore, self.workload)?);
            let is_tied_to_this_host = devices.has_disks() || restore.is_live();
            if self.reserve_start_if_needed()?
                || (is_tied_to_this_host && drbd_resource(self.workload).is_none())
            {
                self.await_reservation();
            }
            if should_start {
                run.report_step("starting the workload");
                self.start_and_await_health_check(restore)?;
                restore.check_not_hidden_by_mount().and_then(|()| devices.save_device_content())?;
            }
            Ok::<_, CommandError>(())
        });

        // Finish the restore, or roll it back.
        let failure = match (swap_result, start_result) {
            (Ok(_), Ok(())) => {
                if should_start {
                    self.release_start_reservation();
                }
                restore.record_workload_stopped(false, run)?;
                devices.map_or(Ok(()), |devices| devices.overwrite_devices(&self.backups.local_host_name))?;
                return self.request_new_backup(should_start, run);
            }
            (Ok(in_place), Err(failure)) => {
                eprintln!("{}. Putting the previous data back", failure.message);
                self.stop()?;
                self.release_start_reservation();
                // The other replicas may already have the restored data, so the rollback needs a new
                // generation too.
                let generation = data.as_ref().map(|_| self.begin_generation()).transpose();
                let generation = generation.map_err(|failure| self.left_stopped_error(&failure.message))?;
                devices
                    .map_or(Ok(()), DeviceRestore::revert)
                    .map_err(|error| self.left_stopped_error(&error))?;
                for changed_files in
                    in_place.roll_back(run).map_err(|error| self.left_stopped_error(&error))?
                {
                    eprintln!(
                        "The restored files that the workload has changed are kept as {}",
                        changed_files.display()
                    );
                }
                // Do not wait if the restored data was meant to be the origin. After the rollback this host
                // may have no usable data, and would then never store the new generation.
                if let Some(generation) = generation
                    && !self.is_origin
                {
                    generation.await_stored().map_err(|failure| self.left_stopped_error(&failure.message))?;
                }
                failure
            }
            (Err(failure), _) => failure,
        };

        // Remove the staged data now, because starting the workload may mount a file system over it. The
        // caller cleans up again, and reports any error.
        drop(run.clean_up());
        if self.was_running {
            self.order(OrderKind::Start)?;
            if !self.is_origin {
                WaitOptions::default().wait_for(OrderEffect::Runs(&self.workload.name))?;
            }
        }
        Err(CommandError::failed(format!(
            "nothing was restored, and the previous data is in place: {}",
            failure.message
        )))
    }

    fn left_stopped_error(&self, error: &str) -> CommandError {
        CommandError::failed(format!("{error}. Workload {} stays stopped", self.workload.name))
    }

    fn state(&self) -> Result<WorkloadStatus, CommandError> {
        let state = agent_socket::status(Path::new(AGENT_SOCKET))?
            .workloads
            .into_iter()
            .find(|status| status.name == self.workload.name);
        state.ok_or_else(|| {
            CommandError::failed(format!("the agent no longer knows workload {}", self.workload.name))
        })
    }

    fn order(&self, kind: OrderKind) -> Result<(), CommandError> {
        let body = OrderBody::new(&self.workload.name, &self.reason);
        agent_socket::give_order(Path::new(AGENT_SOCKET), kind, &body, |name, known| {
            orders::unknown_name_error("workload", name, known)
        })
        .map(drop)
    }

    fn stop(&self) -> Result<(), CommandError> {
        let state = self.state()?;
        if state.should_run() {
            self.order(OrderKind::Stop)?;
        } else if state.busy_hosts.is_empty() && !agent_socket::status(Path::new(AGENT_SOCKET))?.quorate {
            // The workload is already stopped, so its data can be restored. Do not wait for the cluster to
            // confirm the stop, which it cannot do without quorum.
            return Ok(());
        }
        WaitOptions::default().wait_for(OrderEffect::Stopped(&self.workload.name))
    }

    fn begin_generation(&self) -> Result<NewDataGeneration<'a>, CommandError> {
        NewDataGeneration::begin(&self.workload.name, &self.backups.local_host_name, &self.reason)
    }

    /// Reserves the next start of a service for this host, if the cluster might otherwise choose another one.
    /// Other hosts have the restored files only if these are on shared storage. Returns whether a reservation
    /// was made.
    fn reserve_start_if_needed(&self) -> Result<bool, CommandError> {
        let local_host = &self.backups.local_host_name;
        let state = self.state()?;
        let candidates = state.takeover_candidates.unwrap_or_default();
        let is_first_choice = self
            .backups
            .cluster
            .host_named(local_host)
            .is_some_and(|host| self.workload.hosts.first() == Some(&host.id));
        let is_healthy = agent_socket::status(Path::new(AGENT_SOCKET))?
            .host_named(local_host)
            .is_some_and(|host| host.health == Some(HostHealth::Healthy));
        let is_service = state.guest.is_none() && state.replication.is_none();
        let is_preferred = is_first_choice && is_healthy && !self.workload.prefers_free_memory;
        if is_service && !is_preferred && candidates.contains(local_host) {
            first_start::require_start_on_this_host(&self.workload.name, true)?;
            return Ok(true);
        }
        if is_service && !candidates.is_empty() && !candidates.contains(local_host) {
            eprintln!(
                "warning: {local_host} cannot run workload {} now, and the other hosts have the restored files only if they are on shared storage",
                self.workload.name
            );
        }
        // An earlier restore may have left a reservation for another host.
        self.release_start_reservation();
        Ok(false)
    }

    /// Removes the reservation of the workload's next start, if there is one.
    fn release_start_reservation(&self) {
        let name = &self.workload.name;
        if agent_socket::status(Path::new(AGENT_SOCKET))
            .is_ok_and(|status| status.notes.iter().any(|head| workload_awaiting_start(head) == Some(name)))
        {
            // Errors can be ignored, because `palisade-jobs` also removes the reservation once the workload
            // runs.
            drop(first_start::require_start_on_this_host(name, false));
        }
    }

    /// Waits until no other host offers to start the workload.
    fn await_reservation(&self) {
        let has_only_local_host =
            |hosts: Vec<String>| hosts.iter().all(|host| *host == self.backups.local_host_name);
        wait::until_true(RESERVATION_TIMEOUT, POLL_INTERVAL, || {
            self.state().is_ok_and(|state| state.takeover_candidates.is_none_or(has_only_local_host))
        });
    }

    /// Moves the service to this host if it has started elsewhere. That happens if the other host runs
    /// release 0.4.0, which ignores reservations, or if this host cannot run the service. In the latter case,
    /// this fails unless the restored files are on shared storage.
    fn ensure_running_here(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let name = &self.workload.name;
        let local_host = &self.backups.local_host_name;
        let state = self.state()?;
        let is_service = state.guest.is_none() && state.replication.is_none();
        let Some(host) = state.running_host().filter(|host| is_service && host != local_host) else {
            return Ok(());
        };
        if !state.takeover_candidates.iter().flatten().any(|candidate| candidate == local_host) {
            let mut targets = restore.paths.iter().map(|path| path.target.as_path());
            let local_path = targets.find(|target| !is_on_shared_fs(target).is_ok_and(|is_shared| is_shared));
            return local_path.map_or(Ok(()), |local_path| {
                Err(CommandError::failed(format!(
                    "{local_host} cannot run workload {name} now, and does not share {} with {host}. Run the command on {host}",
                    local_path.display()
                )))
            });
        }
        let effect = crate::order_effect::move_effect(name, Some(local_host));
        orders::give_with_target(OrderKind::Move, name, local_host, &self.reason)?;
        WaitOptions::UNTIL_RUNNING.wait_for(effect)
    }

    /// Starts the workload, and waits until its health check passes.
    fn start_and_await_health_check(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let name = &self.workload.name;
        let local_host = &self.backups.local_host_name;
        let earlier_failure = self.state()?.last_failure;
        self.order(OrderKind::Start)?;
        WaitOptions::UNTIL_RUNNING.wait_for(OrderEffect::Runs(name))?;
        self.ensure_running_here(restore)?;
        let started_at = Instant::now();
        let grace_ms = self.workload.checks().map(|check| check.startup_grace.0).max().unwrap_or(0);
        let timeout = Duration::from_millis(grace_ms) + HEALTH_CHECK_MARGIN;
        loop {
            let state = self.state()?;
            let has_new_failure = state.last_failure.is_some() && state.last_failure != earlier_failure;
            let host = match state.busy_hosts.first() {
                Some(host) if !has_new_failure => host,
                Some(_) | None => {
                    return Err(CommandError::failed(format!(
                        "workload {name} failed with the restored data: {}",
                        state.last_failure.unwrap_or_default()
                    )));
                }
            };
            if host != local_host && self.backup.database_name().is_some() {
                return Err(CommandError::failed(format!(
                    "workload {name} has started on {host}, which does not have the restored data"
                )));
            }
            let status_on_host = if host == local_host {
                Some(state.clone())
            } else {
                agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)?
                    .workloads
                    .into_iter()
                    .find(|workload_status| workload_status.name == *name)
            };
            let check = status_on_host.and_then(|status_on_host| status_on_host.check);
            match check
                .as_ref()
                .map(|check| (&check.state, check.last_failure.as_deref().unwrap_or("no answer")))
            {
                Some((CheckState::Answers, _)) => break print(&format!("workload {name} answers\n")),
                None if self.workload.checks().next().is_none()
                    && started_at.elapsed() > MIN_UPTIME_WITHOUT_CHECK =>
                {
                    break;
                }
                Some((state, error)) if *state == CheckState::Hangs || started_at.elapsed() > timeout => {
                    return Err(CommandError::failed(format!(
                        "workload {name} does not answer with the restored data: {error}"
                    )));
                }
                None if started_at.elapsed() > timeout => {
                    return Err(CommandError::failed(format!(
                        "workload {name} does not answer with the restored data"
                    )));
                }
                Some(_) | None => wait::pause(POLL_INTERVAL),
            }
        }
        Ok(())
    }

    /// Requests a new backup of a restored database. Its earlier backups may belong to the timeline that the
    /// restore has abandoned.
    fn request_new_backup(&self, is_running: bool, run: &JobRun<'_>) -> Result<(), CommandError> {
        if is_running && self.backup.settings.archives_wal() {
            // The new backup needs PostgreSQL to archive its write-ahead log. Archiving resumes only when the
            // restore has been cleaned up.
            run.clean_up()?;
            let job = BackupTask::Save.job_name(&self.backup.settings.name);
            match JobFiles(&job).request_run() {
                Ok(()) => print("a new backup is starting. Run `palisade backup list` to see its result\n"),
                Err(error) => eprintln!(
                    "warning: {job} cannot start: {error}. Run `palisade backup run {}`",
                    self.backup.settings.name
                ),
            }
        }
        Ok(())
    }
}

fn lost_volumes(
    backups: &BackupContext,
    workload: &Workload,
    is_origin: bool,
) -> Result<Option<LostVolumes>, CommandError> {
    match drbd_resource(workload) {
        Some(resource) if is_origin => {
            LostVolumes::read(&backups.cluster, &backups.local_host_name, resource).map(Some)
        }
        Some(_) | None => Ok(None),
    }
}

/// Fails unless the data may be replaced on this host. Returns whether the restored data will be the origin
/// of all replicas.
fn check_host(
    backups: &BackupContext,
    backup: &LocalBackup,
    state: &WorkloadStatus,
) -> Result<bool, CommandError> {
    let workload = backup.settings.workload.and_then(|id| backups.cluster.workload(id));
    let is_replicated =
        workload.is_some_and(|workload| ReplicatedData::for_backup(backups, backup, workload).is_some());
    match unmanaged_message(state)
        .map_or_else(|| state.check_restore_on(&backups.local_host_name, is_replicated), Err)
    {
        Ok(data) => Ok(data == RestoredDataRole::SeedsAllReplicas),
        Err(error) => Err(CommandError::failed(format!(
            "{error}. To leave the current data untouched, restore elsewhere with --as DIR"
        ))),
    }
}
