//! Runs programs for the agent as *transient units*, which are systemd services that are created over D-Bus
//! and have no unit file. Unlike a child process, such a program is outside the agent's sandbox and can
//! outlive the agent.
//!
//! All of these units set `DefaultDependencies=no`, because the agent still needs them while the host is
//! shutting down.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use zbus::Fd;
use zbus::wire::Variant;

use super::{BusError, SERVICE_INTERFACE, SystemdJobResult, SystemdManager};

/// The settings of a transient oneshot service.
pub(crate) struct TransientUnit<'a> {
    /// The full name, such as `x.service`.
    pub(crate) name: &'a str,
    /// The description that `systemctl status` shows.
    pub(crate) description: &'a str,
    /// The program and its arguments.
    pub(crate) start_command: &'a [String],
    /// The command that systemd runs to stop the unit (`ExecStop=`).
    pub(crate) stop_command: Option<&'a [String]>,
    /// Environment variables, each in the form `NAME=value`.
    pub(crate) environment: &'a [String],
    /// The destination of stdout and stderr. With `None`, they go to the systemd journal.
    pub(crate) output: Option<BorrowedFd<'a>>,
    /// Whether processes that the program leaves behind keep running when the unit stops.
    pub(crate) keeps_leftover_processes: bool,
    /// The time after which systemd kills the start command.
    pub(crate) start_timeout: Duration,
    /// The time after a stop request at which systemd kills any remaining processes.
    pub(crate) stop_timeout: Duration,
    /// Whether to keep the unit's starts and exits out of the systemd journal. This is for programs that run
    /// often.
    pub(crate) is_quiet: bool,
}

/// The syslog level `notice`. As the value of `LogLevelMax=`, it suppresses systemd's messages about starts
/// and stops.
const LOG_NOTICE: i32 = 5;

// The bits of Linux capabilities in `CapabilityBoundingSet`.
const CAP_CHOWN: u64 = 1 << 0;
const CAP_DAC_OVERRIDE: u64 = 1 << 1;
const CAP_FOWNER: u64 = 1 << 3;
const CAP_IPC_LOCK: u64 = 1 << 14;
const CAP_SYS_RAWIO: u64 = 1 << 17;
const CAP_SYS_ADMIN: u64 = 1 << 21;
const CAP_SYS_NICE: u64 = 1 << 23;
const CAP_MKNOD: u64 = 1 << 27;

impl SystemdManager {
    /// Starts a oneshot service that stays active after its program has exited, and waits for the result. An
    /// existing unit with the same name is stopped first.
    pub(crate) async fn run_oneshot(&self, unit: &TransientUnit<'_>) -> Result<SystemdJobResult, BusError> {
        let to_micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let mut properties = vec![
            ("Description", Variant::from(unit.description)),
            ("Type", Variant::from("oneshot")),
            ("RemainAfterExit", Variant::from(true)),
            // A unit with default dependencies cannot start during a shutdown. The agent could then no longer
            // check that its workloads have stopped, and so could not leave the cluster cleanly.
            ("DefaultDependencies", Variant::from(false)),
            ("ExecStart", exec_property(unit.start_command)),
            ("Environment", Variant::from(unit.environment.to_vec())),
            ("TimeoutStartUSec", Variant::from(to_micros(unit.start_timeout))),
            ("TimeoutStopUSec", Variant::from(to_micros(unit.stop_timeout))),
        ];
        if let Some(stop) = unit.stop_command {
            properties.push(("ExecStop", exec_property(stop)));
        }
        if let Some(output) = unit.output {
            properties.push(("StandardOutputFileDescriptor", Variant::from(Fd::from(output))));
            properties.push(("StandardErrorFileDescriptor", Variant::from(Fd::from(output))));
        }
        if unit.keeps_leftover_processes {
            properties.push(("KillMode", Variant::from("process")));
        }
        if unit.is_quiet {
            properties.push(("LogLevelMax", Variant::from(LOG_NOTICE)));
            // The caller interprets the exit status, so systemd must not log any of them as a failure.
            let all_exit_statuses: Vec<i32> = (0..=255).collect();
            properties.push(("SuccessExitStatus", Variant::from((all_exit_statuses, Vec::<i32>::new()))));
        }
        self.start_transient(unit.name, properties).await
    }

    /// Starts a helper program with `stream` as its stdin and stdout. Unlike a child of the agent, the helper
    /// may open any disk. Its only capabilities are those for accessing files, and it inherits the agent's
    /// `ReadWritePaths=`.
    pub(crate) async fn run_companion_program(
        &self,
        name: &str,
        command: &[String],
        stream: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        const CAPABILITIES: u64 = CAP_CHOWN | CAP_DAC_OVERRIDE | CAP_FOWNER;
        let agent_unit = self.unit_of_process(std::process::id()).await?;
        let writable_paths: Vec<String> =
            self.property(name, &agent_unit, SERVICE_INTERFACE, "ReadWritePaths").await?;
        let properties = vec![
            ("Type", Variant::from("exec")),
            ("DefaultDependencies", Variant::from(false)),
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("ExecStart", exec_property(command)),
            ("Environment", Variant::from(vec!["LANG=C"])),
            ("StandardInputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardOutputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardError", Variant::from("journal")),
            ("TimeoutStopUSec", Variant::from(1_000_000_u64)),
            ("CPUWeight", Variant::from(10_000_u64)),
            ("MemoryMax", Variant::from(1_u64 << 30)),
            ("OOMPolicy", Variant::from("continue")),
            ("LimitNOFILESoft", Variant::from(4096_u64)),
            ("UMask", Variant::from(0o077_u32)),
            ("CapabilityBoundingSet", Variant::from(CAPABILITIES)),
            ("NoNewPrivileges", Variant::from(true)),
            ("ProtectSystem", Variant::from("full")),
            ("ReadWritePaths", Variant::from(writable_paths)),
            ("ProtectControlGroups", Variant::from(true)),
            ("ProtectKernelModules", Variant::from(true)),
            ("LockPersonality", Variant::from(true)),
            // This is a mask of the allowed kinds of namespace, so 0 forbids them all.
            ("RestrictNamespaces", Variant::from(0_u64)),
            ("RestrictSUIDSGID", Variant::from(true)),
            ("SystemCallArchitectures", Variant::from(vec!["native"])),
            ("SystemCallFilter", Variant::from((true, vec!["@system-service"]))),
            ("SystemCallErrorNumber", Variant::from(nix::errno::Errno::EPERM as i32)),
        ];
        self.start_transient(name, properties).await
    }

    /// Starts the program that checks this host's hardware, with `stream` as its stdin and stdout. The
    /// program sees the host's real mounts and the agent's credentials.
    pub(crate) async fn run_health_reader(
        &self,
        name: &str,
        command: &[String],
        stream: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        // smartctl and dmsetup need these capabilities.
        const CAPABILITIES: u64 = CAP_DAC_OVERRIDE | CAP_SYS_RAWIO | CAP_SYS_ADMIN | CAP_MKNOD;
        let credentials =
            std::env::var("CREDENTIALS_DIRECTORY").map(|dir| format!("CREDENTIALS_DIRECTORY={dir}"));
        let environment: Vec<String> = credentials.into_iter().chain(["LANG=C".to_owned()]).collect();
        let properties = vec![
            ("Description", Variant::from("Palisade: host health checks")),
            ("Type", Variant::from("exec")),
            ("DefaultDependencies", Variant::from(false)),
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("LogLevelMax", Variant::from(LOG_NOTICE)),
            ("ExecStart", exec_property(command)),
            ("Environment", Variant::from(environment)),
            ("StandardInputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardOutputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardError", Variant::from("journal")),
            ("TimeoutStopUSec", Variant::from(1_000_000_u64)),
            ("MemoryMax", Variant::from(256_u64 << 20)),
            ("UMask", Variant::from(0o077_u32)),
            ("CapabilityBoundingSet", Variant::from(CAPABILITIES)),
            ("NoNewPrivileges", Variant::from(true)),
        ];
        self.start_transient(name, properties).await
    }

    /// Starts the process that feeds the hardware watchdog, with the open `device` as its stdin. The process
    /// may lock its memory and use a real-time priority, so that it keeps running on an overloaded host.
    pub(crate) async fn run_watchdog_feeder(
        &self,
        name: &str,
        command: &[String],
        device: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        const CAPABILITIES: u64 = CAP_IPC_LOCK | CAP_SYS_NICE;
        let properties = vec![
            (
                "Description",
                Variant::from("Palisade: feeds the hardware watchdog until the agent's deadline"),
            ),
            ("Type", Variant::from("exec")),
            ("DefaultDependencies", Variant::from(false)),
            ("IgnoreOnIsolate", Variant::from(true)),
            // The unit must be unloaded even after a failure, because systemd keeps the device open until
            // then.
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("ExecStart", exec_property(command)),
            ("StandardInputFileDescriptor", Variant::from(Fd::from(device))),
            // By default, stdout would be the device too, and every write to it would feed the watchdog.
            ("StandardOutput", Variant::from("null")),
            ("StandardError", Variant::from("journal")),
            // The agent stops the feeder with SIGKILL.
            ("SuccessExitStatus", Variant::from((Vec::<i32>::new(), vec![nix::libc::SIGKILL]))),
            ("OOMScoreAdjust", Variant::from(-1000_i32)),
            ("CapabilityBoundingSet", Variant::from(CAPABILITIES)),
            ("NoNewPrivileges", Variant::from(true)),
        ];
        self.start_transient(name, properties).await
    }

    /// Creates and starts a transient unit, replacing any earlier one with the same name.
    pub(super) async fn start_transient(
        &self,
        name: &str,
        properties: Vec<(&str, Variant<'_>)>,
    ) -> Result<SystemdJobResult, BusError> {
        let auxiliary_units: &[(&str, Vec<(&str, Variant<'_>)>)] = &[];
        let body = (name, "replace", properties, auxiliary_units);
        match self.run_job("StartTransientUnit", name, &body).await {
            // An earlier unit can remain loaded after its program has exited, failed or been interrupted.
            Err(error) if error.is_unit_exists_error() => {
                match self.stop(name).await {
                    // The earlier unit has disappeared in the meantime.
                    Err(error) if error.is_no_such_unit_error() => {}
                    stopped => drop(stopped?),
                }
                self.reset_failed(name).await?;
                self.run_job("StartTransientUnit", name, &body).await
            }
            other => other,
        }
    }
}

/// Encodes a command for `ExecStart=` or `ExecStop=`: the program, its arguments, and whether a failure is
/// ignored.
fn exec_property(command: &[String]) -> Variant<'static> {
    let program = command.first().cloned().unwrap_or_default();
    Variant::from(vec![(program, command.to_vec(), false)])
}
