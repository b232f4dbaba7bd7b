//! Provides one interface for reservation commands on SCSI logical units and NVMe namespaces.
//!
//! An [`IoPath`] is one path from this host to a disk. The path encodes each command for its protocol,
//! retries the command while the disk is busy, and parses the reply. All functions here block.

use std::time::Duration;

use palisade_ladder::{DeviceError, DeviceResponse};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::codec::{self, ScsiQuery, ScsiReply, ScsiRequest};
use super::nvme::{self, NvmeQuery, NvmeReply, NvmeRequest};
use super::reservation::{
    CommandVerdict, HostIdentifier, Registrant, Registrations, ReservationCapabilities, ReservationCommand,
};
use crate::Warrant;
use crate::text::sanitize;

/// The maximum number of attempts for one command. A disk may first report several pending events, such as a
/// reset or a preempted registration, and each of them uses up one attempt.
const MAX_ATTEMPTS: u32 = 8;

/// The shortest timeout that is passed to the kernel. The value equals the kernel's default for ordinary I/O.
/// When a command times out, the kernel resets the disk or the connection, which also disturbs the workloads'
/// I/O. A long timeout is harmless, because the fence driver stops waiting at its own deadline anyway.
const MIN_KERNEL_TIMEOUT: Duration = Duration::from_secs(30);

const ATTEMPTS_EXHAUSTED: &str =
    "the disk did not carry out the command: on each attempt, the disk was busy or reported another event";

/// Converts the timeout of a command to the value for the kernel, in milliseconds.
pub(super) fn kernel_timeout_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.max(MIN_KERNEL_TIMEOUT).as_millis()).unwrap_or(u32::MAX)
}

/// A transport for SCSI commands to one logical unit.
pub trait ScsiPath: Send {
    /// Returns the name of the path for error messages, such as `/dev/sda`.
    fn name(&self) -> &str;

    /// Sends one command, and blocks until it has completed or failed.
    ///
    /// # Errors
    /// Returns [`DeviceError::Unreachable`] if the disk does not answer. The command may still have been
    /// executed.
    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError>;
}

/// A transport for NVMe commands to one namespace.
pub trait NvmePath: Send {
    /// Returns the name of the path for error messages, such as `/dev/nvme0n1`.
    fn name(&self) -> &str;

    /// Sends one command, and blocks until it has completed or failed.
    ///
    /// # Errors
    /// Returns [`DeviceError::Unreachable`] if the disk does not answer. The command may still have been
    /// executed.
    fn execute(&mut self, request: &NvmeRequest) -> Result<NvmeReply, DeviceError>;
}

/// Finds the paths from this host to shared disks.
pub trait StorageFabric: Send + Sync + 'static {
    /// Returns all current paths to the disk with the World Wide Identifier `lun`. The list may be empty.
    ///
    /// # Errors
    /// Fails if the paths cannot be listed or opened.
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError>;
}

/// One path from this host to a disk.
pub enum IoPath {
    /// A path to a SCSI logical unit.
    Scsi(Box<dyn ScsiPath>),
    /// A path to an NVMe namespace. With native multipath, the kernel combines all physical paths into one.
    Nvme(Box<dyn NvmePath>),
}

/// The context of the fence command that the disk commands belong to.
#[derive(Clone, Copy)]
pub(super) struct CommandContext<'a> {
    /// The deadline of the fence command, and the permission to send changes.
    pub(super) warrant: &'a Warrant,
    /// The channel for the result, which is closed if the caller has cancelled the fence command.
    pub(super) reply: &'a oneshot::Sender<Result<DeviceResponse, DeviceError>>,
}

/// Whether a disk has executed a [`ReservationCommand`], or has reported a reservation conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReservationOutcome {
    Done,
    Conflict,
}

impl CommandContext<'_> {
    fn remaining_time(&self) -> Result<Duration, DeviceError> {
        let remaining = self.warrant.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() { Err(DeviceError::NoAnswer { waited_ms: 0 }) } else { Ok(remaining) }
    }

    /// Runs a command that changes the disk's state. `attempt` sends the command once with the given timeout.
    /// The names `path` and `command` appear in error messages.
    fn modify_with_retries(
        &self,
        path: &str,
        command: &str,
        mut attempt: impl FnMut(Duration) -> Result<CommandVerdict, DeviceError>,
    ) -> Result<ReservationOutcome, DeviceError> {
        for _ in 0..MAX_ATTEMPTS {
            // SAFE-2: check before every attempt, because this host may have lost its quorum, or the caller
            // may have cancelled the command.
            if !self.warrant.permit_send() || self.reply.is_closed() {
                return Err(DeviceError::Cancelled);
            }
            match attempt(self.remaining_time()?)? {
                CommandVerdict::Done => return Ok(ReservationOutcome::Done),
                CommandVerdict::Conflict => return Ok(ReservationOutcome::Conflict),
                CommandVerdict::Retry => {}
                CommandVerdict::Refused(reason) => return Err(refused_error(path, command, &reason)),
                CommandVerdict::PathLost(reason) => return Err(path_lost_error(path, command, &reason)),
            }
        }
        Err(refused_error(path, command, ATTEMPTS_EXHAUSTED))
    }

    /// Runs a read-only command, and returns its data. `attempt` sends the command once with the given
    /// timeout.
    fn query_with_retries(
        &self,
        path: &str,
        command: &str,
        mut attempt: impl FnMut(Duration) -> Result<(CommandVerdict, Vec<u8>), DeviceError>,
    ) -> Result<Vec<u8>, DeviceError> {
        for _ in 0..MAX_ATTEMPTS {
            let (verdict, data) = attempt(self.remaining_time()?)?;
            match verdict {
                CommandVerdict::Done => return Ok(data),
                CommandVerdict::Retry => {}
                CommandVerdict::Conflict => return Err(refused_error(path, command, "reservation conflict")),
                CommandVerdict::Refused(reason) => return Err(refused_error(path, command, &reason)),
                CommandVerdict::PathLost(reason) => return Err(path_lost_error(path, command, &reason)),
            }
        }
        Err(refused_error(path, command, ATTEMPTS_EXHAUSTED))
    }

    fn query_scsi(&self, path: &mut dyn ScsiPath, query: ScsiQuery) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.query_with_retries(&name, query.name(), |timeout| {
            let reply = path.execute(&query.to_request(timeout))?;
            Ok((codec::classify_reply(&reply), reply.data))
        })
    }

    fn query_nvme(&self, path: &mut dyn NvmePath, query: NvmeQuery) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.query_with_retries(&name, query.name(), |timeout| {
            let reply = path.execute(&query.to_request(timeout))?;
            Ok((nvme::classify_status(reply.status), reply.data))
        })
    }
}

impl IoPath {
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Scsi(path) => path.name(),
            Self::Nvme(path) => path.name(),
        }
    }

    pub(super) fn send_command(
        &mut self,
        command: ReservationCommand,
        context: CommandContext<'_>,
    ) -> Result<ReservationOutcome, DeviceError> {
        let name = self.name().to_owned();
        match self {
            Self::Scsi(path) => context.modify_with_retries(&name, command.name(), |timeout| {
                Ok(codec::classify_reply(&path.execute(&command.to_request(timeout))?))
            }),
            Self::Nvme(path) => context.modify_with_retries(&name, nvme::command_name(command), |timeout| {
                Ok(nvme::classify_status(path.execute(&nvme::reservation_request(command, timeout))?.status))
            }),
        }
    }

    /// Asks the disk for its World Wide Identifiers. NVMe reports UUIDs through a separate command, so the
    /// format of `expected_name` selects the query.
    pub(super) fn read_names(
        &mut self,
        expected_name: &str,
        context: CommandContext<'_>,
    ) -> Result<Vec<String>, DeviceError> {
        match self {
            Self::Scsi(path) => {
                codec::parse_lun_names(&context.query_scsi(path.as_mut(), ScsiQuery::Identification)?)
            }
            Self::Nvme(path) if expected_name.starts_with("uuid.") => {
                nvme::parse_descriptor_names(&context.query_nvme(path.as_mut(), NvmeQuery::Descriptors)?)
            }
            Self::Nvme(path) => {
                nvme::parse_namespace_names(&context.query_nvme(path.as_mut(), NvmeQuery::Namespace)?)
            }
        }
    }

    pub(super) fn read_capabilities(
        &mut self,
        context: CommandContext<'_>,
    ) -> Result<ReservationCapabilities, DeviceError> {
        match self {
            Self::Scsi(path) => {
                codec::parse_capabilities(&context.query_scsi(path.as_mut(), ScsiQuery::Capabilities)?)
            }
            Self::Nvme(path) => {
                let controller = context.query_nvme(path.as_mut(), NvmeQuery::Controller)?;
                if !nvme::supports_reservations(&controller)? {
                    let reason = "the controller does not support reservations (ONCS)";
                    return Err(refused_error(path.name(), NvmeQuery::Controller.name(), reason));
                }
                let namespace = context.query_nvme(path.as_mut(), NvmeQuery::Namespace)?;
                nvme::parse_capabilities(&namespace)?.ok_or_else(|| {
                    let reason = "the namespace does not support reservations (RESCAP)";
                    refused_error(path.name(), NvmeQuery::Namespace.name(), reason)
                })
            }
        }
    }

    pub(super) fn read_registrations(
        &mut self,
        context: CommandContext<'_>,
    ) -> Result<Registrations, DeviceError> {
        match self {
            Self::Scsi(path) => {
                let keys = codec::parse_keys(&context.query_scsi(path.as_mut(), ScsiQuery::Keys)?)?;
                let reservation =
                    codec::parse_reservation(&context.query_scsi(path.as_mut(), ScsiQuery::Reservation)?)?;
                let registrants = keys.into_iter().map(|key| Registrant { key, host: None }).collect();
                Ok(Registrations { registrants, reservation })
            }
            Self::Nvme(path) => {
                nvme::parse_report(&context.query_nvme(path.as_mut(), NvmeQuery::ReservationReport)?)
            }
        }
    }

    /// Returns the NVMe Host Identifier that this host uses on the path, or `None` for a SCSI path.
    pub(super) fn read_host_identifier(
        &mut self,
        context: CommandContext<'_>,
    ) -> Result<Option<HostIdentifier>, DeviceError> {
        match self {
            Self::Scsi(_) => Ok(None),
            Self::Nvme(path) => {
                let data = context.query_nvme(path.as_mut(), NvmeQuery::HostIdentifier)?;
                let host = nvme::parse_host_identifier(&data)?;
                host.map(Some).ok_or_else(|| {
                    let reason =
                        "this host has no Host Identifier. Set a unique Host Identifier in /etc/nvme/hostid";
                    refused_error(path.name(), NvmeQuery::HostIdentifier.name(), reason)
                })
            }
        }
    }
}

fn refused_error(path: &str, command: &str, reason: &str) -> DeviceError {
    DeviceError::Refused { code: sanitize(&format!("{path}: {command}: {reason}")) }
}

fn path_lost_error(path: &str, command: &str, reason: &str) -> DeviceError {
    DeviceError::Unreachable { error: sanitize(&format!("{path}: {command}: {reason}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_timeout_is_at_least_30_seconds_and_saturates() {
        assert_eq!(kernel_timeout_ms(Duration::from_millis(1)), 30_000);
        assert_eq!(kernel_timeout_ms(Duration::from_secs(31)), 31_000);
        assert_eq!(kernel_timeout_ms(Duration::MAX), u32::MAX);
    }
}
