//! Units that the agent makes for its own programs, and that exist only until they end.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use zbus::Fd;
use zbus::wire::Variant;

use super::{BusError, SERVICE_INTERFACE, SystemdJobResult, SystemdManager};

/// A unit that exists until it ends.
pub(crate) struct TransientUnit<'a> {
    /// With its suffix: `x.service`.
    pub(crate) name: &'a str,
    /// For people.
    pub(crate) description: &'a str,
    /// Program and arguments.
    pub(crate) start_command: &'a [String],
    /// The command that `StopUnit` runs first.
    pub(crate) stop_command: Option<&'a [String]>,
    /// `NAME=value`.
    pub(crate) environment: &'a [String],
    /// Where its output goes; `None`: to the system's journal.
    pub(crate) output: Option<BorrowedFd<'a>>,
    /// Processes that its program leaves behind keep running when the unit ends.
    pub(crate) keeps_leftover_processes: bool,
    /// systemd kills a start that takes longer.
    pub(crate) start_timeout: Duration,
    /// systemd kills what a stop leaves after this.
    pub(crate) stop_timeout: Duration,
    /// It runs so often that the journal is to hold no word of its starts and ends.
    pub(crate) is_quiet: bool,
}

/// syslog's level for what is normal and yet worth a line.
const NOTICE: i32 = 5;

impl SystemdManager {
    /// Makes and starts a oneshot service that stays active after its program has ended, and waits for the job. One of this
    /// name that is still there is stopped first.
    pub(crate) async fn run_oneshot(&self, unit: &TransientUnit<'_>) -> Result<SystemdJobResult, BusError> {
        let usec = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let mut properties = vec![
            ("Description", Variant::from(unit.description)),
            ("Type", Variant::from("oneshot")),
            ("RemainAfterExit", Variant::from(true)),
            // While the host shuts down systemd starts nothing that conflicts with that, as every unit does by default, or needs what is
            // being stopped: a status program could not be asked any more, and the agent would never say that it leaves.
            ("DefaultDependencies", Variant::from(false)),
            ("ExecStart", exec(unit.start_command)),
            ("Environment", Variant::from(unit.environment.to_vec())),
            ("TimeoutStartUSec", Variant::from(usec(unit.start_timeout))),
            ("TimeoutStopUSec", Variant::from(usec(unit.stop_timeout))),
        ];
        if let Some(stop) = unit.stop_command {
            properties.push(("ExecStop", exec(stop)));
        }
        if let Some(output) = unit.output {
            properties.push(("StandardOutputFileDescriptor", Variant::from(Fd::from(output))));
            properties.push(("StandardErrorFileDescriptor", Variant::from(Fd::from(output))));
        }
        if unit.keeps_leftover_processes {
            properties.push(("KillMode", Variant::from("process")));
        }
        if unit.is_quiet {
            properties.push(("LogLevelMax", Variant::from(NOTICE)));
            // Each exit status is an answer, which systemd must not log as an error.
            let any: Vec<i32> = (0..=255).collect();
            properties.push(("SuccessExitStatus", Variant::from((any, Vec::<i32>::new()))));
        }
        self.start_transient(unit.name, properties).await
    }

    /// Starts a program that has `stream` as its standard input and output. Unlike a child of the agent, it may open any disk. Of root's powers
    /// it has only those over files. It may write to the paths that a drop-in has opened for the agent.
    pub(crate) async fn run_companion_program(
        &self,
        name: &str,
        start: &[String],
        stream: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        // CAP_CHOWN, CAP_DAC_OVERRIDE and CAP_FOWNER.
        const OVER_FILES: u64 = 0b1011;
        let own = self.unit_of_process(std::process::id()).await?;
        let opened: Vec<String> = self.property(name, &own, SERVICE_INTERFACE, "ReadWritePaths").await?;
        let properties = vec![
            ("Type", Variant::from("exec")),
            // The agent needs it while the host shuts down.
            ("DefaultDependencies", Variant::from(false)),
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("ExecStart", exec(start)),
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
            ("CapabilityBoundingSet", Variant::from(OVER_FILES)),
            ("NoNewPrivileges", Variant::from(true)),
            ("ProtectSystem", Variant::from("full")),
            ("ReadWritePaths", Variant::from(opened)),
            ("ProtectControlGroups", Variant::from(true)),
            ("ProtectKernelModules", Variant::from(true)),
            ("LockPersonality", Variant::from(true)),
            // The kinds of namespaces that it may make.
            ("RestrictNamespaces", Variant::from(0_u64)),
            ("RestrictSUIDSGID", Variant::from(true)),
            ("SystemCallArchitectures", Variant::from(vec!["native"])),
            ("SystemCallFilter", Variant::from((true, vec!["@system-service"]))),
            ("SystemCallErrorNumber", Variant::from(nix::errno::Errno::EPERM as i32)),
        ];
        self.start_transient(name, properties).await
    }

    /// Starts a program that reads this host's hardware, and has `stream` as its standard input and output. It sees the host's own mounts,
    /// and the agent's credentials.
    pub(crate) async fn run_health_reader(
        &self,
        name: &str,
        start: &[String],
        stream: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        // CAP_DAC_OVERRIDE, CAP_SYS_RAWIO, CAP_SYS_ADMIN and CAP_MKNOD, as smartctl and dmsetup need them.
        const OVER_DRIVES: u64 = 1 << 1 | 1 << 17 | 1 << 21 | 1 << 27;
        let credentials =
            std::env::var("CREDENTIALS_DIRECTORY").map(|folder| format!("CREDENTIALS_DIRECTORY={folder}"));
        let environment: Vec<String> = credentials.into_iter().chain(["LANG=C".to_owned()]).collect();
        let properties = vec![
            ("Description", Variant::from("Palisade: reads the health of this host")),
            ("Type", Variant::from("exec")),
            ("DefaultDependencies", Variant::from(false)),
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("LogLevelMax", Variant::from(NOTICE)),
            ("ExecStart", exec(start)),
            ("Environment", Variant::from(environment)),
            ("StandardInputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardOutputFileDescriptor", Variant::from(Fd::from(stream))),
            ("StandardError", Variant::from("journal")),
            ("TimeoutStopUSec", Variant::from(1_000_000_u64)),
            ("MemoryMax", Variant::from(256_u64 << 20)),
            ("UMask", Variant::from(0o077_u32)),
            ("CapabilityBoundingSet", Variant::from(OVER_DRIVES)),
            ("NoNewPrivileges", Variant::from(true)),
        ];
        self.start_transient(name, properties).await
    }

    /// Starts a program that has only an open `device`, and the rights to run when nothing else can.
    pub(crate) async fn run_watchdog_feeder(
        &self,
        name: &str,
        start: &[String],
        device: BorrowedFd<'_>,
    ) -> Result<SystemdJobResult, BusError> {
        // CAP_IPC_LOCK and CAP_SYS_NICE.
        const REAL_TIME: u64 = 1 << 14 | 1 << 23;
        let properties = vec![
            (
                "Description",
                Variant::from("Palisade: feeds the hardware watchdog until the agent's deadline"),
            ),
            ("Type", Variant::from("exec")),
            ("DefaultDependencies", Variant::from(false)),
            ("IgnoreOnIsolate", Variant::from(true)),
            // systemd keeps the descriptor for as long as it knows the unit.
            ("CollectMode", Variant::from("inactive-or-failed")),
            ("ExecStart", exec(start)),
            ("StandardInputFileDescriptor", Variant::from(Fd::from(device))),
            // Never the device, which each write would feed.
            ("StandardOutput", Variant::from("null")),
            ("StandardError", Variant::from("journal")),
            // The agent ends it by SIGKILL.
            ("SuccessExitStatus", Variant::from((Vec::<i32>::new(), vec![nix::libc::SIGKILL]))),
            ("OOMScoreAdjust", Variant::from(-1000_i32)),
            ("CapabilityBoundingSet", Variant::from(REAL_TIME)),
            ("NoNewPrivileges", Variant::from(true)),
        ];
        self.start_transient(name, properties).await
    }

    pub(super) async fn start_transient(
        &self,
        name: &str,
        properties: Vec<(&str, Variant<'_>)>,
    ) -> Result<SystemdJobResult, BusError> {
        let no_others: &[(&str, Vec<(&str, Variant<'_>)>)] = &[];
        let body = (name, "replace", properties, no_others);
        match self.run_job("StartTransientUnit", name, &body).await {
            // An earlier one of this name stays after its program has ended, failed or been cut short.
            Err(error) if error.is_unit_exists_error() => {
                match self.stop(name).await {
                    // It has just ended by itself.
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

/// `ExecStart=` as D-Bus wants it: program, arguments, and whether a failure is ignored.
fn exec(command: &[String]) -> Variant<'static> {
    let program = command.first().cloned().unwrap_or_default();
    Variant::from(vec![(program, command.to_vec(), false)])
}
