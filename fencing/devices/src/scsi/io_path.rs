//! One way to a logical unit: what is meant goes out in the words of its protocol, until it is heard.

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

/// A logical unit has a few things to tell first (a reset, registrations preempted): each costs one try.
const TRIES: u32 = 8;

/// The kernel's own timer is never shorter, the one that it has for the workloads' commands. When it ends the kernel resets the logical
/// unit or its connection, with all that they have under way there. The driver itself gives up at its own deadline.
const TIMER_MIN: Duration = Duration::from_secs(30);

/// The kernel's timer for a command that is waited for so long, in milliseconds.
pub(super) fn timer_ms(within: Duration) -> u32 {
    u32::try_from(within.max(TIMER_MIN).as_millis()).unwrap_or(u32::MAX)
}

/// A way that speaks SCSI. Blocks.
pub trait ScsiPath: Send {
    /// What operators call it.
    fn name(&self) -> &str;

    /// Carries out one command, and returns when it has ended, whichever way.
    ///
    /// # Errors
    /// [`DeviceError::Unreachable`] where no answer came from the logical unit; it may have carried out the command.
    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError>;
}

/// A way that speaks NVMe. Blocks.
pub trait NvmePath: Send {
    /// What operators call it.
    fn name(&self) -> &str;

    /// As [`ScsiPath::execute`].
    ///
    /// # Errors
    /// [`DeviceError::Unreachable`] where no answer came from the namespace; it may have carried out the command.
    fn execute(&mut self, request: &NvmeRequest) -> Result<NvmeReply, DeviceError>;
}

/// Where the paths are.
pub trait StorageFabric: Send + Sync + 'static {
    /// Every path that this host has now to the logical unit of that name. There may be none.
    ///
    /// # Errors
    /// What keeps this host from looking.
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError>;
}

/// One way to a logical unit, or to what NVMe calls a namespace.
pub enum IoPath {
    /// A `/dev/sdX`.
    Scsi(Box<dyn ScsiPath>),
    /// A `/dev/nvmeXnY`: all paths of it, where the kernel has them together (native multipath).
    Nvme(Box<dyn NvmePath>),
}

/// For whom is spoken, and how long.
#[derive(Clone, Copy)]
pub(super) struct CommandContext<'a> {
    pub(super) warrant: &'a Warrant,
    pub(super) reply: &'a oneshot::Sender<Result<DeviceResponse, DeviceError>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReservationOutcome {
    Done,
    Conflict,
}

impl CommandContext<'_> {
    fn left(&self) -> Result<Duration, DeviceError> {
        let left = self.warrant.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(DeviceError::NoAnswer { waited_ms: 0 }) } else { Ok(left) }
    }

    /// A command that changes something. Each copy of it is sent only while it may be (SAFE-2).
    fn order(
        &self,
        (path, what): (&str, &str),
        mut copy: impl FnMut(Duration) -> Result<CommandVerdict, DeviceError>,
    ) -> Result<ReservationOutcome, DeviceError> {
        for _ in 0..TRIES {
            // SAFE-2: right before each copy; whoever asked and has gone wants none either.
            if !self.warrant.permit_send() || self.reply.is_closed() {
                return Err(DeviceError::Cancelled);
            }
            match copy(self.left()?)? {
                CommandVerdict::Done => return Ok(ReservationOutcome::Done),
                CommandVerdict::Conflict => return Ok(ReservationOutcome::Conflict),
                CommandVerdict::Retry => {}
                CommandVerdict::Refused(why) => return Err(refused(path, what, &why)),
                CommandVerdict::PathLost(why) => return Err(lost(path, what, &why)),
            }
        }
        Err(refused(path, what, TOO_OFTEN))
    }

    /// A command that changes nothing.
    fn ask(
        &self,
        (path, what): (&str, &str),
        mut copy: impl FnMut(Duration) -> Result<(CommandVerdict, Vec<u8>), DeviceError>,
    ) -> Result<Vec<u8>, DeviceError> {
        for _ in 0..TRIES {
            let (verdict, data) = copy(self.left()?)?;
            match verdict {
                CommandVerdict::Done => return Ok(data),
                CommandVerdict::Retry => {}
                CommandVerdict::Conflict => return Err(refused(path, what, "reservation conflict")),
                CommandVerdict::Refused(why) => return Err(refused(path, what, &why)),
                CommandVerdict::PathLost(why) => return Err(lost(path, what, &why)),
            }
        }
        Err(refused(path, what, TOO_OFTEN))
    }

    fn ask_scsi(&self, path: &mut dyn ScsiPath, question: ScsiQuery) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.ask((&name, question.name()), |within| {
            let reply = path.execute(&question.to_request(within))?;
            Ok((codec::classify_reply(&reply), reply.data))
        })
    }

    fn ask_nvme(&self, path: &mut dyn NvmePath, question: NvmeQuery) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.ask((&name, question.name()), |within| {
            let reply = path.execute(&question.to_request(within))?;
            Ok((nvme::classify_status(reply.status), reply.data))
        })
    }
}

const TOO_OFTEN: &str =
    "the disk did not carry out the command: at each attempt, the disk was busy or reported another event";

impl IoPath {
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Scsi(path) => path.name(),
            Self::Nvme(path) => path.name(),
        }
    }

    pub(super) fn send_order(
        &mut self,
        out: ReservationCommand,
        talk: CommandContext<'_>,
    ) -> Result<ReservationOutcome, DeviceError> {
        let name = self.name().to_owned();
        match self {
            Self::Scsi(path) => talk.order((&name, out.name()), |within| {
                Ok(codec::classify_reply(&path.execute(&out.to_request(within))?))
            }),
            Self::Nvme(path) => talk.order((&name, nvme::command_name(out)), |within| {
                Ok(nvme::classify_status(path.execute(&nvme::reservation_request(out, within))?.status))
            }),
        }
    }

    /// By what names the world knows what is at its end; of a namespace those of the sort that is wanted.
    pub(super) fn read_names(
        &mut self,
        wanted: &str,
        talk: CommandContext<'_>,
    ) -> Result<Vec<String>, DeviceError> {
        match self {
            Self::Scsi(path) => {
                codec::parse_lun_names(&talk.ask_scsi(path.as_mut(), ScsiQuery::Identification)?)
            }
            Self::Nvme(path) if wanted.starts_with("uuid.") => {
                nvme::parse_descriptor_names(&talk.ask_nvme(path.as_mut(), NvmeQuery::Descriptors)?)
            }
            Self::Nvme(path) => {
                nvme::parse_namespace_names(&talk.ask_nvme(path.as_mut(), NvmeQuery::Namespace)?)
            }
        }
    }

    pub(super) fn read_capabilities(
        &mut self,
        talk: CommandContext<'_>,
    ) -> Result<ReservationCapabilities, DeviceError> {
        match self {
            Self::Scsi(path) => {
                codec::parse_capabilities(&talk.ask_scsi(path.as_mut(), ScsiQuery::Capabilities)?)
            }
            Self::Nvme(path) => {
                let controller = talk.ask_nvme(path.as_mut(), NvmeQuery::Controller)?;
                if !nvme::supports_reservations(&controller)? {
                    let why = "the controller does not support reservations (ONCS)";
                    return Err(refused(path.name(), NvmeQuery::Controller.name(), why));
                }
                let namespace = talk.ask_nvme(path.as_mut(), NvmeQuery::Namespace)?;
                nvme::parse_capabilities(&namespace)?.ok_or_else(|| {
                    let why = "the namespace does not support reservations (RESCAP)";
                    refused(path.name(), NvmeQuery::Namespace.name(), why)
                })
            }
        }
    }

    pub(super) fn read_registrations(
        &mut self,
        talk: CommandContext<'_>,
    ) -> Result<Registrations, DeviceError> {
        match self {
            Self::Scsi(path) => {
                let keys = codec::parse_keys(&talk.ask_scsi(path.as_mut(), ScsiQuery::Keys)?)?;
                let reservation =
                    codec::parse_reservation(&talk.ask_scsi(path.as_mut(), ScsiQuery::Reservation)?)?;
                let registrants = keys.into_iter().map(|key| Registrant { key, host: None }).collect();
                Ok(Registrations { registrants, reservation })
            }
            Self::Nvme(path) => {
                nvme::parse_report(&talk.ask_nvme(path.as_mut(), NvmeQuery::ReservationReport)?)
            }
        }
    }

    /// Who this host is at its end, where registrations are the host's (NVMe). `None` where they are the path's own (SCSI).
    pub(super) fn read_host_identifier(
        &mut self,
        talk: CommandContext<'_>,
    ) -> Result<Option<HostIdentifier>, DeviceError> {
        match self {
            Self::Scsi(_) => Ok(None),
            Self::Nvme(path) => {
                let data = talk.ask_nvme(path.as_mut(), NvmeQuery::HostIdentifier)?;
                let host = nvme::parse_host_identifier(&data)?;
                host.map(Some).ok_or_else(|| {
                    let why =
                        "this host has no Host Identifier. Set a unique Host Identifier in /etc/nvme/hostid";
                    refused(path.name(), NvmeQuery::HostIdentifier.name(), why)
                })
            }
        }
    }
}

fn refused(path: &str, command: &str, why: &str) -> DeviceError {
    DeviceError::Refused { code: sanitize(&format!("{path}: {command}: {why}")) }
}

fn lost(path: &str, command: &str, why: &str) -> DeviceError {
    DeviceError::Unreachable { error: sanitize(&format!("{path}: {command}: {why}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_deadline_is_not_the_kernels() {
        assert_eq!(timer_ms(Duration::from_millis(1)), 30_000);
        assert_eq!(timer_ms(Duration::from_secs(31)), 31_000);
        assert_eq!(timer_ms(Duration::MAX), u32::MAX);
    }
}
