//! A client for systemd's D-Bus API, with the calls that the agent needs to start, stop and inspect units.
//!
//! systemd carries out a start or a stop as a *job*, and announces its end with a signal. Callers connect on
//! first use, so a host whose workloads do not use systemd needs no connection.

mod mounts;

pub(crate) use mounts::{MountUser, WorkloadMount};
mod states;
mod stop_commands;
mod transient;

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use zbus::export::futures_core::Stream;
use zbus::wire::{OwnedObjectPath, OwnedVariant, Variant};
use zbus::{Connection, MatchRule, Message, MessageStream};

pub(crate) use states::{ActiveState, SystemdJobResult, SystemdJobType, UnitFileState};
pub(crate) use transient::TransientUnit;

const SYSTEMD_BUS_NAME: &str = "org.freedesktop.systemd1";
const MANAGER_PATH: &str = "/org/freedesktop/systemd1";
const MANAGER_INTERFACE: &str = "org.freedesktop.systemd1.Manager";
const UNIT_INTERFACE: &str = "org.freedesktop.systemd1.Unit";
const JOB_INTERFACE: &str = "org.freedesktop.systemd1.Job";
const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
/// The `Result` of a service that has not failed.
const SUCCESS: &str = "success";
/// The timeout for a method call, which normally takes a millisecond. This does not include waiting for a
/// job.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check that a pending job still exists. systemd sends no signal for a job that ends while it
/// re-executes itself.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A failed D-Bus call to systemd.
#[derive(Debug)]
pub(crate) struct BusError {
    /// The method or property that was used.
    operation: &'static str,
    /// The unit or other object that the call was about.
    subject: String,
    source: zbus::Error,
}

impl BusError {
    /// Whether the error says that the unit does not exist.
    pub(crate) fn is_no_such_unit_error(&self) -> bool {
        self.has_error_name("NoSuchUnit")
    }

    /// Whether the error says that a unit with the same name already exists.
    pub(crate) fn is_unit_exists_error(&self) -> bool {
        self.has_error_name("UnitExists")
    }

    /// Whether the last component of the D-Bus error name is `short_name`.
    fn has_error_name(&self, short_name: &str) -> bool {
        let has_short_name = |name: &str| name.rsplit('.').next() == Some(short_name);
        if let zbus::Error::MethodError(name, _, _) = &self.source {
            return has_short_name(name.as_str());
        }
        // zbus has a separate variant for the standard D-Bus errors, such as `FileNotFound` and
        // `UnknownProperty`.
        let zbus::Error::FDO(error) = &self.source else { return false };
        has_short_name(zbus::DBusError::name(&**error).as_str())
    }
}

impl fmt::Display for BusError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "systemd (D-Bus): {} {}: {}", self.operation, self.subject, self.source)
    }
}

impl std::error::Error for BusError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Returns a function that adds the operation and its subject to an error.
fn error_context(operation: &'static str, subject: &str) -> impl Fn(zbus::Error) -> BusError {
    let subject = subject.to_owned();
    move |source| BusError { operation, subject: subject.clone(), source }
}

/// A connection to systemd's service manager.
#[derive(Clone, Debug)]
pub(crate) struct SystemdManager(Connection);

impl SystemdManager {
    /// Connects to the system bus.
    pub(crate) async fn connect() -> Result<Self, BusError> {
        let with_context = error_context("cannot connect to", "the system bus");
        let builder = zbus::connection::Builder::system().method_timeout(CALL_TIMEOUT);
        let connected = tokio::time::timeout(CALL_TIMEOUT, builder.build()).await;
        let timeout_error =
            |_| zbus::Error::Failure(format!("no answer within {} s", CALL_TIMEOUT.as_secs()));
        connected.map_err(timeout_error).flatten().map(Self).map_err(with_context)
    }

    async fn call_manager<B>(
        &self,
        method: &'static str,
        subject: &str,
        body: &B,
    ) -> Result<Message, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let call =
            self.0.call_method(Some(SYSTEMD_BUS_NAME), MANAGER_PATH, Some(MANAGER_INTERFACE), method, body);
        call.await.map_err(error_context(method, subject))
    }

    async fn call_for_path<B>(
        &self,
        method: &'static str,
        subject: &str,
        body: &B,
    ) -> Result<OwnedObjectPath, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let reply = self.call_manager(method, subject, body).await?;
        reply.body().deserialize().map_err(error_context(method, subject))
    }

    /// Returns the object path of a unit, which systemd loads if necessary.
    async fn load_unit(&self, unit: &str) -> Result<OwnedObjectPath, BusError> {
        self.call_for_path("LoadUnit", unit, &unit).await
    }

    /// Reads a property of the object at `path`. `unit` is used only in error messages.
    async fn property<T>(
        &self,
        unit: &str,
        path: &OwnedObjectPath,
        interface: &str,
        name: &'static str,
    ) -> Result<T, BusError>
    where
        T: TryFrom<OwnedVariant>,
        zbus::Error: From<T::Error>,
    {
        let with_context = error_context(name, unit);
        let properties = Some("org.freedesktop.DBus.Properties");
        let reply = self
            .0
            .call_method(Some(SYSTEMD_BUS_NAME), path, properties, "Get", &(interface, name))
            .await
            .map_err(&with_context)?;
        let value: OwnedVariant = reply.body().deserialize().map_err(&with_context)?;
        T::try_from(value).map_err(|source| with_context(source.into()))
    }

    /// Whether the system is still booting.
    pub(crate) async fn is_booting(&self) -> Result<bool, BusError> {
        let properties = Some("org.freedesktop.DBus.Properties");
        let with_context = error_context("SystemState", "the host");
        let arguments = (MANAGER_INTERFACE, "SystemState");
        let reply = self
            .0
            .call_method(Some(SYSTEMD_BUS_NAME), MANAGER_PATH, properties, "Get", &arguments)
            .await
            .map_err(&with_context)?;
        let state: OwnedVariant = reply.body().deserialize().map_err(&with_context)?;
        Ok(matches!(&*state, Variant::Str(state) if ["initializing", "starting"].contains(&state.as_str())))
    }

    /// Returns the unit to which the process `pid` belongs.
    pub(crate) async fn unit_of_process(&self, pid: u32) -> Result<OwnedObjectPath, BusError> {
        self.call_for_path("GetUnitByPID", &pid.to_string(), &pid).await
    }

    /// Returns the type of the job that is queued for a unit, such as `start` or `stop`, if there is one.
    pub(crate) async fn queued_job(
        &self,
        unit: &OwnedObjectPath,
    ) -> Result<Option<SystemdJobType>, BusError> {
        let unit_name = unit.as_str();
        let job: OwnedVariant = self.property(unit_name, unit, UNIT_INTERFACE, "Job").await?;
        let (id, path) = <(u32, OwnedObjectPath)>::try_from(job).map_err(error_context("Job", unit_name))?;
        if id == 0 {
            return Ok(None);
        }
        let kind: String = self.property(unit_name, &path, JOB_INTERFACE, "JobType").await?;
        Ok(Some(kind.as_str().into()))
    }

    /// For a wrapper unit such as Debian's `postgresql.service`, returns the services that it starts and that
    /// are `PartOf=` it. Returns `None` for a service that is not a oneshot, and so cannot be a wrapper.
    pub(crate) async fn member_services(&self, unit: &str) -> Result<Option<Vec<String>>, BusError> {
        let path = self.load_unit(unit).await?;
        let kind: String = self.property(unit, &path, SERVICE_INTERFACE, "Type").await?;
        if kind != "oneshot" {
            return Ok(None);
        }
        let part_of_units: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "ConsistsOf").await?;
        // The wrapper must also depend on the service, because `PartOf=` alone does not make it a member. For
        // example, fail2ban is `PartOf=` the firewall, but the firewall works without fail2ban.
        let mut dependencies: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "Wants").await?;
        dependencies.extend(self.property::<Vec<String>>(unit, &path, UNIT_INTERFACE, "Requires").await?);
        let is_member = |name: &String| name.ends_with(".service") && dependencies.contains(name);
        Ok(Some(part_of_units.into_iter().filter(is_member).collect()))
    }

    /// Whether a service has an `ExecStop=` command. Such a command may do cleanup that killing the service's
    /// processes would skip.
    pub(crate) async fn has_stop_command(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        let stop: OwnedVariant = self.property(unit, &path, SERVICE_INTERFACE, "ExecStop").await?;
        Ok(matches!(&*stop, Variant::Array(commands) if !commands.is_empty()))
    }

    /// Returns the `TimeoutStopSec=` setting of a service.
    pub(crate) async fn stop_timeout(&self, unit: &str) -> Result<Duration, BusError> {
        let path = self.load_unit(unit).await?;
        self.property(unit, &path, SERVICE_INTERFACE, "TimeoutStopUSec").await.map(Duration::from_micros)
    }

    /// Returns the program and the arguments of a service's first `ExecStart=` command.
    pub(crate) async fn start_command(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.load_unit(unit).await?;
        let start: OwnedVariant = self.property(unit, &path, SERVICE_INTERFACE, "ExecStart").await?;
        let Variant::Array(commands) = &*start else { return Ok(Vec::new()) };
        let Some(Variant::Structure(command)) = commands.iter().next() else { return Ok(Vec::new()) };
        let Some(Variant::Array(arguments)) = command.fields().get(1) else { return Ok(Vec::new()) };
        let to_string = |argument: &Variant<'_>| {
            if let Variant::Str(text) = argument { text.to_string() } else { String::new() }
        };
        Ok(arguments.iter().map(to_string).collect())
    }

    /// Whether a service has ended, and systemd waits to start it again (`Restart=`).
    pub(crate) async fn is_between_restarts(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        let state: String = self.property(unit, &path, UNIT_INTERFACE, "SubState").await?;
        Ok(state.starts_with("auto-restart"))
    }

    /// Whether systemd has already queued a stop of this unit, as it does for every unit during a shutdown.
    /// The agent must not wait for such a stop, because systemd may run it only after the agent itself has
    /// stopped.
    pub(crate) async fn has_queued_stop(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        Ok(self.queued_job(&path).await? == Some(SystemdJobType::Stop))
    }

    /// Returns the directory on which a mount unit mounts its file system.
    pub(crate) async fn mount_point(&self, mount: &str) -> Result<String, BusError> {
        let path = self.load_unit(mount).await?;
        self.property(mount, &path, "org.freedesktop.systemd1.Mount", "Where").await
    }

    /// Returns the device or the network share that a mount unit mounts.
    pub(crate) async fn mount_source(&self, mount: &str) -> Result<String, BusError> {
        let path = self.load_unit(mount).await?;
        self.property(mount, &path, "org.freedesktop.systemd1.Mount", "What").await
    }

    /// Whether a unit of any kind is active.
    pub(crate) async fn is_active(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        let state = self.active_state(unit, &path).await?;
        Ok(matches!(
            state,
            ActiveState::Active
                | ActiveState::Activating
                | ActiveState::Deactivating
                | ActiveState::Reloading
        ))
    }

    /// Returns the active socket, timer and path units that can start `unit`.
    pub(crate) async fn active_triggers(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.load_unit(unit).await?;
        let triggers: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "TriggeredBy").await?;
        let mut active = Vec::new();
        for trigger in triggers {
            let path = self.load_unit(&trigger).await?;
            if self.active_state(&trigger, &path).await? == ActiveState::Active {
                active.push(trigger);
            }
        }
        Ok(active)
    }

    async fn active_state(&self, unit: &str, path: &OwnedObjectPath) -> Result<ActiveState, BusError> {
        let state: String = self.property(unit, path, UNIT_INTERFACE, "ActiveState").await?;
        Ok(state.as_str().into())
    }

    /// Returns the state of a service and the path of its cgroup. The path is empty if the service has no
    /// cgroup.
    pub(crate) async fn state(&self, unit: &str) -> Result<(ActiveState, String), BusError> {
        let path = self.load_unit(unit).await?;
        let state = self.active_state(unit, &path).await?;
        let cgroup = self.property(unit, &path, SERVICE_INTERFACE, "ControlGroup").await?;
        Ok((state, cgroup))
    }

    /// Like [`Self::state`], but a unit with a queued start job counts as activating. This happens in the
    /// middle of `systemctl restart`, for example.
    pub(crate) async fn state_with_job(&self, unit: &str) -> Result<(ActiveState, String), BusError> {
        let (state, cgroup) = self.state(unit).await?;
        if !matches!(state, ActiveState::Inactive | ActiveState::Failed) {
            return Ok((state, cgroup));
        }
        let path = self.load_unit(unit).await?;
        match self.queued_job(&path).await {
            Ok(Some(SystemdJobType::Start | SystemdJobType::Restart)) => {
                Ok((ActiveState::Activating, cgroup))
            }
            Err(error) if !error.has_error_name("UnknownObject") => Err(error),
            // The job may just have ended.
            Ok(_) | Err(_) => self.state(unit).await,
        }
    }

    /// Reads the state of a service whenever its properties change, and calls `on_exit` if it has ended. This
    /// returns only on an error.
    pub(crate) async fn watch_for_exit(
        &self,
        unit: &str,
        on_exit: &(dyn Fn() + Sync),
    ) -> Result<(), BusError> {
        let with_context = error_context("watch", unit);
        // If `unit` is an alias, the signals are sent under its canonical name.
        let alias_path = self.load_unit(unit).await?;
        let canonical_name: String = self.property(unit, &alias_path, UNIT_INTERFACE, "Id").await?;
        let path = self.load_unit(&canonical_name).await?;
        let rule = MatchRule::builder().msg_type(zbus::message::Type::Signal).member("PropertiesChanged");
        let mut signals =
            self.subscribe(rule.path(path.as_str()).build().map_err(&with_context)?, unit).await?;
        loop {
            next_signal(&mut signals).await.map_err(&with_context)?;
            let mut reading = pin!(self.state_with_job(unit));
            let mut is_outdated = false;
            // Keep receiving signals while the state is being read, because unread signals would block the
            // replies on this connection. Each signal means that the state has changed, so it must then be
            // read again.
            let state = loop {
                tokio::select! {
                    biased;
                    signal = next_signal(&mut signals) => {
                        signal.map_err(&with_context)?;
                        is_outdated = true;
                    }
                    result = &mut reading => {
                        let (state, _cgroup) = result?;
                        if !is_outdated {
                            break state;
                        }
                        reading.set(self.state_with_job(unit));
                        is_outdated = false;
                    }
                }
            };
            if matches!(state, ActiveState::Inactive | ActiveState::Failed) {
                on_exit();
            }
        }
    }

    async fn subscribe(&self, rule: MatchRule<'_>, unit: &str) -> Result<MessageStream, BusError> {
        let signals = MessageStream::for_match_rule(rule, &self.0, None)
            .await
            .map_err(error_context("AddMatch", unit))?;
        // systemd allows one subscription per connection, so an existing subscription is not an error.
        match self.call_manager("Subscribe", unit, &()).await {
            Err(error) if !error.has_error_name("AlreadySubscribed") => Err(error),
            Ok(_) | Err(_) => Ok(signals),
        }
    }

    /// Returns the exit status of a oneshot unit's main process, or `None` if it was killed.
    pub(crate) async fn exit_status(&self, unit: &str) -> Result<Option<i32>, BusError> {
        const CLD_EXITED: i32 = 1;
        let path = self.load_unit(unit).await?;
        let code: i32 = self.property(unit, &path, SERVICE_INTERFACE, "ExecMainCode").await?;
        let status: i32 = self.property(unit, &path, SERVICE_INTERFACE, "ExecMainStatus").await?;
        Ok(if code == CLD_EXITED { Some(status) } else { None })
    }

    /// Returns whether a unit is enabled to start at boot, or `None` if it is not installed.
    pub(crate) async fn unit_file_state(&self, unit: &str) -> Result<Option<UnitFileState>, BusError> {
        match self.call_manager("GetUnitFileState", unit, &unit).await {
            Ok(reply) => {
                let state: String =
                    reply.body().deserialize().map_err(error_context("GetUnitFileState", unit))?;
                Ok(Some(state.as_str().into()))
            }
            Err(error) if error.is_no_such_unit_error() || error.has_error_name("FileNotFound") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a unit was generated from a script in `/etc/init.d`. `systemctl disable` works for such a
    /// unit.
    pub(crate) async fn is_sysv(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        let source: String = self.property(unit, &path, UNIT_INTERFACE, "SourcePath").await?;
        Ok(source.starts_with("/etc/init.d/"))
    }

    /// Returns the units that can cause `unit` to start, through a dependency or as a trigger. A trigger
    /// counts if it is enabled, or if it is active while `unit` is not. An active trigger of a running unit
    /// does not count, because a running service normally has its socket active.
    pub(crate) async fn activating_units(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.load_unit(unit).await?;
        let mut dependents = Vec::new();
        for property in ["WantedBy", "RequiredBy", "UpheldBy", "BoundBy", "OnFailureOf", "OnSuccessOf"] {
            match self.property::<Vec<String>>(unit, &path, UNIT_INTERFACE, property).await {
                Ok(units) => dependents.extend(units),
                // Some of these properties do not exist before systemd 249.
                Err(error) if error.has_error_name("UnknownProperty") => {}
                Err(error) => return Err(error),
            }
        }
        let state = self.active_state(unit, &path).await?;
        if matches!(state, ActiveState::Inactive | ActiveState::Failed) {
            dependents.extend(self.active_triggers(unit).await?);
        }
        let triggers: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "TriggeredBy").await?;
        for trigger in triggers {
            let enabled = self
                .unit_file_state(&trigger)
                .await?
                .is_some_and(|state| matches!(state, UnitFileState::Enabled | UnitFileState::EnabledRuntime));
            if enabled && !dependents.contains(&trigger) {
                dependents.push(trigger);
            }
        }
        dependents.sort_unstable();
        dependents.dedup();
        Ok(dependents)
    }

    /// Starts a unit, and waits for the result of the job.
    pub(crate) async fn start(&self, unit: &str) -> Result<SystemdJobResult, BusError> {
        self.run_job("StartUnit", unit, &(unit, "replace")).await
    }

    /// Stops a unit and waits for the job.
    pub(crate) async fn stop(&self, unit: &str) -> Result<SystemdJobResult, BusError> {
        self.run_job("StopUnit", unit, &(unit, "replace")).await
    }

    /// Sends SIGKILL to every process of a unit.
    pub(crate) async fn kill(&self, unit: &str) -> Result<(), BusError> {
        self.call_manager("KillUnit", unit, &(unit, "all", nix::libc::SIGKILL)).await.map(drop)
    }

    /// Resets a unit's failed state and its start counter. This also frees the name of a transient unit.
    pub(crate) async fn reset_failed(&self, unit: &str) -> Result<(), BusError> {
        match self.call_manager("ResetFailedUnit", unit, &unit).await {
            Err(error) if !error.is_no_such_unit_error() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Queues a job, and waits for its result. There is no timeout, so the caller has to set one.
    async fn run_job<B>(
        &self,
        method: &'static str,
        unit: &str,
        body: &B,
    ) -> Result<SystemdJobResult, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let with_context = error_context(method, unit);
        let rule = MatchRule::builder()
            .msg_type(zbus::message::Type::Signal)
            .interface(MANAGER_INTERFACE)
            .member("JobRemoved")
            .build()
            .map_err(&with_context)?;
        // Subscribe first, because a short job can end before the reply to the call is read.
        let mut signals = self.subscribe(rule, unit).await?;
        let job = self.call_for_path(method, unit, body).await?;
        loop {
            let Ok(signal) = tokio::time::timeout(JOB_POLL_INTERVAL, next_signal(&mut signals)).await else {
                match self.property::<String>(unit, &job, JOB_INTERFACE, "State").await {
                    // The job is gone, and its signal was missed. Unless the service reports a failure,
                    // assume success. The caller checks the unit's state anyway.
                    Err(error) if error.has_error_name("UnknownObject") => {
                        return Ok(self.failure_reason(unit).await.unwrap_or(SystemdJobResult::Done));
                    }
                    Ok(_) | Err(_) => continue,
                }
            };
            let signal = signal.map_err(&with_context)?;
            let body = signal.body();
            let (_, ended_job, _, result): (u32, OwnedObjectPath, String, String) =
                body.deserialize().map_err(&with_context)?;
            if ended_job == job {
                let result = SystemdJobResult::from(result.as_str());
                return Ok(if result == SystemdJobResult::Failed {
                    self.failure_reason(unit).await.unwrap_or(result)
                } else {
                    result
                });
            }
        }
    }

    /// Returns the reason why a service has failed, such as `exit-code` or `timeout`.
    async fn failure_reason(&self, unit: &str) -> Option<SystemdJobResult> {
        let path = self.load_unit(unit).await.ok()?;
        let result: String = self.property(unit, &path, SERVICE_INTERFACE, "Result").await.ok()?;
        if result == SUCCESS { None } else { Some(result.as_str().into()) }
    }
}

async fn next_signal(signals: &mut MessageStream) -> Result<Message, zbus::Error> {
    let signal = poll_fn(|context| Pin::new(&mut *signals).poll_next(context)).await;
    signal.ok_or_else(|| zbus::Error::Failure("the D-Bus daemon closed the connection".into())).flatten()
}
