//! The device: something that is switched for one host by another one, over ssh, or by this one.

use palisade_config::SshSettings;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};

use super::name_of;
use super::shell::Shell;
use crate::text::clean;
use crate::{Device, Warrant};

/// One way to block a host on a machine with a shell. Pure: it writes scripts for a POSIX shell, and reads what they print.
pub trait Point: Send + Sync {
    /// The state of the machine, as the answers to [`Self::questions`] show it.
    type View: Send;

    /// The login on the machine that enforces the cut. `None`: this host enforces it.
    fn ssh(&self) -> Option<&SshSettings>;

    /// Scripts that only read. They run one after the other.
    fn questions(&self) -> Vec<String>;

    /// Reads the output of these scripts, one answer for each script.
    ///
    /// # Errors
    /// An answer cannot be understood. The text says which.
    fn view(&self, answers: &[String]) -> Result<Self::View, String>;

    /// Off is only what lets nothing of the host through (SAFE-4).
    fn reading(&self, view: &Self::View) -> DeviceReading;

    /// The reason why blocking the host on this machine would prove nothing, if there is one. The driver then does not block the host.
    fn hindrance(&self, view: &Self::View) -> Option<String>;

    /// The script that blocks the host.
    fn cut(&self, view: &Self::View) -> String;

    /// The script that lets the host through again.
    fn open(&self, view: &Self::View) -> String;

    /// The blocked addresses or names, for users.
    fn subject(&self) -> String;
}

/// The driver for a machine that blocks a host.
pub struct Enforcing<P> {
    point: P,
}

impl<P: Point> Device for Enforcing<P> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.in_time(self.carry_out(command, &warrant)).await
    }
}

impl<P: Point> Enforcing<P> {
    /// A driver that has not logged in yet.
    #[must_use]
    pub fn new(point: P) -> Self {
        Self { point }
    }

    async fn carry_out(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a login for an order that may not be given any more.
        warrant.check_for(command)?;
        let mut shell = Shell::open(self.point.ssh()).await?;
        let mut answers = Vec::new();
        for question in self.point.questions() {
            answers.push(shell.ask(&question).await?);
        }
        let view = self
            .point
            .view(&answers)
            .map_err(|detail| DeviceError::MalformedResponse { detail: clean(&detail) })?;
        let (reads, hindrance) = (self.point.reading(&view), self.point.hindrance(&view));
        match (command, reads, hindrance) {
            (DeviceCommand::Read, reads, _) => Ok(DeviceResponse::Reading(reads)),
            (DeviceCommand::VerifyPath | DeviceCommand::Off, _, Some(words)) => {
                Err(DeviceError::Refused { code: clean(&words) })
            }
            (DeviceCommand::VerifyPath, reads, None) => {
                let identity =
                    DeviceIdentity(clean(&format!("{} {}", name_of(self.point.ssh()), self.point.subject())));
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity,
                    may_fence: true,
                    reading: reads,
                }))
            }
            (DeviceCommand::Off, DeviceReading::Off, None) | (DeviceCommand::On, DeviceReading::On, _) => {
                Ok(DeviceResponse::AlreadyInState)
            }
            (DeviceCommand::Off, DeviceReading::On | DeviceReading::Unknown, None) => {
                shell.order(&self.point.cut(&view), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, DeviceReading::Off | DeviceReading::Unknown, _) => {
                shell.order(&self.point.open(&view), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
        }
    }
}
