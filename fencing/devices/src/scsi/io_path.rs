//! One way to a logical unit: what is meant goes out in the words of its protocol, until it is heard.

use std::time::Duration;

use palisade_ladder::{DeviceError, DeviceResponse};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::codec::{self, In, Reply, Request};
use super::meaning::{Capabilities, HostIdentifier, Look, Out, Registrant, Verdict};
use super::nvme::{self, NvmeReply, NvmeRequest, Question};
use crate::Warrant;
use crate::text::clean;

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
pub trait Path: Send {
    /// What operators call it.
    fn name(&self) -> &str;

    /// Carries out one command, and returns when it has ended, whichever way.
    ///
    /// # Errors
    /// [`DeviceError::Unreachable`] where no answer came from the logical unit; it may have carried out the command.
    fn command(&mut self, request: &Request) -> Result<Reply, DeviceError>;
}

/// A way that speaks NVMe. Blocks.
pub trait NvmePath: Send {
    /// What operators call it.
    fn name(&self) -> &str;

    /// As [`Path::command`].
    ///
    /// # Errors
    /// [`DeviceError::Unreachable`] where no answer came from the namespace; it may have carried out the command.
    fn command(&mut self, request: &NvmeRequest) -> Result<NvmeReply, DeviceError>;
}

/// Where the paths are.
pub trait Fabric: Send + Sync + 'static {
    /// Every path that this host has now to the logical unit of that name. There may be none.
    ///
    /// # Errors
    /// What keeps this host from looking.
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError>;
}

/// One way to a logical unit, or to what NVMe calls a namespace.
pub enum IoPath {
    /// A `/dev/sdX`.
    Scsi(Box<dyn Path>),
    /// A `/dev/nvmeXnY`: all paths of it, where the kernel has them together (native multipath).
    Nvme(Box<dyn NvmePath>),
}

/// For whom is spoken, and how long.
#[derive(Clone, Copy)]
pub(super) struct Talk<'a> {
    pub(super) warrant: &'a Warrant,
    pub(super) reply: &'a oneshot::Sender<Result<DeviceResponse, DeviceError>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ordered {
    Done,
    Conflict,
}

impl Talk<'_> {
    fn left(&self) -> Result<Duration, DeviceError> {
        let left = self.warrant.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(DeviceError::NoAnswer { waited_ms: 0 }) } else { Ok(left) }
    }

    /// A command that changes something. Each copy of it is sent only while it may be (SAFE-2).
    fn order(
        &self,
        (path, what): (&str, &str),
        mut copy: impl FnMut(Duration) -> Result<Verdict, DeviceError>,
    ) -> Result<Ordered, DeviceError> {
        for _ in 0..TRIES {
            // SAFE-2: right before each copy; whoever asked and has gone wants none either.
            if !self.warrant.holds() || self.reply.is_closed() {
                return Err(DeviceError::Cancelled);
            }
            match copy(self.left()?)? {
                Verdict::Done => return Ok(Ordered::Done),
                Verdict::Conflict => return Ok(Ordered::Conflict),
                Verdict::Again => {}
                Verdict::Refused(why) => return Err(refused(path, what, &why)),
                Verdict::Lost(why) => return Err(lost(path, what, &why)),
            }
        }
        Err(refused(path, what, TOO_OFTEN))
    }

    /// A command that changes nothing.
    fn ask(
        &self,
        (path, what): (&str, &str),
        mut copy: impl FnMut(Duration) -> Result<(Verdict, Vec<u8>), DeviceError>,
    ) -> Result<Vec<u8>, DeviceError> {
        for _ in 0..TRIES {
            let (verdict, data) = copy(self.left()?)?;
            match verdict {
                Verdict::Done => return Ok(data),
                Verdict::Again => {}
                Verdict::Conflict => return Err(refused(path, what, "reservation conflict")),
                Verdict::Refused(why) => return Err(refused(path, what, &why)),
                Verdict::Lost(why) => return Err(lost(path, what, &why)),
            }
        }
        Err(refused(path, what, TOO_OFTEN))
    }

    fn ask_scsi(&self, path: &mut dyn Path, question: In) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.ask((&name, question.name()), |within| {
            let reply = path.command(&question.request(within))?;
            Ok((codec::verdict(&reply), reply.data))
        })
    }

    fn ask_nvme(&self, path: &mut dyn NvmePath, question: Question) -> Result<Vec<u8>, DeviceError> {
        let name = path.name().to_owned();
        self.ask((&name, question.name()), |within| {
            let reply = path.command(&question.request(within))?;
            Ok((nvme::verdict(reply.status), reply.data))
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

    pub(super) fn order(&mut self, out: Out, talk: Talk<'_>) -> Result<Ordered, DeviceError> {
        let name = self.name().to_owned();
        match self {
            Self::Scsi(path) => talk.order((&name, out.name()), |within| {
                Ok(codec::verdict(&path.command(&out.request(within))?))
            }),
            Self::Nvme(path) => talk.order((&name, nvme::name_of(out)), |within| {
                Ok(nvme::verdict(path.command(&nvme::order(out, within))?.status))
            }),
        }
    }

    /// By what names the world knows what is at its end; of a namespace those of the sort that is wanted.
    pub(super) fn names(&mut self, wanted: &str, talk: Talk<'_>) -> Result<Vec<String>, DeviceError> {
        match self {
            Self::Scsi(path) => codec::names(&talk.ask_scsi(path.as_mut(), In::Identification)?),
            Self::Nvme(path) if wanted.starts_with("uuid.") => {
                nvme::described(&talk.ask_nvme(path.as_mut(), Question::Descriptors)?)
            }
            Self::Nvme(path) => nvme::names(&talk.ask_nvme(path.as_mut(), Question::Namespace)?),
        }
    }

    pub(super) fn capabilities(&mut self, talk: Talk<'_>) -> Result<Capabilities, DeviceError> {
        match self {
            Self::Scsi(path) => codec::capabilities(&talk.ask_scsi(path.as_mut(), In::Capabilities)?),
            Self::Nvme(path) => {
                let controller = talk.ask_nvme(path.as_mut(), Question::Controller)?;
                if !nvme::reserves(&controller)? {
                    let why = "the controller does not support reservations (ONCS)";
                    return Err(refused(path.name(), Question::Controller.name(), why));
                }
                let namespace = talk.ask_nvme(path.as_mut(), Question::Namespace)?;
                nvme::capabilities(&namespace)?.ok_or_else(|| {
                    let why = "the namespace does not support reservations (RESCAP)";
                    refused(path.name(), Question::Namespace.name(), why)
                })
            }
        }
    }

    pub(super) fn look(&mut self, talk: Talk<'_>) -> Result<Look, DeviceError> {
        match self {
            Self::Scsi(path) => {
                let keys = codec::keys(&talk.ask_scsi(path.as_mut(), In::Keys)?)?;
                let reservation = codec::reservation(&talk.ask_scsi(path.as_mut(), In::Reservation)?)?;
                let registrants = keys.into_iter().map(|key| Registrant { key, host: None }).collect();
                Ok(Look { registrants, reservation })
            }
            Self::Nvme(path) => nvme::report(&talk.ask_nvme(path.as_mut(), Question::Report)?),
        }
    }

    /// Who this host is at its end, where registrations are the host's (NVMe). `None` where they are the path's own (SCSI).
    pub(super) fn host_identifier(&mut self, talk: Talk<'_>) -> Result<Option<HostIdentifier>, DeviceError> {
        match self {
            Self::Scsi(_) => Ok(None),
            Self::Nvme(path) => {
                let data = talk.ask_nvme(path.as_mut(), Question::HostIdentifier)?;
                let host = nvme::host_identifier(&data)?;
                host.map(Some).ok_or_else(|| {
                    let why =
                        "this host has no Host Identifier. Set a unique Host Identifier in /etc/nvme/hostid";
                    refused(path.name(), Question::HostIdentifier.name(), why)
                })
            }
        }
    }
}

fn refused(path: &str, command: &str, why: &str) -> DeviceError {
    DeviceError::Refused { code: clean(&format!("{path}: {command}: {why}")) }
}

fn lost(path: &str, command: &str, why: &str) -> DeviceError {
    DeviceError::Unreachable { error: clean(&format!("{path}: {command}: {why}")) }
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
