//! Starts, stops and monitors the workloads of this host.
//!
//! A *workload* is a service that the cluster keeps running on one host at a time. It consists of one or more
//! *parts*, such as a mount, a systemd unit and a virtual IP. The *engine* (`palisade_core`) decides which
//! workload runs on which host, and this module carries out its orders. An order
//! ([`WorkloadAction`](palisade_core::action::WorkloadAction)) passes through these layers:
//!
//! - `executor` receives the order, decides which task goes first if a workload has several, and turns the
//!   result into a report for the engine (`report`).
//! - `parts` starts the parts of a workload in order, and stops them in reverse.
//! - `driver` holds the logic that is common to all kinds of parts. Each kind implements `PartBackend` in a
//!   module of its own, such as `unit`.
//! - For virtual machines, a separate process, `palisade keep-guests`, does all file I/O on shared storage
//!   (`libvirt/keeper.rs`).
//!
//! No operation is assumed to have succeeded. Its result is the state that is read afterwards
//! (`ObservedState`).

pub mod address;
mod autostart;
mod can_start;
mod cgroup;
mod command;
pub mod container;
mod driver;
mod executor;
mod guest_readings;
mod helper_program;
mod libvirt;
pub mod ocf;
mod packages;
mod parts;
pub(crate) mod process;
pub(crate) mod replication;
mod report;
mod system_files;
mod task;
mod unit;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use palisade_config::{Part, PartKind, Workload};
use palisade_devices::SendDeadline;
use palisade_proto::WorkloadId;

pub use autostart::{Autostart, WorkloadReadiness, read_readiness};
pub use can_start::CanStart;
pub(crate) use can_start::StartDoubts;
pub(crate) use executor::{ExecutorMessage, QUEUED_REPORTS_MAX, QUEUED_WORK_MAX, run};
pub(crate) use report::{ExecutorReport, not_begun_report};

/// The default timeout for reading the state of a part, after which the state counts as unknown. It is
/// shorter than the interval at which the executor polls.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which every kill succeeds or fails. SAFE-10: a host that has lost its quorum begins to
/// kill its workloads within the configured `grace` period. Both times together must stay below the
/// watchdog's timeout, so that the kill ends before the watchdog resets the host.
pub(crate) const KILL_BUDGET: Duration = Duration::from_secs(5);

/// The settings of a workload that its drivers need. If they change, the workload gets new drivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkloadSpec {
    /// The permanent id of the workload.
    pub(crate) id: WorkloadId,
    /// The name that operators see.
    pub(crate) name: String,
    /// The parts, in start order.
    pub(crate) parts: Vec<PartSpec>,
}

/// What the executor needs to know about one part of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartSpec {
    /// The kind of the part, with the settings of that kind.
    pub(crate) kind: PartKind,
    /// The time after which a start fails. With `None`, the timeout of the part's unit or resource agent
    /// applies.
    pub(crate) start_timeout: Option<Duration>,
    /// The time after which a stop turns into a kill. With `None`, the timeout of the part's unit or
    /// resource agent applies.
    pub(crate) stop_timeout: Option<Duration>,
}

impl From<&Workload> for WorkloadSpec {
    fn from(workload: &Workload) -> Self {
        let to_duration = |timeout: palisade_proto::Duration| Duration::from_millis(timeout.0);
        let to_spec = |part: &Part| PartSpec {
            kind: part.kind.clone(),
            start_timeout: part.start_timeout.map(to_duration),
            stop_timeout: part.stop_timeout.map(to_duration),
        };
        let parts = workload.parts.iter().map(to_spec).collect();
        Self { id: workload.id, name: workload.name.clone(), parts }
    }
}

#[cfg(test)]
impl WorkloadSpec {
    /// Creates a workload with one part, which has the same timeout for its start and its stop.
    fn with_single_part(id: WorkloadId, name: &str, kind: PartKind, timeout: Duration) -> Self {
        let part = PartSpec { kind, start_timeout: Some(timeout), stop_timeout: Some(timeout) };
        Self { id, name: name.to_owned(), parts: vec![part] }
    }
}

/// The state of a workload or part, as it was read on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ObservedState {
    /// The workload runs on this host.
    Running,
    /// The workload does not run on this host.
    Stopped,
    /// The workload is paused on this host. It could resume at any time, so it does not count as stopped.
    Paused,
    /// The workload has stopped, but has left something behind that keeps other hosts from using its data.
    StoppedWithLeftovers {
        /// What is left, such as a file system that is still mounted.
        description: String,
    },
    /// Only some parts run, or a part runs but does not work. The faulty part has to be restarted.
    PartlyRunning {
        /// The first part that does not run, or the reason why it does not work.
        description: String,
    },
    /// The state cannot be read, so the workload may be running on this host.
    Unknown {
        /// Why the state cannot be read.
        reason: String,
    },
    /// The state cannot be read, because the status program is not on this host.
    StatusProgramMissing {
        /// The path of the missing program.
        program: String,
    },
}

/// A start, stop, kill or migration has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TaskError {
    /// The error message of the program or of the service manager.
    pub(crate) reason: String,
    /// The state that was read afterwards.
    pub(crate) state_after: ObservedState,
}

impl fmt::Display for TaskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        let state = &self.state_after;
        // The reason often contains the state already, or the error that made the state unreadable.
        let is_state_in_reason = match state {
            ObservedState::Unknown { reason: detail }
            | ObservedState::StoppedWithLeftovers { description: detail }
            | ObservedState::PartlyRunning { description: detail } => self.reason.contains(detail.as_str()),
            ObservedState::StatusProgramMissing { program } => {
                self.reason.contains(&format!("{program} cannot be run"))
            }
            ObservedState::Running | ObservedState::Stopped | ObservedState::Paused => {
                self.reason.ends_with(&format!("it is {state}"))
            }
        };
        if !is_state_in_reason {
            write!(f, ". It is now {state}")?;
        }
        Ok(())
    }
}

impl std::error::Error for TaskError {}

impl ObservedState {
    /// Describes this state as the unexpected result of an `action`, such as "stop".
    fn describe_after(&self, action: &str) -> String {
        match self {
            Self::Unknown { reason } => format!("the {action} could not be verified: {reason}"),
            Self::StatusProgramMissing { program } => {
                format!("the {action} could not be verified: the status program {program} cannot be run")
            }
            Self::Running
            | Self::Stopped
            | Self::Paused
            | Self::StoppedWithLeftovers { .. }
            | Self::PartlyRunning { .. } => format!("after the {action}, it is {self}"),
        }
    }
}

impl fmt::Display for ObservedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Running => f.write_str("running"),
            Self::Stopped => f.write_str("stopped"),
            Self::Paused => f.write_str("paused"),
            Self::StoppedWithLeftovers { description } => write!(f, "stopped, but {description}"),
            Self::PartlyRunning { description } => write!(f, "only partly running: {description}"),
            Self::Unknown { reason } => write!(f, "in an unknown state: {reason}"),
            Self::StatusProgramMissing { program } => {
                write!(f, "in an unknown state, because the status program {program} cannot be run")
            }
        }
    }
}

/// The host-wide settings and shared state that the drivers need.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// A directory that is emptied at each boot (`/run/palisade`). It holds marker files and the output of
    /// running workloads.
    pub(crate) run_dir: PathBuf,
    /// The URI of the libvirt daemon, such as `qemu:///system`.
    pub(crate) libvirt_uri: String,
    /// The time until which this host has a quorum. Virtual IPs are added and announced only before this
    /// deadline.
    pub(crate) quorum_deadline: SendDeadline,
    /// The alarms about virtual IPs, and what is known about their use by other hosts.
    pub(crate) addresses: address::SharedAddressState,
    /// Whether the drivers belong to the agent or to a CLI command.
    pub(crate) owner: DriverOwner,
}

/// The kind of process that uses the drivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriverOwner {
    /// The agent of this host.
    Agent,
    /// A CLI command, which may run at the same time as the agent. The command's checks must not change
    /// anything or interfere with the agent.
    CliCommand,
}

impl WorkloadOptions {
    /// Returns the options for the agent. The host starts without a quorum.
    pub fn new(run_dir: PathBuf) -> Self {
        let quorum_deadline = SendDeadline::new(0, || 0);
        let addresses = address::SharedAddressState::default();
        let libvirt_uri = palisade_libvirt::SYSTEM_URI.to_owned();
        Self { run_dir, libvirt_uri, quorum_deadline, addresses, owner: DriverOwner::Agent }
    }

    /// Returns the options for a CLI command that performs the same checks as the agent.
    pub fn for_command(run_dir: PathBuf) -> Self {
        Self { owner: DriverOwner::CliCommand, ..Self::new(run_dir) }
    }
}

#[cfg(test)]
mod on_systemd;
#[cfg(test)]
mod tests;
