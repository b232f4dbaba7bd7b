//! The device: something that is switched for one host by another one, over ssh, or by this one.

use palisade_config::SshSettings;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};

use super::describe_machine;
use super::shell::RootShell;
use crate::text::sanitize;
use crate::{FenceDriver, Warrant};

/// One way to block a host on a machine with a shell. Pure: it writes scripts for a POSIX shell, and reads what they print.
pub trait HostBlocker: Send + Sync {
    /// The state of the machine, as the answers to [`Self::query_scripts`] show it.
    type State: Send;

    /// The login on the machine that enforces the cut. `None`: this host enforces it.
    fn ssh(&self) -> Option<&SshSettings>;

    /// Scripts that only read. They run one after the other.
    fn query_scripts(&self) -> Vec<String>;

    /// Reads the output of these scripts, one answer for each script.
    ///
    /// # Errors
    /// An answer cannot be understood. The text says which.
    fn parse_state(&self, answers: &[String]) -> Result<Self::State, String>;

    /// Off is only what lets nothing of the host through (SAFE-4).
    fn reading(&self, view: &Self::State) -> DeviceReading;

    /// The reason why blocking the host on this machine would prove nothing, if there is one. The driver then does not block the host.
    fn obstacle(&self, view: &Self::State) -> Option<String>;

    /// The script that blocks the host.
    fn block_script(&self, view: &Self::State) -> String;

    /// The script that lets the host through again.
    fn unblock_script(&self, view: &Self::State) -> String;

    /// The blocked addresses or names, for users.
    fn describe_target(&self) -> String;
}

/// The driver for a machine that blocks a host.
pub struct BlockDriver<P> {
    point: P,
}

impl<P: HostBlocker> FenceDriver for BlockDriver<P> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }
}

impl<P: HostBlocker> BlockDriver<P> {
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
        let mut shell = RootShell::open(self.point.ssh()).await?;
        let mut answers = Vec::new();
        for question in self.point.query_scripts() {
            answers.push(shell.run_query(&question).await?);
        }
        let view = self
            .point
            .parse_state(&answers)
            .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })?;
        let (reads, hindrance) = (self.point.reading(&view), self.point.obstacle(&view));
        match (command, reads, hindrance) {
            (DeviceCommand::Read, reads, _) => Ok(DeviceResponse::Reading(reads)),
            (DeviceCommand::VerifyPath | DeviceCommand::Off, _, Some(words)) => {
                Err(DeviceError::Refused { code: sanitize(&words) })
            }
            (DeviceCommand::VerifyPath, reads, None) => {
                let identity = DeviceIdentity(sanitize(&format!(
                    "{} {}",
                    describe_machine(self.point.ssh()),
                    self.point.describe_target()
                )));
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
                shell.run_order(&self.point.block_script(&view), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, DeviceReading::Off | DeviceReading::Unknown, _) => {
                shell.run_order(&self.point.unblock_script(&view), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
        }
    }
}
