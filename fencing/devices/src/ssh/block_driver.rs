//! Implements the fence commands for devices that block a host by running shell scripts, locally or over SSH.
//!
//! Each command opens a shell and reads the current state. The off command then blocks the host, and the on
//! command unblocks it. A [`HostBlocker`] supplies the scripts.

use palisade_config::SshSettings;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};

use super::describe_machine;
use super::shell::RootShell;
use crate::text::sanitize;
use crate::{FenceDriver, Warrant};

/// A mechanism for blocking a host, such as firewall rules or routes. An implementation only generates POSIX
/// shell scripts and parses their output, and does no I/O itself.
pub trait HostBlocker: Send + Sync {
    /// The state of the blocking machine, as parsed from the output of [`Self::query_scripts`].
    type State: Send;

    /// Returns the SSH login for the machine that blocks the host, or `None` if the local host blocks it.
    fn ssh(&self) -> Option<&SshSettings>;

    /// Returns the read-only scripts that query the state. The driver runs them in order.
    fn query_scripts(&self) -> Vec<String>;

    /// Parses the output of the query scripts. `outputs` has one entry for each script.
    ///
    /// # Errors
    /// Fails with a description of the output that could not be parsed.
    fn parse_state(&self, outputs: &[String]) -> Result<Self::State, String>;

    /// Returns `Off` if the host is blocked, and `On` if it is not. SAFE-4: the result may be `Off` only if
    /// the host is blocked completely.
    fn reading(&self, state: &Self::State) -> DeviceReading;

    /// Returns the reason why a block on this machine would be unreliable, if there is one. The driver then
    /// refuses to block the host.
    fn obstacle(&self, state: &Self::State) -> Option<String>;

    /// Returns the script that blocks the host.
    fn block_script(&self, state: &Self::State) -> String;

    /// Returns the script that unblocks the host.
    fn unblock_script(&self, state: &Self::State) -> String;

    /// Describes the addresses or names that are blocked, for messages.
    fn describe_target(&self) -> String;
}

/// The driver for a machine that blocks a host.
pub struct BlockDriver<B> {
    blocker: B,
}

impl<B: HostBlocker> FenceDriver for BlockDriver<B> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.execute(command, &warrant)).await
    }
}

impl<B: HostBlocker> BlockDriver<B> {
    /// Creates the driver without logging in.
    #[must_use]
    pub fn new(blocker: B) -> Self {
        Self { blocker }
    }

    async fn execute(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even log in for an off or on command that this host may no longer send.
        warrant.check_if_switching(command)?;
        let mut shell = RootShell::open(self.blocker.ssh()).await?;
        let mut outputs = Vec::new();
        for script in self.blocker.query_scripts() {
            outputs.push(shell.run_query(&script).await?);
        }
        let state = self
            .blocker
            .parse_state(&outputs)
            .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })?;
        let reading = self.blocker.reading(&state);
        let obstacle = self.blocker.obstacle(&state);
        match (command, reading, obstacle) {
            (DeviceCommand::Read, reading, _) => Ok(DeviceResponse::Reading(reading)),
            (DeviceCommand::VerifyPath | DeviceCommand::Off, _, Some(reason)) => {
                Err(DeviceError::Refused { code: sanitize(&reason) })
            }
            (DeviceCommand::VerifyPath, reading, None) => {
                let identity = DeviceIdentity(sanitize(&format!(
                    "{} {}",
                    describe_machine(self.blocker.ssh()),
                    self.blocker.describe_target()
                )));
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence: true, reading }))
            }
            (DeviceCommand::Off, DeviceReading::Off, None) | (DeviceCommand::On, DeviceReading::On, _) => {
                Ok(DeviceResponse::AlreadyInState)
            }
            (DeviceCommand::Off, DeviceReading::On | DeviceReading::Unknown, None) => {
                shell.run_modifying_script(&self.blocker.block_script(&state), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, DeviceReading::Off | DeviceReading::Unknown, _) => {
                shell.run_modifying_script(&self.blocker.unblock_script(&state), warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
        }
    }
}
