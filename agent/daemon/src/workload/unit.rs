//! The driver for parts that are systemd units.
//!
//! Stopping a unit is not always enough to free a workload for another host. The driver also handles:
//!
//! - *member services*, which are started by a unit that has no process of its own, as Debian's
//!   `postgresql.service` starts one service for each database cluster;
//! - mounts that exist only for the workload, and sockets or timers that would start it again;
//! - *external work*, such as a container or an NFS export, which continues without the unit's processes, so
//!   that only the unit's stop commands can end it.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::{PartKind, part};
use palisade_os::sync::lock;

mod autostart;
mod external_work;
mod marker;
pub(super) mod mount_users;
mod status;

use autostart::{classify_autostart, describe_generator_start, is_wanted_by_generator};
use marker::Marker;

use super::cgroup::{Cgroup, mount_point};
use super::driver::{
    EXIT_TIMEOUT, PartBackend, PartContext, PartDriver, PartSettings, SharedDriverState, StartError,
    check_job_result,
};
use super::parts::join_all;
use super::{Autostart, ObservedState, STATUS_TIMEOUT};
use crate::bus::{
    ActiveState, BusError, MountUser, SystemdJobResult, SystemdManager, TransientUnit, UnitFileState,
    WorkloadMount,
};

/// How long systemd may take to stop a unit that is being killed.
const STOP_JOB_TIMEOUT_DURING_KILL: Duration = Duration::from_secs(2);
/// How long a kill waits for the unit's own stop commands before it kills them as well.
const STOP_COMMAND_GRACE: Duration = Duration::from_millis(1500);
/// How long a kill waits for the stop commands of a unit with external work, which must not be interrupted.
/// Together with [`EXIT_TIMEOUT`], this fits into the time budget of a kill.
const EXTERNAL_STOP_TIMEOUT: Duration = Duration::from_millis(3500);

/// systemd's `DefaultTimeoutStopSec=`. A unit with a longer timeout is assumed to need it.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// How often SIGKILL is repeated while systemd stops the unit.
const KILL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct UnitDriver {
    shared: Arc<SharedDriverState>,
    name: String,
    /// The units of all parts of the workload, in start order. They may share mounts.
    workload_units: Vec<String>,
    /// The configured timeout. With `None`, systemd applies the unit's own timeout, which a service can
    /// extend, as databases do during crash recovery.
    start_timeout: Option<Duration>,
    stop_timeout: Option<Duration>,
    last_details: Mutex<UnitDetails>,
    /// Set once the unit has run on this host, until it is seen completely stopped.
    run_marker: Marker,
    /// Set once the unit is seen to have external work, until that work has ended.
    external_work_marker: Marker,
}

/// What the last poll has found out about the unit. A kill relies on this, so that it works even if D-Bus
/// does not answer.
#[derive(Clone, Default)]
struct UnitDetails {
    /// The cgroups of the unit and of the services that it starts.
    cgroups: Vec<Cgroup>,
    /// The member services of the unit.
    members: Vec<String>,
    /// Whether the unit is active without any process or member service, as an NFS export is.
    is_active_without_processes: bool,
    /// Whether the unit has an `ExecStop=`.
    has_stop_command: bool,
    /// Whether the unit runs only a client of a container engine. A kill would end the client, but not the
    /// container.
    runs_container_client: bool,
    /// The mounts that are left, if everything else of the unit has stopped.
    leftover_mounts: Vec<WorkloadMount>,
}

/// Whether a command runs a container outside the caller's cgroup. With `--cgroups=split`, which Quadlet
/// uses, Podman keeps the container inside the unit's cgroup.
pub(super) fn is_container_client(command: &[String]) -> bool {
    let program = command.first().and_then(|program| Path::new(program).file_name()?.to_str());
    match program {
        Some("docker" | "docker-compose" | "podman-compose" | "nerdctl" | "ctr" | "lxc" | "incus") => true,
        Some("podman") => !command.iter().any(|word| word == "--cgroups=split"),
        Some(_) | None => false,
    }
}

impl PartSettings for part::Systemd {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let part = context.part;
        let driver =
            UnitDriver::new(context.shared.clone(), &self.unit, part.start_timeout, part.stop_timeout);
        let workload_units = unit_names(context.all_parts.iter().map(|part| &part.kind));
        PartDriver::from(UnitDriver { workload_units, ..driver })
    }
}

/// Returns the names of the systemd units among `parts`.
pub(super) fn unit_names<'a>(parts: impl Iterator<Item = &'a PartKind>) -> Vec<String> {
    let name_of =
        |kind: &PartKind| if let PartKind::Systemd(part) = kind { Some(part.unit.clone()) } else { None };
    parts.filter_map(name_of).collect()
}

#[async_trait]
impl PartBackend for UnitDriver {
    async fn start(&self) -> Result<(), StartError> {
        // Even a start that fails may have mounted a file system.
        self.run_marker.set(true);
        let work = async {
            let systemd = self.shared.systemd().await?;
            // A unit stays active when its member services exit, and starting an active unit does nothing.
            // Such a unit is therefore stopped first.
            let members = systemd.member_services(&self.name).await?.unwrap_or_default();
            if !members.is_empty() && systemd.state(&self.name).await?.0 == ActiveState::Active {
                systemd.stop(&self.name).await?;
            }
            if systemd.has_stop_command(&self.name).await? {
                // Remove the transient unit that may have repeated the stop commands earlier. Its old result
                // would otherwise be mistaken for the result of the next stop.
                systemd.remove_transient(&external_work::stop_retry_unit(&self.name)).await?;
            }
            // systemd refuses a unit that has reached its `StartLimitBurst=`. The counter is reset, because
            // the cluster applies its own limit on restarts.
            for unit in std::iter::once(&self.name).chain(&members) {
                systemd.reset_failed(unit).await?;
            }
            systemd.start(&self.name).await
        };
        Ok(check_job_result("start", &self.name, &self.on_bus(self.start_timeout, work).await?)?)
    }

    /// Stopping the unit cancels its start job cleanly.
    fn can_interrupt_start(&self) -> bool {
        true
    }

    async fn stop(&self) -> Result<(), String> {
        // Suspended processes are resumed first. `ExecStop=` may wait for such a process, and systemd sends
        // SIGCONT only afterwards.
        for cgroup in &lock(&self.last_details).cgroups {
            cgroup.continue_processes();
        }
        let work = async { self.stop_all(&self.shared.systemd().await?).await };
        check_job_result("stop", &self.name, &self.on_bus(self.stop_timeout, work).await?)
    }

    async fn kill(&self) -> Result<(), String> {
        let details = lock(&self.last_details).clone();
        let grace = if details.is_active_without_processes || details.has_stop_command {
            STOP_COMMAND_GRACE
        } else {
            Duration::ZERO
        };
        // The unit's cgroup is unknown before the first poll, so assume the default one in `system.slice`.
        let default_cgroup = || Some(Cgroup::new(mount_point()?.join("system.slice").join(&self.name)));
        let cgroups =
            if details.cgroups.is_empty() { default_cgroup().into_iter().collect() } else { details.cgroups };
        let kill_cgroups = async {
            let mut all_gone = true;
            for cgroup in &cgroups {
                all_gone &= cgroup.kill(EXIT_TIMEOUT).await.map_err(|error| error.to_string())?;
            }
            Ok::<bool, String>(all_gone)
        };
        if self.has_external_work() {
            self.stop_external_work().await?;
            // If processes have survived, the state that the caller reads afterwards shows that.
            return kill_cgroups.await.map(drop);
        }
        let stop_with_systemd = async {
            let systemd = self.shared.systemd().await?;
            // The unit has to be stopped as well, or `Restart=` would start it again after the kill. The kill
            // is repeated until the stop has finished, because the stop may wait for processes or spawn new
            // ones (`ExecStop=`).
            let stopped = self.stop_all(&systemd);
            tokio::pin!(stopped);
            let mut delay = grace.max(KILL_INTERVAL);
            loop {
                tokio::select! {
                    biased;
                    job = &mut stopped => return job.map(drop),
                    () = tokio::time::sleep(delay) => delay = KILL_INTERVAL,
                }
                for unit in std::iter::once(&self.name).chain(&details.members) {
                    match systemd.kill(unit).await {
                        // An error may only mean that no process is left. The caller reads the state
                        // afterwards.
                        Ok(()) | Err(_) => {}
                    }
                }
            }
        };
        let stop_with_systemd = self.on_bus(STOP_JOB_TIMEOUT_DURING_KILL + grace, stop_with_systemd);
        tokio::pin!(stop_with_systemd);
        // The cgroups are killed once systemd has finished or the grace period is over.
        let (kill_result, stop_result) = match tokio::time::timeout(grace, &mut stop_with_systemd).await {
            Ok(stop_result) => (kill_cgroups.await, stop_result),
            Err(_) => tokio::join!(kill_cgroups, stop_with_systemd),
        };
        match (kill_result, stop_result) {
            (_, Ok(())) => Ok(()),
            (Ok(true), Err(reason)) if !cgroups.is_empty() && !details.is_active_without_processes => {
                tracing::warn!(
                    why = reason,
                    unit = self.name,
                    "systemd did not stop a unit. Its processes were killed"
                );
                Ok(())
            }
            (Ok(_), Err(stop_error)) => Err(stop_error),
            (Err(kill_error), Err(stop_error)) => Err(format!("{kill_error}; {stop_error}")),
        }
    }

    async fn status(&self) -> ObservedState {
        self.read_state().await
    }

    fn is_stop_blocked(&self) -> bool {
        !lock(&self.last_details).leftover_mounts.is_empty()
    }

    fn is_stop_blocked_by_job(&self) -> bool {
        let details = lock(&self.last_details);
        details.leftover_mounts.iter().any(|mount| mount.other_user == Some(MountUser::Job))
    }

    async fn describe_blocked_stop(&self) -> Option<String> {
        let mounts = lock(&self.last_details).leftover_mounts.clone();
        let mount = mounts.iter().find(|mount| mount.is_required_by_other_unit()).or(mounts.first())?;
        let work = async { self.shared.systemd().await?.mount_point(&mount.unit).await };
        let mount_point = self.on_bus(STATUS_TIMEOUT, work).await.ok()?;
        if let Some(MountUser::Service(service)) = &mount.other_user {
            return Some(format!("{service} requires {mount_point}"));
        }
        Some(mount_users::describe(&self.shared, &self.name, &mount_point).await)
    }

    async fn may_be_killed_early(&self) -> bool {
        let details = lock(&self.last_details).clone();
        let work = async {
            let systemd = self.shared.systemd().await?;
            // In any other state, an administrator may be restarting the unit.
            let is_active = systemd.state(&self.name).await?.0 == ActiveState::Active;
            Ok(is_active && systemd.stop_timeout(&self.name).await? <= DEFAULT_STOP_TIMEOUT)
        };
        let is_ended_by_kill = !details.runs_container_client
            && !details.is_active_without_processes
            && details.members.is_empty();
        is_ended_by_kill && self.on_bus(STATUS_TIMEOUT, work).await == Ok(true)
    }

    async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        let Ok(systemd) = self.shared.systemd().await else { return };
        let members = lock(&self.last_details).members.clone();
        join_all(
            std::iter::once(&self.name).chain(&members).map(|unit| systemd.watch_for_exit(unit, on_exit)),
        )
        .await;
    }

    async fn autostart(&self) -> Autostart {
        let work = async {
            let systemd = self.shared.systemd().await?;
            match systemd.unit_file_state(&self.name).await? {
                Some(state) => {
                    let activating_units = systemd.activating_units(&self.name).await?;
                    // A SysV script has no enablement state of its own. It is enabled if a target wants it.
                    let is_enabled_sysv = !activating_units.is_empty() && systemd.is_sysv(&self.name).await?;
                    Ok(Some((if is_enabled_sysv { UnitFileState::Enabled } else { state }, activating_units)))
                }
                None => Ok(None),
            }
        };
        match self.on_bus(STATUS_TIMEOUT, work).await {
            Ok(Some((UnitFileState::EnabledRuntime, _))) if is_wanted_by_generator(&self.name) => {
                Autostart::On { description: describe_generator_start(&self.name) }
            }
            Ok(Some((state, activating_units))) => classify_autostart(&self.name, &state, &activating_units),
            Ok(None) => Autostart::NotInstalled { missing: self.name.clone() },
            Err(reason) => Autostart::Unknown { reason },
        }
    }
}

impl UnitDriver {
    pub(super) fn new(
        shared: Arc<SharedDriverState>,
        name: &str,
        start_timeout: Option<Duration>,
        stop_timeout: Option<Duration>,
    ) -> Self {
        let run_dir = &shared.options.run_dir;
        let run_marker = Marker::new(run_dir.join(format!("has-run-{name}")));
        let external_work_marker = Marker::new(run_dir.join(format!("outside-work-{name}")));
        Self {
            shared,
            name: name.to_owned(),
            workload_units: Vec::new(),
            start_timeout,
            stop_timeout,
            last_details: Mutex::default(),
            run_marker,
            external_work_marker,
        }
    }

    /// Stops the triggers that could start the unit again, then the unit, its member services and the mounts
    /// that it has pulled in. systemd itself would not wait for the member services, and would leave the
    /// mounts in place while another host mounts the same file system.
    async fn stop_all(&self, systemd: &SystemdManager) -> Result<SystemdJobResult, BusError> {
        for trigger in systemd.active_triggers(&self.name).await? {
            if !systemd.has_queued_stop(&trigger).await? {
                systemd.stop(&trigger).await?;
            }
        }
        let members = systemd.member_services(&self.name).await?.unwrap_or_default();
        let mut job = systemd.stop(&self.name).await?;
        for member in members {
            let result = systemd.stop(&member).await?;
            if result != SystemdJobResult::Done {
                job = result;
            }
        }
        if self.has_external_work() {
            let result = external_work::finish_stop(systemd, &self.name).await?;
            if result != SystemdJobResult::Done {
                return Ok(result);
            }
        }
        let mounts = self.exclusive_mounts(systemd).await?;
        // SAFE-14: systemd would stop the other unit together with the mount, or with one of its parents. The
        // next poll decides whether the mounts count as left over.
        if mounts.iter().any(WorkloadMount::is_required_by_other_unit) {
            return Ok(job);
        }
        for mount in mounts.iter().filter(|mount| self.is_responsible_for(mount)) {
            let result = unmount(systemd, &mount.unit).await?;
            if result != SystemdJobResult::Done {
                job = result;
            }
        }
        Ok(job)
    }

    async fn exclusive_mounts(&self, systemd: &SystemdManager) -> Result<Vec<WorkloadMount>, BusError> {
        let managed_units = lock(&self.shared.managed_units).clone();
        systemd.exclusive_mounts(&self.name, &self.workload_units, &managed_units).await
    }

    /// Whether the unit counts as stopped only once `mount` is gone. On a spare host, another user has mounted
    /// the file system for itself.
    fn is_responsible_for(&self, mount: &WorkloadMount) -> bool {
        mount.other_user.is_none() || self.run_marker.is_set()
    }

    /// Whether only the unit's stop commands can end its work.
    fn has_external_work(&self) -> bool {
        let details = lock(&self.last_details);
        details.runs_container_client
            || (details.is_active_without_processes && details.has_stop_command)
            || self.external_work_marker.is_set()
    }

    /// Stops the unit and waits for its stop commands. SAFE-1: they are never interrupted, because only they
    /// can end the external work. After a timeout they keep running, and the next kill or poll collects their
    /// result.
    async fn stop_external_work(&self) -> Result<(), String> {
        let work = async { self.stop_all(&self.shared.systemd().await?).await };
        match tokio::time::timeout(EXTERNAL_STOP_TIMEOUT, self.on_bus(None, work)).await {
            Ok(Ok(SystemdJobResult::Failed)) => Err(self.describe_unfinished_stop()),
            Ok(job) => check_job_result("stop", &self.name, &job?),
            Err(_) => Err(format!("{} is still stopping, and only its ExecStop can end its work", self.name)),
        }
    }

    fn describe_unfinished_stop(&self) -> String {
        let unit = &self.name;
        let retry_unit = external_work::stop_retry_unit(unit);
        format!(
            "the ExecStop of {unit} has not succeeded, so its containers or other work may still be running. See `journalctl -u {unit} -u {retry_unit}`. If you have stopped that work by hand, run `systemctl reset-failed {unit}`"
        )
    }

    /// Runs D-Bus calls, and drops the connection if they fail or time out. Without a `limit`, only systemd's
    /// own timeouts apply.
    async fn on_bus<T>(
        &self,
        limit: impl Into<Option<Duration>>,
        work: impl Future<Output = Result<T, BusError>>,
    ) -> Result<T, String> {
        let result = match limit.into() {
            Some(limit) => tokio::time::timeout(limit, work).await.map_err(|_| limit),
            None => Ok(work.await),
        };
        let reason = match result {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(limit) => {
                format!(
                    "{}: systemd did not complete the operation within {} ms",
                    self.name,
                    limit.as_millis()
                )
            }
        };
        self.shared.disconnect_systemd().await;
        Err(reason)
    }
}

/// Unmounts a file system. During a host shutdown, systemd would unmount it only after the agent has exited,
/// but the agent has to confirm the unmount before it exits. In that case this function runs `umount`
/// directly.
async fn unmount(systemd: &SystemdManager, mount: &str) -> Result<SystemdJobResult, BusError> {
    if !systemd.has_queued_stop(mount).await? || !systemd.is_active(mount).await? {
        return systemd.stop(mount).await;
    }
    let program = ["/bin/umount".to_owned(), systemd.mount_point(mount).await?];
    let name = format!("palisade-{}.service", mount.trim_end_matches(".mount"));
    let unit = TransientUnit {
        name: &name,
        description: "Unmount the file system of a stopped workload",
        start_command: &program,
        stop_command: None,
        environment: &[],
        output: None,
        keeps_leftover_processes: false,
        start_timeout: STATUS_TIMEOUT,
        stop_timeout: EXIT_TIMEOUT,
        is_quiet: true,
    };
    systemd.run_oneshot(&unit).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_clients_are_recognised_by_their_command() {
        let is_client =
            |command: &str| is_container_client(&command.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(
            is_client("/usr/bin/docker run --rm --name db postgres:15") && is_client("/usr/bin/podman run x")
        );
        assert!(
            !is_client("/usr/bin/podman run --cgroups=split x")
                && !is_client("/usr/sbin/dockerd")
                && !is_client("")
        );
    }
}
