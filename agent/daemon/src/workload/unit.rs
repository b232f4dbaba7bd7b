//! Parts that are units of systemd.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::sync::lock;

mod autostart;
mod external_work;

use autostart::{classify_autostart, describe_generator_start, is_wanted_by_generator};

use super::cgroup::{Cgroup, mount_point};
use super::driver::{
    EXIT_TIMEOUT, PartBackend, PartContext, PartDriver, PartSettings, SharedDriverState, StartError,
    check_job_result,
};
use super::parts::join_all;
use super::{Autostart, ObservedState, STATUS_TIMEOUT};
use crate::bus::{ActiveState, BusError, SystemdJobResult, SystemdManager, TransientUnit, UnitFileState};

/// How long systemd may take to stop a unit that is being killed.
const KILL_JOB: Duration = Duration::from_secs(2);
/// How long a kill waits for the unit's own stop commands before it kills them as well.
const OWN_STOP: Duration = Duration::from_millis(1500);
/// How long a kill waits for stop commands that must not be interrupted. With [`EXIT_TIMEOUT`], this fits into the budget of a kill.
const OUTSIDE_STOP: Duration = Duration::from_millis(3500);

/// systemd's `DefaultTimeoutStopSec=`. A unit with a longer time-out has asked for it.
const USUAL_STOP: Duration = Duration::from_secs(90);

/// Between two SIGKILLs while systemd stops the unit.
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct UnitDriver {
    host: Arc<SharedDriverState>,
    name: String,
    /// From the configuration. Without a value, systemd applies the time-out of the unit. Services may extend that one, as databases do
    /// while they repair their data.
    start_timeout: Option<Duration>,
    stop_timeout: Option<Duration>,
    last_look: Mutex<LastLook>,
    /// Exists from when the unit is seen to work outside its processes until that work has ended. It is a file, because the agent may be
    /// restarted meanwhile.
    outside_work: PathBuf,
}

/// The result of the last look. A kill uses it if D-Bus does not answer.
#[derive(Clone, Default)]
struct LastLook {
    /// The cgroups of the unit and of the services that it starts.
    cgroups: Vec<Cgroup>,
    /// The services of a unit that does nothing but start them.
    parts: Vec<String>,
    /// The unit is active without a process or service, as an export is.
    outlives_processes: bool,
    /// The unit has its own stop commands.
    own_stop: bool,
    /// The unit runs only a client of a container service. A kill would end the client, and not the container.
    container_client: bool,
}

/// Whether a command has a container service run its container. Podman can run the container in the unit's own cgroup, as Quadlet asks it
/// to.
pub(super) fn is_container_client(command: &[String]) -> bool {
    let program = command.first().and_then(|program| Path::new(program).file_name()?.to_str());
    match program {
        Some("docker" | "docker-compose" | "podman-compose" | "nerdctl" | "ctr" | "lxc" | "incus") => true,
        Some("podman") => !command.iter().any(|word| word == "--cgroups=split"),
        Some(_) | None => false,
    }
}

impl PartSettings for part::Systemd {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let (start, stop) = (of.part.start_timeout, of.part.stop_timeout);
        PartDriver::from(UnitDriver::new(of.host.clone(), &self.unit, start, stop))
    }
}

#[async_trait]
impl PartBackend for UnitDriver {
    async fn start(&self) -> Result<(), StartError> {
        let work = async {
            let systemd = self.host.systemd().await?;
            // If its services have ended while the unit is still active, a start would do nothing.
            let parts = systemd.member_services(&self.name).await?.unwrap_or_default();
            if !parts.is_empty() && systemd.state(&self.name).await?.0 == ActiveState::Active {
                systemd.stop(&self.name).await?;
            }
            if systemd.has_stop_command(&self.name).await? {
                // The result of an earlier repetition must not count for the next stop.
                systemd.remove_transient(&external_work::stop_retry_unit(&self.name)).await?;
            }
            // systemd refuses a unit that has reached its `StartLimitBurst=`. The engine limits the starts itself.
            for unit in std::iter::once(&self.name).chain(&parts) {
                systemd.reset_failed(unit).await?;
            }
            systemd.start(&self.name).await
        };
        Ok(check_job_result("start", &self.name, &self.on_bus(self.start_timeout, work).await?)?)
    }

    /// systemd ends the start with the unit.
    fn can_interrupt_start(&self) -> bool {
        true
    }

    async fn stop(&self) -> Result<(), String> {
        // systemd sends SIGCONT only after `ExecStop=`, which may wait for the process.
        lock(&self.last_look).cgroups.iter().for_each(Cgroup::continue_processes);
        let work = async { self.stop_all(&self.host.systemd().await?).await };
        check_job_result("stop", &self.name, &self.on_bus(self.stop_timeout, work).await?)
    }

    async fn kill(&self) -> Result<(), String> {
        let seen = lock(&self.last_look).clone();
        let patience = if seen.outlives_processes || seen.own_stop { OWN_STOP } else { Duration::ZERO };
        // The cgroup of a service, unless its unit names another slice.
        let usual = || Some(Cgroup::new(mount_point()?.join("system.slice").join(&self.name)));
        let cgroups = if seen.cgroups.is_empty() { usual().into_iter().collect() } else { seen.cgroups };
        let swept = async {
            let mut gone = true;
            for cgroup in &cgroups {
                gone &= cgroup.kill(EXIT_TIMEOUT).await.map_err(|error| error.to_string())?;
            }
            Ok::<bool, String>(gone)
        };
        if self.works_outside() {
            self.stop_outside_work().await?;
            // The state that is read afterwards shows processes that have survived.
            return swept.await.map(drop);
        }
        let told = async {
            let systemd = self.host.systemd().await?;
            // The unit is also stopped, because `Restart=` would start it again after a kill. The kill is repeated until the stop has
            // ended, because the stop may wait for processes, or start new ones (`ExecStop=`).
            let stopped = self.stop_all(&systemd);
            tokio::pin!(stopped);
            let mut rest = patience.max(RETRY_DELAY);
            loop {
                tokio::select! {
                    biased;
                    job = &mut stopped => return job.map(drop),
                    () = tokio::time::sleep(rest) => rest = RETRY_DELAY,
                }
                for unit in std::iter::once(&self.name).chain(&seen.parts) {
                    match systemd.kill(unit).await {
                        // An error may mean that no process is left. The state that is read afterwards counts.
                        Ok(()) | Err(_) => {}
                    }
                }
            }
        };
        let told = self.on_bus(KILL_JOB + patience, told);
        tokio::pin!(told);
        let (swept, told) = match tokio::time::timeout(patience, &mut told).await {
            Ok(told) => (swept.await, told),
            Err(_) => tokio::join!(swept, told),
        };
        match (swept, told) {
            (_, Ok(())) => Ok(()),
            (Ok(true), Err(why)) if !cgroups.is_empty() && !seen.outlives_processes => {
                tracing::warn!(
                    why,
                    unit = self.name,
                    "systemd did not stop a unit. Its processes were killed"
                );
                Ok(())
            }
            (Ok(_), Err(told)) => Err(told),
            (Err(swept), Err(told)) => Err(format!("{swept}; {told}")),
        }
    }

    async fn status(&self) -> ObservedState {
        let work = async {
            let systemd = self.host.systemd().await?;
            let own = systemd.state_with_job(&self.name).await?;
            let parts = systemd.member_services(&self.name).await?;
            let mut states = Vec::new();
            for part in parts.iter().flatten() {
                states.push((part.clone(), systemd.state_with_job(part).await?));
            }
            let mut mounted = Vec::new();
            for mount in systemd.exclusive_mounts(&self.name).await? {
                if systemd.is_active(&mount).await? {
                    mounted.push(mount);
                }
            }
            let restarts =
                own.0 == ActiveState::Activating && systemd.is_between_restarts(&self.name).await?;
            let own_stop = systemd.has_stop_command(&self.name).await?;
            let client = own_stop && is_container_client(&systemd.start_command(&self.name).await?);
            let is_detached = own_stop && systemd.remains_after_exit(&self.name).await?;
            let is_unfinished = own.0 == ActiveState::Failed
                && (client || self.outside_work.exists())
                && external_work::is_stop_unfinished(&systemd, &self.name).await?;
            Ok((own, parts, states, mounted, (restarts, own_stop, client, is_detached, is_unfinished)))
        };
        let (
            (state, cgroup),
            parts,
            states,
            mounted,
            (restarts, own_stop, container_client, is_detached, is_unfinished),
        ) = match self.on_bus(STATUS_TIMEOUT, work).await {
            Ok(found) => found,
            Err(why) => return ObservedState::Unknown { reason: why },
        };
        let mut cgroups = Vec::new();
        let mut look = |unit: &str, state: &ActiveState, cgroup: &str| {
            let cgroup = mount_point()
                .filter(|_| !cgroup.is_empty())
                .map(|mount| Cgroup::new(mount.join(cgroup.trim_start_matches('/'))));
            let populated = cgroup.as_ref().is_some_and(|cgroup| cgroup.is_populated().unwrap_or(true));
            cgroups.extend(cgroup);
            (read(unit, state, populated), populated)
        };
        let (own, populated) = look(&self.name, &state, &cgroup);
        let parts_read = states.iter().map(|(part, (state, cgroup))| look(part, state, cgroup).0).collect();
        let outlives_processes =
            parts.as_ref().is_some_and(Vec::is_empty) && state == ActiveState::Active && !populated;
        if state == ActiveState::Active {
            self.note_outside_work(container_client || (is_detached && !populated && states.is_empty()));
        }
        let found = LastLook {
            cgroups,
            parts: parts.unwrap_or_default(),
            outlives_processes,
            own_stop,
            container_client,
        };
        *lock(&self.last_look) = found;
        if restarts {
            // A unit that crashes again and again would otherwise count as running, and would never move to another host.
            return ObservedState::StoppedWithLeftovers {
                description: "systemd is about to restart the unit".to_owned(),
            };
        }
        let read = with_parts(own, state == ActiveState::Active, parts_read);
        if read == ObservedState::Stopped {
            if is_unfinished {
                return ObservedState::StoppedWithLeftovers { description: self.unfinished_stop() };
            }
            self.note_outside_work(false);
        }
        if read == ObservedState::Stopped && !mounted.is_empty() {
            return ObservedState::StoppedWithLeftovers {
                description: format!("{} is still mounted", mounted.join(", ")),
            };
        }
        read
    }

    async fn may_be_killed_early(&self) -> bool {
        let seen = lock(&self.last_look).clone();
        let work = async {
            let systemd = self.host.systemd().await?;
            // In any other state, an administrator may be restarting it.
            let is_active = systemd.state(&self.name).await?.0 == ActiveState::Active;
            Ok(is_active && systemd.stop_timeout(&self.name).await? <= USUAL_STOP)
        };
        let is_plain = !seen.container_client && !seen.outlives_processes && seen.parts.is_empty();
        is_plain && self.on_bus(STATUS_TIMEOUT, work).await == Ok(true)
    }

    async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        let Ok(systemd) = self.host.systemd().await else { return };
        let parts = lock(&self.last_look).parts.clone();
        join_all(std::iter::once(&self.name).chain(&parts).map(|unit| systemd.watch_for_exit(unit, ended)))
            .await;
    }

    async fn autostart(&self) -> Autostart {
        let work = async {
            let systemd = self.host.systemd().await?;
            match systemd.unit_file_state(&self.name).await? {
                Some(state) => {
                    let by = systemd.activating_units(&self.name).await?;
                    // An enabled SysV script is wanted by a target, as any enabled unit.
                    let enabled = !by.is_empty() && systemd.is_sysv(&self.name).await?;
                    Ok(Some((if enabled { UnitFileState::Enabled } else { state }, by)))
                }
                None => Ok(None),
            }
        };
        match self.on_bus(STATUS_TIMEOUT, work).await {
            Ok(Some((UnitFileState::EnabledRuntime, _))) if is_wanted_by_generator(&self.name) => {
                Autostart::On { description: describe_generator_start(&self.name) }
            }
            Ok(Some((state, by))) => classify_autostart(&self.name, &state, &by),
            Ok(None) => Autostart::NotInstalled { missing: self.name.clone() },
            Err(why) => Autostart::Unknown { reason: why },
        }
    }
}

impl UnitDriver {
    pub(super) fn new(
        host: Arc<SharedDriverState>,
        name: &str,
        start_timeout: Option<Duration>,
        stop_timeout: Option<Duration>,
    ) -> Self {
        let outside_work = host.options.run_dir.join(format!("outside-work-{name}"));
        Self {
            host,
            name: name.to_owned(),
            start_timeout,
            stop_timeout,
            last_look: Mutex::default(),
            outside_work,
        }
    }

    /// Stops the unit, the units that could start it again, its services, and the mounts that it has pulled in. systemd would leave the
    /// mounts, while another host mounts the same file system. It stops the services together with the unit, but does not wait for them.
    async fn stop_all(&self, systemd: &SystemdManager) -> Result<SystemdJobResult, BusError> {
        for trigger in systemd.active_triggers(&self.name).await? {
            if !systemd.has_queued_stop(&trigger).await? {
                systemd.stop(&trigger).await?;
            }
        }
        let parts = systemd.member_services(&self.name).await?.unwrap_or_default();
        let mut job = systemd.stop(&self.name).await?;
        for part in parts {
            let ended = systemd.stop(&part).await?;
            if ended != SystemdJobResult::Done {
                job = ended;
            }
        }
        if self.works_outside() {
            let ended = external_work::finish_stop(systemd, &self.name).await?;
            if ended != SystemdJobResult::Done {
                return Ok(ended);
            }
        }
        for mount in systemd.exclusive_mounts(&self.name).await? {
            let ended = unmount(systemd, &mount).await?;
            if ended != SystemdJobResult::Done {
                job = ended;
            }
        }
        Ok(job)
    }

    /// Whether only the unit's stop commands can end its work.
    fn works_outside(&self) -> bool {
        let seen = lock(&self.last_look);
        seen.container_client || (seen.outlives_processes && seen.own_stop) || self.outside_work.exists()
    }

    fn note_outside_work(&self, works_outside: bool) {
        if self.outside_work.exists() == works_outside {
            return;
        }
        let noted = if works_outside {
            std::fs::write(&self.outside_work, "")
        } else {
            PrivateFiles.remove(&self.outside_work)
        };
        if let Err(error) = noted {
            tracing::warn!(%error, file = %self.outside_work.display(), "cannot record whether a unit works outside its processes");
        }
    }

    /// SAFE-1: the stop commands go on after this has failed, and the next kill or look takes their result.
    async fn stop_outside_work(&self) -> Result<(), String> {
        let work = async { self.stop_all(&self.host.systemd().await?).await };
        match tokio::time::timeout(OUTSIDE_STOP, self.on_bus(None, work)).await {
            Ok(Ok(SystemdJobResult::Failed)) => Err(self.unfinished_stop()),
            Ok(job) => check_job_result("stop", &self.name, &job?),
            Err(_) => Err(format!("{} is still stopping, and only its ExecStop can end its work", self.name)),
        }
    }

    fn unfinished_stop(&self) -> String {
        let (unit, repetition) = (&self.name, external_work::stop_retry_unit(&self.name));
        format!(
            "the ExecStop of {unit} has not succeeded, so its containers or other work may still be running \
             (see `journalctl -u {unit} -u {repetition}`; if you have ended that work by hand, run `systemctl reset-failed {unit}`)"
        )
    }

    /// Without a `limit`, only systemd ends the work.
    async fn on_bus<T>(
        &self,
        limit: impl Into<Option<Duration>>,
        work: impl Future<Output = Result<T, BusError>>,
    ) -> Result<T, String> {
        let done = match limit.into() {
            Some(limit) => tokio::time::timeout(limit, work).await.map_err(|_| limit),
            None => Ok(work.await),
        };
        let why = match done {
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
        self.host.disconnect_systemd().await;
        Err(why)
    }
}

/// While the host shuts down, systemd unmounts file systems only after the end of the agent. But the agent has to know before that this one
/// is unmounted.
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

/// The state of a unit together with its services. A unit that only starts services stays active when they end, so their state counts.
fn with_parts(own: ObservedState, active: bool, parts: Vec<ObservedState>) -> ObservedState {
    if parts.contains(&ObservedState::Running) {
        return ObservedState::Running;
    }
    // The unit is just starting or stopping its services.
    if parts.is_empty() || (own == ObservedState::Running && !active) {
        return own;
    }
    let untold = |observed: &ObservedState| matches!(observed, ObservedState::Unknown { .. });
    let own = Some(own).filter(untold);
    parts.into_iter().find(untold).or(own).unwrap_or(ObservedState::Stopped)
}

/// A unit counts as running in every state in which it may have processes.
fn read(unit: &str, state: &ActiveState, populated: bool) -> ObservedState {
    match state {
        ActiveState::Active
        | ActiveState::Reloading
        | ActiveState::Refreshing
        | ActiveState::Activating
        | ActiveState::Deactivating
        | ActiveState::Maintenance => ObservedState::Running,
        ActiveState::Inactive | ActiveState::Failed if populated => {
            ObservedState::Unknown { reason: format!("{unit} is {state}, but still has processes") }
        }
        ActiveState::Inactive | ActiveState::Failed => ObservedState::Stopped,
        ActiveState::Other(other) => {
            ObservedState::Unknown { reason: format!("{unit} has the unknown state {other:?}") }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_that_may_have_processes_runs() {
        for state in ["active", "reloading", "activating", "deactivating"] {
            assert_eq!(read("x.service", &state.into(), false), ObservedState::Running);
        }
        assert_eq!(read("x.service", &"inactive".into(), false), ObservedState::Stopped);
        assert_eq!(read("x.service", &"failed".into(), false), ObservedState::Stopped);
        assert!(matches!(read("x.service", &"failed".into(), true), ObservedState::Unknown { .. }));
        assert!(matches!(read("x.service", &"new-word".into(), false), ObservedState::Unknown { .. }));
    }

    #[test]
    fn a_container_outlives_the_client_that_started_it() {
        let client =
            |command: &str| is_container_client(&command.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(client("/usr/bin/docker run --rm --name db postgres:15") && client("/usr/bin/podman run x"));
        assert!(
            !client("/usr/bin/podman run --cgroups=split x") && !client("/usr/sbin/dockerd") && !client("")
        );
    }

    /// Debian's `postgresql.service` starts `postgresql@15-main.service` and has no process of its own.
    #[test]
    fn a_unit_that_only_starts_others_runs_as_long_as_they_do() {
        let (running, stopped) = (ObservedState::Running, ObservedState::Stopped);
        let unknown = ObservedState::Unknown { reason: "x".to_owned() };
        for (own, active, parts, read) in [
            (&running, true, vec![], &running),
            (&running, true, vec![&stopped, &running], &running),
            (&running, true, vec![&stopped, &stopped], &stopped),
            (&running, true, vec![&stopped, &unknown], &unknown),
            // It is starting or stopping.
            (&running, false, vec![&stopped], &running),
            (&stopped, false, vec![&running], &running),
            (&stopped, false, vec![&stopped], &stopped),
            (&unknown, false, vec![&stopped], &unknown),
        ] {
            let told = with_parts(own.clone(), active, parts.iter().map(|part| (*part).clone()).collect());
            assert_eq!(&told, read, "{own:?} {active} {parts:?}");
        }
    }
}
