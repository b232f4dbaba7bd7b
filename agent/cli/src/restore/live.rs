//! The workload whose data a restore replaces: it is stopped, started with the restored data, and asked. If it does not answer, it gets its
//! previous data back. All of that takes the same orders as an operator gives.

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
/// This long after the end of its `start_timeout`, a service has answered, or the agent has given up on it.
const ANSWER_MARGIN: Duration = Duration::from_secs(600);
/// The program that keeps guests looks at them every 5 s.
const NOTICED: Duration = Duration::from_secs(30);
/// Without a `check`, a service that cannot read its data has to end within this time to be noticed.
const SUCCESS_DELAY: Duration = Duration::from_secs(3);

pub(super) struct LiveWorkload<'a> {
    backups: &'a BackupContext,
    backup: &'a LocalBackup,
    workload: &'a Workload,
    /// Of the orders that stop and start it.
    reason: String,
    was_running: bool,
    /// No host has a usable copy of the data, so the restored one becomes the origin of all copies.
    is_origin: bool,
    /// The volumes that a copied guest needs for that.
    pub(super) lost_volumes: Option<LostVolumes>,
}

impl<'a> LiveWorkload<'a> {
    /// `None` if the backup has no workload, or no agent runs here.
    pub(super) fn for_backup(
        backups: &'a BackupContext,
        backup: &'a LocalBackup,
        reason: Option<&str>,
    ) -> Result<Option<Self>, CommandError> {
        let Some(workload) = backup.settings.workload.and_then(|id| backups.cluster.workload(id)) else {
            return Ok(None);
        };
        let name = &workload.name;
        let Some(state) =
            backups.status.iter().flat_map(|status| &status.workloads).find(|one| one.name == *name)
        else {
            if backup.database_name().is_some() {
                return Err(CommandError::failed(format!(
                    "the agent on this host does not know the replicas of {name}. Start the cluster first, or restore to another place with --as DIR"
                )));
            }
            eprintln!("warning: no agent runs here. Check that workload {name} is not running on any host");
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

    fn goes_on(&self, restore: &PlannedRestore<'_>, starts: bool) -> bool {
        self.was_running && starts && restore.is_add_only()
    }

    /// Data on a file system that the stop unmounts cannot be exchanged afterwards.
    pub(super) fn check_mounts(
        &self,
        restore: &PlannedRestore<'_>,
        starts: bool,
    ) -> Result<(), CommandError> {
        let in_use = restore.mount_points();
        for mount in unmounts::mount_points(self.workload, &in_use) {
            let stays = self.goes_on(restore, starts) && in_use.iter().all(|point| point.starts_with(&mount));
            let overlaps = |target: &&Path| target.starts_with(&mount) || mount.starts_with(target);
            if let Some(target) =
                restore.paths.iter().map(|place| place.target.as_path()).find(overlaps).filter(|_| !stays)
            {
                return Err(CommandError::failed(format!(
                    "{} needs the file system {}, which is mounted only while workload {} runs. Restore with --as DIR to a directory outside of the saved paths, and copy the files that you need",
                    target.display(),
                    mount.display(),
                    self.workload.name
                )));
            }
        }
        Ok(())
    }

    pub(super) fn describe(&self, restore: &PlannedRestore<'_>, starts: bool) -> String {
        let name = &self.workload.name;
        if self.goes_on(restore, starts) {
            return format!("Workload {name} keeps running, because no file is replaced.\n");
        }
        if restore.is_live() {
            return format!(
                "Workload {name} is started from the backup at once. If it does not answer, the present data comes back. Until its disks are copied, it needs the repository, cannot leave this host, and gets no backup.\n"
            );
        }
        let stop = if self.was_running {
            format!("Workload {name} is stopped when the data is ready. ")
        } else {
            String::new()
        };
        match starts {
            true => format!(
                "{stop}Workload {name} is then started with the restored data. If it does not answer, the present data comes back.\n"
            ),
            false => format!(
                "{stop}To start it afterwards, run `palisade workload start {name} --reason restored`\n"
            ),
        }
    }

    /// Puts the fetched data in the place of the present data.
    pub(super) fn replace(
        &self,
        restore: &PlannedRestore<'_>,
        starts: bool,
        run: &JobRun<'_>,
    ) -> Result<(), CommandError> {
        // Hours may have passed.
        if check_host(self.backups, self.backup, &self.state()?)? != self.is_origin {
            return Err(CommandError::failed(
                "the replicas of the data have changed during the restore. Run the command again",
            ));
        }
        if self.goes_on(restore, starts) {
            return Ok(restore.add_missing_path()?);
        }
        let lost = lost_volumes(self.backups, self.workload, self.is_origin)?;
        restore.record_workload_stopped(true, run)?;
        run.report_step("stopping the workload, and exchanging its data");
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
        let replaced = match self.stop().and_then(make_volumes).and_then(&mut put_in_place) {
            Ok(Ok(in_place)) => Ok(in_place),
            Ok(Err(PlacementError::PreviousDataIntact(why))) => Err(CommandError::failed(why)),
            Ok(Err(PlacementError::RollbackFailed(why))) => return Err(self.stays_stopped(&why)),
            Err(failure) => Err(failure),
        };
        let mut devices = None;
        let answered = replaced.as_ref().map_or(Ok(()), |in_place| {
            generation.map_or(Ok(()), NewDataGeneration::await_stored)?;
            in_place.live_restore().map_or(Ok(()), LiveRestore::wait_until_served)?;
            let devices = devices.insert(DeviceRestore::use_restored_files(restore, self.workload)?);
            let is_tied_to_this_host = devices.has_disks() || restore.is_live();
            if self.keep_start_here()? || (is_tied_to_this_host && drbd_resource(self.workload).is_none()) {
                self.await_only_here();
            }
            if starts {
                run.report_step("starting the workload");
                self.start_and_ask(restore)?;
                restore.check_not_hidden_by_mount().and_then(|()| devices.save_device_content())?;
            }
            Ok::<_, CommandError>(())
        });
        let failure = match (replaced, answered) {
            (Ok(_), Ok(())) => {
                if starts {
                    self.free_start();
                }
                restore.record_workload_stopped(false, run)?;
                devices.map_or(Ok(()), |devices| devices.overwrite_devices(&self.backups.local_host_name))?;
                return self.save_anew(starts, run);
            }
            (Ok(in_place), Err(failure)) => {
                eprintln!("{}. Bringing the previous data back", failure.message);
                self.stop()?;
                self.free_start();
                // The other replicas may have the restored data by now.
                let generation = data.as_ref().map(|_| self.begin_generation()).transpose();
                let generation = generation.map_err(|failure| self.stays_stopped(&failure.message))?;
                devices.map_or(Ok(()), DeviceRestore::revert).map_err(|why| self.stays_stopped(&why))?;
                for written in in_place.roll_back(run).map_err(|why| self.stays_stopped(&why))? {
                    eprintln!(
                        "The restored files that the workload has changed are kept as {}",
                        written.display()
                    );
                }
                // Before the restore of an origin, this host may have had no usable data.
                if let Some(generation) = generation.filter(|_| !self.is_origin) {
                    generation.await_stored().map_err(|failure| self.stays_stopped(&failure.message))?;
                }
                failure
            }
            (Err(failure), _) => failure,
        };
        // The start may mount the file system of a stage again. The caller cleans up once more, and tells what is left.
        drop(run.clean_up());
        if self.was_running {
            self.order(OrderKind::Start)?;
            if !self.is_origin {
                WaitOptions::default().wait_for(OrderEffect::Runs(&self.workload.name))?;
            }
        }
        Err(CommandError::failed(format!(
            "nothing was restored, and the previous data is in its place: {}",
            failure.message
        )))
    }

    fn stays_stopped(&self, why: &str) -> CommandError {
        CommandError::failed(format!("{why}. Workload {} stays stopped", self.workload.name))
    }

    fn state(&self) -> Result<WorkloadStatus, CommandError> {
        let state = agent_socket::status(Path::new(AGENT_SOCKET))?
            .workloads
            .into_iter()
            .find(|one| one.name == self.workload.name);
        state.ok_or_else(|| {
            CommandError::failed(format!("the agent no longer knows workload {}", self.workload.name))
        })
    }

    fn order(&self, verb: OrderKind) -> Result<(), CommandError> {
        let body = OrderBody::new(&self.workload.name, &self.reason);
        agent_socket::give_order(Path::new(AGENT_SOCKET), verb, &body, |name, known| {
            orders::unknown_name_error("workload", name, known)
        })
        .map(drop)
    }

    fn stop(&self) -> Result<(), CommandError> {
        let state = self.state()?;
        if state.should_run() {
            self.order(OrderKind::Stop)?;
        } else if state.busy_hosts.is_empty() && !agent_socket::status(Path::new(AGENT_SOCKET))?.quorate {
            // The data of a stopped workload can also be restored on a host that is alone.
            return Ok(());
        }
        WaitOptions::default().wait_for(OrderEffect::Stopped(&self.workload.name)).map(drop)
    }

    fn begin_generation(&self) -> Result<NewDataGeneration<'a>, CommandError> {
        NewDataGeneration::begin(&self.workload.name, &self.backups.local_host_name, &self.reason)
    }

    /// Keeps the other hosts from starting a service, if the cluster might prefer one of them. They have the restored files only if these
    /// are on shared storage. Returns whether they were told.
    fn keep_start_here(&self) -> Result<bool, CommandError> {
        let here = &self.backups.local_host_name;
        let state = self.state()?;
        let able = state.takeover_candidates.unwrap_or_default();
        let is_first = self
            .backups
            .cluster
            .host_named(here)
            .is_some_and(|host| self.workload.hosts.first() == Some(&host.id));
        let is_healthy = agent_socket::status(Path::new(AGENT_SOCKET))?
            .host_named(here)
            .is_some_and(|host| host.health == Some(HostHealth::Healthy));
        let is_service = state.guest.is_none() && state.replication.is_none();
        let is_preferred = is_first && is_healthy && !self.workload.prefers_free_memory;
        if is_service && !is_preferred && able.contains(here) {
            first_start::require_start_on_this_host(&self.workload.name, true)?;
            return Ok(true);
        }
        if is_service && !able.is_empty() && !able.contains(here) {
            eprintln!(
                "warning: {here} cannot run workload {} now, and the other hosts have the restored files only if they are on shared storage",
                self.workload.name
            );
        }
        // An earlier restore may have been on another host.
        self.free_start();
        Ok(false)
    }

    fn free_start(&self) {
        let name = &self.workload.name;
        if agent_socket::status(Path::new(AGENT_SOCKET))
            .is_ok_and(|status| status.notes.iter().any(|head| workload_awaiting_start(head) == Some(name)))
        {
            // `palisade-jobs` does the same when the workload runs.
            drop(first_start::require_start_on_this_host(name, false));
        }
    }

    /// Waits until the other hosts have read that the workload is restored here.
    fn await_only_here(&self) {
        let is_only_here =
            |hosts: Vec<String>| hosts.iter().all(|host| *host == self.backups.local_host_name);
        wait::until_true(NOTICED, POLL_INTERVAL, || {
            self.state().is_ok_and(|state| state.takeover_candidates.is_none_or(is_only_here))
        });
    }

    /// Another host starts the service if it has release 0.4.0, or if this host cannot.
    fn bring_here(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let (name, here, state) = (&self.workload.name, &self.backups.local_host_name, self.state()?);
        let is_service = state.guest.is_none() && state.replication.is_none();
        let Some(host) = state.running_host().filter(|host| is_service && host != here) else {
            return Ok(());
        };
        if !state.takeover_candidates.iter().flatten().any(|able| able == here) {
            let mut targets = restore.paths.iter().map(|place| place.target.as_path());
            let own = targets.find(|target| !is_on_shared_fs(target).is_ok_and(|is_shared| is_shared));
            return own.map_or(Ok(()), |own| {
                Err(CommandError::failed(format!(
                    "{here} cannot run workload {name} now, and does not share {} with {host}. Run the command on {host}",
                    own.display()
                )))
            });
        }
        let moved = crate::order_effect::move_effect(name, Some(here));
        orders::give_with_target(OrderKind::Move, name, here, &self.reason)?;
        WaitOptions::FOR_START.wait_for(moved).map(drop)
    }

    /// Starts the workload, and waits until its `check` has passed.
    fn start_and_ask(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let (name, here) = (&self.workload.name, &self.backups.local_host_name);
        let failed_before = self.state()?.last_failure;
        self.order(OrderKind::Start)?;
        WaitOptions::FOR_START.wait_for(OrderEffect::Runs(name))?;
        self.bring_here(restore)?;
        let started = Instant::now();
        let grace_ms = self.workload.checks().map(|check| check.startup_grace.0).max().unwrap_or(0);
        let limit = Duration::from_millis(grace_ms) + ANSWER_MARGIN;
        loop {
            let state = self.state()?;
            let Some(host) = state
                .busy_hosts
                .first()
                .filter(|_| state.last_failure.is_none() || state.last_failure == failed_before)
            else {
                return Err(CommandError::failed(format!(
                    "workload {name} has failed with the restored data: {}",
                    state.last_failure.unwrap_or_default()
                )));
            };
            if host != here && self.backup.database_name().is_some() {
                return Err(CommandError::failed(format!(
                    "workload {name} has started on {host}, which does not have the restored data"
                )));
            }
            let there = if host == here {
                Some(state.clone())
            } else {
                agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)?
                    .workloads
                    .into_iter()
                    .find(|one| one.name == *name)
            };
            let check = there.and_then(|there| there.check);
            match check
                .as_ref()
                .map(|check| (&check.state, check.last_failure.as_deref().unwrap_or("no answer")))
            {
                Some((CheckState::Answers, _)) => break print(&format!("workload {name} answers\n")),
                None if self.workload.checks().next().is_none() && started.elapsed() > SUCCESS_DELAY => break,
                Some((state, why)) if *state == CheckState::Hangs || started.elapsed() > limit => {
                    return Err(CommandError::failed(format!(
                        "workload {name} does not answer with the restored data: {why}"
                    )));
                }
                None if started.elapsed() > limit => {
                    return Err(CommandError::failed(format!(
                        "workload {name} does not answer with the restored data"
                    )));
                }
                Some(_) | None => wait::pause(POLL_INTERVAL),
            }
        }
        Ok(())
    }

    /// The earlier backups of a database may be of a history that has just been given up.
    fn save_anew(&self, runs: bool, run: &JobRun<'_>) -> Result<(), CommandError> {
        if runs && self.backup.settings.archives_wal() {
            // From now on, PostgreSQL archives its log again.
            run.clean_up()?;
            let job = BackupTask::Save.job_name(&self.backup.settings.name);
            match JobFiles(&job).request_run() {
                Ok(()) => print("a new backup begins now. `palisade backup list` shows its result\n"),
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
    let resource = drbd_resource(workload).filter(|_| is_origin);
    resource
        .map(|resource| LostVolumes::read(&backups.cluster, &backups.local_host_name, resource))
        .transpose()
}

/// Whether the data may be replaced on this host. Returns whether it becomes the origin of all copies.
fn check_host(
    backups: &BackupContext,
    backup: &LocalBackup,
    state: &WorkloadStatus,
) -> Result<bool, CommandError> {
    let workload = backup.settings.workload.and_then(|id| backups.cluster.workload(id));
    let is_copied =
        workload.is_some_and(|workload| ReplicatedData::for_backup(backups, backup, workload).is_some());
    match unmanaged_message(state)
        .map_or_else(|| state.check_restore_on(&backups.local_host_name, is_copied), Err)
    {
        Ok(data) => Ok(data == RestoredDataRole::SeedsAllReplicas),
        Err(why) => Err(CommandError::failed(format!(
            "{why}. To leave the present data alone, restore to another place with --as DIR"
        ))),
    }
}
