//! The workloads of this host. An order of the engine ([`WorkloadAction`](palisade_core::action::WorkloadAction)) takes this way, and its result comes back on
//! the same way:
//!
//! - The `executor` takes the order. If several things are to be done with one workload, it decides what goes first. From the result it
//!   makes the report for the engine (`report`).
//! - `parts` starts and stops the parts of a workload in their order.
//! - `driver` does what is the same for every kind of part. A kind has one file, such as `unit.rs`, which implements `PartBackend`.
//! - For guests, the program `palisade keep-guests` does all work with files (`libvirt/keeper.rs`).
//!
//! Every result is a state that was read after the work (`ObservedState`). Nothing here decides which workload runs on which host.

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

/// A look that takes longer says nothing, unless a part has a time of its own for it. Shorter than the L1 interval.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Within this every kill has ended or failed: `grace` plus this must stay below the watchdog's time-out (SAFE-10).
pub(crate) const KILL_BUDGET: Duration = Duration::from_secs(5);

/// The settings of a workload that its drivers need. If they change, the workload gets new drivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkloadSpec {
    /// Its permanent id.
    pub(crate) id: WorkloadId,
    /// Its name, for operators.
    pub(crate) name: String,
    /// Its parts, in the order of their start.
    pub(crate) parts: Vec<PartSpec>,
}

/// What the executor needs to know about one part of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartSpec {
    /// Its kind, with the settings of that kind.
    pub(crate) kind: PartKind,
    /// A start that takes longer has failed. Without a value, the part's unit or resource agent has its own time-out.
    pub(crate) start_timeout: Option<Duration>,
    /// After this time a stop becomes a kill. Without a value, the part's unit or resource agent has its own time-out.
    pub(crate) stop_timeout: Option<Duration>,
}

impl From<&Workload> for WorkloadSpec {
    fn from(workload: &Workload) -> Self {
        let length = |length: palisade_proto::Duration| Duration::from_millis(length.0);
        let part = |part: &Part| PartSpec {
            kind: part.kind.clone(),
            start_timeout: part.start_timeout.map(length),
            stop_timeout: part.stop_timeout.map(length),
        };
        let parts = workload.parts.iter().map(part).collect();
        Self { id: workload.id, name: workload.name.clone(), parts }
    }
}

#[cfg(test)]
impl WorkloadSpec {
    /// Of one part, with the same limit for its start and its stop.
    fn with_single_part(id: WorkloadId, name: &str, kind: PartKind, limit: Duration) -> Self {
        let (start_timeout, stop_timeout) = (Some(limit), Some(limit));
        Self { id, name: name.to_owned(), parts: vec![PartSpec { kind, start_timeout, stop_timeout }] }
    }
}

/// The state of a workload or part, as it was read on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ObservedState {
    /// It runs here.
    Running,
    /// It does not run here.
    Stopped,
    /// It exists on this host and is paused, so it could go on at any time.
    Paused,
    /// It has ended, and has left something behind that keeps other hosts from its data.
    StoppedWithLeftovers {
        /// For example, a file system that is still mounted.
        description: String,
    },
    /// Some of its parts run and others do not, or it runs and does not work. The part that does not work has to be stopped and started
    /// again.
    PartlyRunning {
        /// The first part that does not run, or why it does not work.
        description: String,
    },
    /// The state cannot be read. It may run here.
    Unknown {
        /// The reason.
        reason: String,
    },
    /// The state cannot be read, because the status program is not on this host.
    StatusProgramMissing {
        /// The program.
        program: String,
    },
}

/// A start, stop, kill or migration has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TaskError {
    /// The reason, in the words of the program or of the service manager.
    pub(crate) reason: String,
    /// The state that was read afterwards.
    pub(crate) state_after: ObservedState,
}

impl fmt::Display for TaskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        let is_repeated =
            matches!(&self.state_after, ObservedState::Unknown { reason: why } if *why == self.reason);
        if is_repeated { Ok(()) } else { write!(f, " (now {})", self.state_after) }
    }
}

impl std::error::Error for TaskError {}

impl fmt::Display for ObservedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Running => f.write_str("running"),
            Self::Stopped => f.write_str("stopped"),
            Self::Paused => f.write_str("paused"),
            Self::StoppedWithLeftovers { description: what } => write!(f, "stopped, but {what}"),
            Self::PartlyRunning { description: what } => write!(f, "running only partly: {what}"),
            Self::Unknown { reason: why } => write!(f, "unknown: {why}"),
            Self::StatusProgramMissing { program: what } => {
                write!(f, "unknown, because the status program {what} cannot be run")
            }
        }
    }
}

/// How this host runs its workloads.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// A directory that is emptied at each boot (`/run/palisade`). It keeps the output of start programs while the workloads run.
    pub(crate) run_dir: PathBuf,
    /// The libvirt to connect to, such as `qemu:///system`.
    pub(crate) libvirt_uri: String,
    /// While this host has a quorum, it announces the addresses of its workloads.
    pub(crate) quorum_deadline: SendDeadline,
    /// The alarms about addresses, and the other hosts' use of them.
    pub(crate) addresses: address::SharedAddressState,
    /// Whether the drivers belong to the agent or to a command.
    pub(crate) owner: DriverOwner,
}

/// The kind of process that uses the drivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriverOwner {
    /// The agent of this host.
    Agent,
    /// A command that may run at the same time as the agent. Its readings must neither change anything nor disturb those of the agent.
    CliCommand,
}

impl WorkloadOptions {
    /// The options of an installed agent, on a host without a quorum.
    pub fn new(run_dir: PathBuf) -> Self {
        let quorum = SendDeadline::new(0, || 0);
        let addresses = address::SharedAddressState::default();
        let libvirt_uri = palisade_libvirt::SYSTEM_URI.to_owned();
        Self { run_dir, libvirt_uri, quorum_deadline: quorum, addresses, owner: DriverOwner::Agent }
    }

    /// The options of a command that takes the same readings as the agent.
    pub fn for_command(run_dir: PathBuf) -> Self {
        Self { owner: DriverOwner::CliCommand, ..Self::new(run_dir) }
    }
}

#[cfg(test)]
mod on_systemd;
#[cfg(test)]
mod tests;
