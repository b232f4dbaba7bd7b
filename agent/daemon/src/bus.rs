//! systemd's manager over D-Bus: the few calls that workloads and a stopping agent need. Connected on first use: a host whose
//! workloads are not systemd's never pays for it.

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

const SYSTEMD: &str = "org.freedesktop.systemd1";
const MANAGER: &str = "/org/freedesktop/systemd1";
const MANAGER_INTERFACE: &str = "org.freedesktop.systemd1.Manager";
const UNIT_INTERFACE: &str = "org.freedesktop.systemd1.Unit";
const JOB_INTERFACE: &str = "org.freedesktop.systemd1.Job";
const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
/// The `Result` of a service that has not failed.
const SUCCESS: &str = "success";
/// systemd answers in a millisecond; what takes long is a job, and jobs are waited for apart.
const CALL: Duration = Duration::from_secs(5);
/// So often a job is looked for that has not ended yet: systemd tells nobody of its end while it starts itself anew.
const JOB_LOOK: Duration = Duration::from_secs(30);

/// systemd did not do or say what was asked.
#[derive(Debug)]
pub(crate) struct BusError {
    what: &'static str,
    of: String,
    source: zbus::Error,
}

impl BusError {
    /// Whether systemd knows no such unit.
    pub(crate) fn is_no_such_unit_error(&self) -> bool {
        self.is_named("NoSuchUnit")
    }

    /// Whether a unit of this name is there already.
    pub(crate) fn is_unit_exists_error(&self) -> bool {
        self.is_named("UnitExists")
    }

    fn is_named(&self, ending: &str) -> bool {
        let ends = |name: &str| name.rsplit('.').next() == Some(ending);
        if let zbus::Error::MethodError(name, _, _) = &self.source {
            return ends(name.as_str());
        }
        // The names of D-Bus itself, such as FileNotFound and UnknownProperty.
        let zbus::Error::FDO(error) = &self.source else { return false };
        ends(zbus::DBusError::name(&**error).as_str())
    }
}

impl fmt::Display for BusError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "systemd (D-Bus): {} {}: {}", self.what, self.of, self.source)
    }
}

impl std::error::Error for BusError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

fn error(what: &'static str, of: &str) -> impl Fn(zbus::Error) -> BusError {
    let of = of.to_owned();
    move |source| BusError { what, of: of.clone(), source }
}

/// A connection to the manager.
#[derive(Clone, Debug)]
pub(crate) struct SystemdManager(Connection);

impl SystemdManager {
    /// Connects to the system bus.
    pub(crate) async fn connect() -> Result<Self, BusError> {
        let fail = error("cannot connect to", "the system bus");
        let builder = zbus::connection::Builder::system().method_timeout(CALL);
        let connected = tokio::time::timeout(CALL, builder.build()).await;
        let late = |_| zbus::Error::Failure(format!("no answer within {} s", CALL.as_secs()));
        connected.map_err(late).flatten().map(Self).map_err(fail)
    }

    async fn manager<B>(&self, method: &'static str, of: &str, body: &B) -> Result<Message, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let call = self.0.call_method(Some(SYSTEMD), MANAGER, Some(MANAGER_INTERFACE), method, body);
        call.await.map_err(error(method, of))
    }

    async fn call_for_path<B>(
        &self,
        method: &'static str,
        of: &str,
        body: &B,
    ) -> Result<OwnedObjectPath, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let reply = self.manager(method, of, body).await?;
        reply.body().deserialize().map_err(error(method, of))
    }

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
        let fail = error(name, unit);
        let properties = Some("org.freedesktop.DBus.Properties");
        let reply = self
            .0
            .call_method(Some(SYSTEMD), path, properties, "Get", &(interface, name))
            .await
            .map_err(&fail)?;
        let value: OwnedVariant = reply.body().deserialize().map_err(&fail)?;
        T::try_from(value).map_err(|source| fail(source.into()))
    }

    /// Whether systemd is still starting the units of the boot.
    pub(crate) async fn is_booting(&self) -> Result<bool, BusError> {
        let properties = Some("org.freedesktop.DBus.Properties");
        let fail = error("SystemState", "the host");
        let question = (MANAGER_INTERFACE, "SystemState");
        let reply =
            self.0.call_method(Some(SYSTEMD), MANAGER, properties, "Get", &question).await.map_err(&fail)?;
        let state: OwnedVariant = reply.body().deserialize().map_err(&fail)?;
        Ok(matches!(&*state, Variant::Str(state) if ["initializing", "starting"].contains(&state.as_str())))
    }

    /// The unit that this process belongs to.
    pub(crate) async fn unit_of_process(&self, pid: u32) -> Result<OwnedObjectPath, BusError> {
        self.call_for_path("GetUnitByPID", &pid.to_string(), &pid).await
    }

    /// The type of the job queued for a unit (`start`, `stop`, `restart`...), if there is one.
    pub(crate) async fn queued_job(
        &self,
        unit: &OwnedObjectPath,
    ) -> Result<Option<SystemdJobType>, BusError> {
        let named = unit.as_str();
        let job: OwnedVariant = self.property(named, unit, UNIT_INTERFACE, "Job").await?;
        let (id, path) = <(u32, OwnedObjectPath)>::try_from(job).map_err(error("Job", named))?;
        if id == 0 {
            return Ok(None);
        }
        let kind: String = self.property(named, &path, JOB_INTERFACE, "JobType").await?;
        Ok(Some(kind.as_str().into()))
    }

    /// The services that are parts of a unit that only starts them (`PartOf=`, as Debian's `postgresql.service` has them); `None`: the
    /// unit does its own work.
    pub(crate) async fn member_services(&self, unit: &str) -> Result<Option<Vec<String>>, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let kind: String = self.property(unit, &path, SERVICE_INTERFACE, "Type").await?;
        if kind != "oneshot" {
            return Ok(None);
        }
        let parts: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "ConsistsOf").await?;
        // `PartOf=` alone does not make a unit part of the work: fail2ban has it towards the firewall, whose rules stand without it.
        let mut started: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "Wants").await?;
        started.extend(self.property::<Vec<String>>(unit, &path, UNIT_INTERFACE, "Requires").await?);
        let is_part = |part: &String| part.ends_with(".service") && started.contains(part);
        Ok(Some(parts.into_iter().filter(is_part).collect()))
    }

    /// The mounts that are there for a unit alone: it requires them (`RequiresMountsFor=`), and nothing else pulls them in.
    pub(crate) async fn exclusive_mounts(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let mut mounts = Vec::new();
        for property in ["Requires", "BindsTo"] {
            mounts.extend(self.property::<Vec<String>>(unit, &path, UNIT_INTERFACE, property).await?);
        }
        mounts.retain(|mount| mount.ends_with(".mount") && mount != "-.mount");
        let mut own = Vec::new();
        for mount in &mounts {
            let path = self.call_for_path("LoadUnit", mount, mount).await?;
            let mut by = Vec::new();
            for property in ["RequiredBy", "WantedBy", "BoundBy", "TriggeredBy"] {
                by.extend(self.property::<Vec<String>>(mount, &path, UNIT_INTERFACE, property).await?);
            }
            // One below another requires that one.
            if by.iter().all(|by| by == unit || mounts.contains(by)) {
                own.push(mount.clone());
            }
        }
        Ok(own)
    }

    /// Whether a service has a stop of its own (`ExecStop=`): it may end more than its processes.
    pub(crate) async fn has_stop_command(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let stop: OwnedVariant = self.property(unit, &path, SERVICE_INTERFACE, "ExecStop").await?;
        Ok(matches!(&*stop, Variant::Array(commands) if !commands.is_empty()))
    }

    /// `TimeoutStopSec=` of a service.
    pub(crate) async fn stop_timeout(&self, unit: &str) -> Result<Duration, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        self.property(unit, &path, SERVICE_INTERFACE, "TimeoutStopUSec").await.map(Duration::from_micros)
    }

    /// The program of a service, with its arguments; of several commands (of a oneshot) the first one.
    pub(crate) async fn start_command(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let start: OwnedVariant = self.property(unit, &path, SERVICE_INTERFACE, "ExecStart").await?;
        let Variant::Array(commands) = &*start else { return Ok(Vec::new()) };
        let Some(Variant::Structure(command)) = commands.iter().next() else { return Ok(Vec::new()) };
        let Some(Variant::Array(words)) = command.fields().get(1) else { return Ok(Vec::new()) };
        let word =
            |word: &Variant<'_>| if let Variant::Str(word) = word { word.to_string() } else { String::new() };
        Ok(words.iter().map(word).collect())
    }

    /// Whether a service has ended, and systemd waits to start it again (`Restart=`).
    pub(crate) async fn is_between_restarts(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let state: String = self.property(unit, &path, UNIT_INTERFACE, "SubState").await?;
        Ok(state.starts_with("auto-restart"))
    }

    /// Whether systemd has already queued a stop of this unit. In a shutdown it has queued one for every unit, in their order: waiting
    /// there for a unit that stops after the agent would never end. Nothing starts any more then.
    pub(crate) async fn has_queued_stop(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        Ok(self.queued_job(&path).await? == Some(SystemdJobType::Stop))
    }

    /// Where a mount unit mounts.
    pub(crate) async fn mount_point(&self, mount: &str) -> Result<String, BusError> {
        let path = self.call_for_path("LoadUnit", mount, &mount).await?;
        self.property(mount, &path, "org.freedesktop.systemd1.Mount", "Where").await
    }

    /// The device or the share that a mount unit mounts.
    pub(crate) async fn mount_source(&self, mount: &str) -> Result<String, BusError> {
        let path = self.call_for_path("LoadUnit", mount, &mount).await?;
        self.property(mount, &path, "org.freedesktop.systemd1.Mount", "What").await
    }

    /// Whether a unit of any kind is active.
    pub(crate) async fn is_active(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let state = self.active_state(unit, &path).await?;
        Ok(matches!(
            state,
            ActiveState::Active
                | ActiveState::Activating
                | ActiveState::Deactivating
                | ActiveState::Reloading
        ))
    }

    /// The active units that may start a unit during this boot: its sockets, timers and paths.
    pub(crate) async fn active_triggers(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let triggers: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "TriggeredBy").await?;
        let mut active = Vec::new();
        for trigger in triggers {
            let path = self.call_for_path("LoadUnit", &trigger, &trigger).await?;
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

    /// The state of a service, and where its processes are in the cgroup tree (empty: nowhere).
    pub(crate) async fn state(&self, unit: &str) -> Result<(ActiveState, String), BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let state = self.active_state(unit, &path).await?;
        let cgroup = self.property(unit, &path, SERVICE_INTERFACE, "ControlGroup").await?;
        Ok((state, cgroup))
    }

    /// Like [`Self::state`]. A unit that systemd is about to start, as in the middle of `systemctl restart`, counts as activating.
    pub(crate) async fn state_with_job(&self, unit: &str) -> Result<(ActiveState, String), BusError> {
        let (state, cgroup) = self.state(unit).await?;
        if !matches!(state, ActiveState::Inactive | ActiveState::Failed) {
            return Ok((state, cgroup));
        }
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        match self.queued_job(&path).await {
            Ok(Some(SystemdJobType::Start | SystemdJobType::Restart)) => {
                Ok((ActiveState::Activating, cgroup))
            }
            Err(error) if !error.is_named("UnknownObject") => Err(error),
            // The job may just have ended.
            Ok(_) | Err(_) => self.state(unit).await,
        }
    }

    /// Calls `ended` whenever systemd's signal is followed by a reading that this service has ended. Returns only with an error.
    pub(crate) async fn watch_for_exit(&self, unit: &str, ended: &(dyn Fn() + Sync)) -> Result<(), BusError> {
        let fail = error("watch", unit);
        // The signals of an alias come from the unit's own name.
        let alias = self.call_for_path("LoadUnit", unit, &unit).await?;
        let own: String = self.property(unit, &alias, UNIT_INTERFACE, "Id").await?;
        let path = self.call_for_path("LoadUnit", &own, &own).await?;
        let rule = MatchRule::builder().msg_type(zbus::message::Type::Signal).member("PropertiesChanged");
        let mut signals = self.signals(rule.path(path.as_str()).build().map_err(&fail)?, unit).await?;
        loop {
            next(&mut signals).await.map_err(&fail)?;
            // A connection with unread signals reads no answers either.
            let mut reading = pin!(self.state_with_job(unit));
            let (mut is_outdated, mut state) = (false, None);
            while state.is_none() || is_outdated {
                if state.take().is_some() {
                    reading.set(self.state_with_job(unit));
                    is_outdated = false;
                }
                tokio::select! {
                    biased;
                    signal = next(&mut signals) => is_outdated = signal.map(|_| true).map_err(&fail)?,
                    read = &mut reading => state = Some(read?.0),
                }
            }
            if matches!(state, Some(ActiveState::Inactive | ActiveState::Failed)) {
                ended();
            }
        }
    }

    async fn signals(&self, rule: MatchRule<'_>, unit: &str) -> Result<MessageStream, BusError> {
        let signals =
            MessageStream::for_match_rule(rule, &self.0, None).await.map_err(error("AddMatch", unit))?;
        // Once a connection is enough; systemd refuses further ones, which is as good.
        match self.manager("Subscribe", unit, &()).await {
            Err(error) if !error.is_named("AlreadySubscribed") => Err(error),
            Ok(_) | Err(_) => Ok(signals),
        }
    }

    /// How a oneshot unit's main process ended: its exit status, or `None` if it was killed.
    pub(crate) async fn exit_status(&self, unit: &str) -> Result<Option<i32>, BusError> {
        const CLD_EXITED: i32 = 1;
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let code: i32 = self.property(unit, &path, SERVICE_INTERFACE, "ExecMainCode").await?;
        let status: i32 = self.property(unit, &path, SERVICE_INTERFACE, "ExecMainStatus").await?;
        Ok((code == CLD_EXITED).then_some(status))
    }

    /// `enabled`, `disabled`, `static`, ...: whether the boot starts it. `None`: no such unit is installed.
    pub(crate) async fn unit_file_state(&self, unit: &str) -> Result<Option<UnitFileState>, BusError> {
        match self.manager("GetUnitFileState", unit, &unit).await {
            Ok(reply) => {
                let state: String = reply.body().deserialize().map_err(error("GetUnitFileState", unit))?;
                Ok(Some(state.as_str().into()))
            }
            Err(error) if error.is_no_such_unit_error() || error.is_named("FileNotFound") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a unit stands for a script in `/etc/init.d`, which `systemctl disable` knows how to disable.
    pub(crate) async fn is_sysv(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let source: String = self.property(unit, &path, UNIT_INTERFACE, "SourcePath").await?;
        Ok(source.starts_with("/etc/init.d/"))
    }

    /// The units that pull a unit in when they start or end themselves, or trigger it. A trigger counts that is enabled, or active while
    /// the unit is not: what runs has its socket.
    pub(crate) async fn activating_units(&self, unit: &str) -> Result<Vec<String>, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let mut by = Vec::new();
        for property in ["WantedBy", "RequiredBy", "UpheldBy", "BoundBy", "OnFailureOf", "OnSuccessOf"] {
            match self.property::<Vec<String>>(unit, &path, UNIT_INTERFACE, property).await {
                Ok(units) => by.extend(units),
                // A systemd older than `Upholds=` (249).
                Err(error) if error.is_named("UnknownProperty") => {}
                Err(error) => return Err(error),
            }
        }
        let state = self.active_state(unit, &path).await?;
        if matches!(state, ActiveState::Inactive | ActiveState::Failed) {
            by.extend(self.active_triggers(unit).await?);
        }
        let triggers: Vec<String> = self.property(unit, &path, UNIT_INTERFACE, "TriggeredBy").await?;
        for trigger in triggers {
            let enabled = self
                .unit_file_state(&trigger)
                .await?
                .is_some_and(|state| matches!(state, UnitFileState::Enabled | UnitFileState::EnabledRuntime));
            if enabled && !by.contains(&trigger) {
                by.push(trigger);
            }
        }
        by.sort_unstable();
        by.dedup();
        Ok(by)
    }

    /// Starts a unit and waits for the job; its result: `done`, `failed`, `timeout`, `dependency`...
    pub(crate) async fn start(&self, unit: &str) -> Result<SystemdJobResult, BusError> {
        self.run_job("StartUnit", unit, &(unit, "replace")).await
    }

    /// Stops a unit and waits for the job.
    pub(crate) async fn stop(&self, unit: &str) -> Result<SystemdJobResult, BusError> {
        self.run_job("StopUnit", unit, &(unit, "replace")).await
    }

    /// SIGKILL to every process of a unit.
    pub(crate) async fn kill(&self, unit: &str) -> Result<(), BusError> {
        self.manager("KillUnit", unit, &(unit, "all", 9_i32)).await.map(drop)
    }

    /// Forgets that a unit failed, and how often it was started. The name of a transient unit is then free again.
    pub(crate) async fn reset_failed(&self, unit: &str) -> Result<(), BusError> {
        match self.manager("ResetFailedUnit", unit, &unit).await {
            Err(error) if !error.is_no_such_unit_error() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Asks for a job and waits until systemd says how it ended. Without a limit of its own: the caller sets one.
    async fn run_job<B>(
        &self,
        method: &'static str,
        unit: &str,
        body: &B,
    ) -> Result<SystemdJobResult, BusError>
    where
        B: serde::Serialize + zbus::wire::DynamicType + Sync,
    {
        let fail = error(method, unit);
        let rule = MatchRule::builder()
            .msg_type(zbus::message::Type::Signal)
            .interface(MANAGER_INTERFACE)
            .member("JobRemoved")
            .build()
            .map_err(&fail)?;
        // Listening first: a short job ends before its reply is read.
        let mut signals = self.signals(rule, unit).await?;
        let job = self.call_for_path(method, unit, body).await?;
        loop {
            let Ok(signal) = tokio::time::timeout(JOB_LOOK, next(&mut signals)).await else {
                match self.property::<String>(unit, &job, JOB_INTERFACE, "State").await {
                    // The caller reads what has become of the unit.
                    Err(error) if error.is_named("UnknownObject") => {
                        return Ok(self.why(unit).await.unwrap_or(SystemdJobResult::Done));
                    }
                    Ok(_) | Err(_) => continue,
                }
            };
            let signal = signal.map_err(&fail)?;
            let body = signal.body();
            let (_, ended, _, result): (u32, OwnedObjectPath, String, String) =
                body.deserialize().map_err(&fail)?;
            if ended == job {
                let result = SystemdJobResult::from(result.as_str());
                return Ok(if result == SystemdJobResult::Failed {
                    self.why(unit).await.unwrap_or(result)
                } else {
                    result
                });
            }
        }
    }

    /// The reason for the failure of a service, such as `exit-code` or `timeout`.
    async fn why(&self, unit: &str) -> Option<SystemdJobResult> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await.ok()?;
        let why: String = self.property(unit, &path, SERVICE_INTERFACE, "Result").await.ok()?;
        (why != SUCCESS).then(|| why.as_str().into())
    }
}

async fn next(signals: &mut MessageStream) -> Result<Message, zbus::Error> {
    let signal = poll_fn(|context| Pin::new(&mut *signals).poll_next(context)).await;
    signal.ok_or_else(|| zbus::Error::Failure("the D-Bus daemon closed the connection".into())).flatten()
}
