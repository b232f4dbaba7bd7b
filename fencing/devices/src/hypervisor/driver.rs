//! The device: one virtual machine, known by its UUID.

use palisade_config::HypervisorTransport;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse, VerifiedFencePath};

use super::codec::State;
use super::libvirt::Libvirt;
use super::qmp::Monitor;
use crate::{Device, Warrant};

/// The driver for a host that is a virtual machine.
pub struct Hypervisor {
    settings: palisade_config::Hypervisor,
}

/// The machine within reach, for one command.
enum Machine<'a> {
    Monitored(Box<Monitor>),
    Domain(Libvirt<'a>),
}

impl Device for Hypervisor {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.in_time(self.carry_out(command, &warrant)).await
    }
}

impl Hypervisor {
    /// A driver that has not connected yet.
    #[must_use]
    pub fn new(settings: palisade_config::Hypervisor) -> Self {
        Self { settings }
    }

    async fn carry_out(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a look for an order that may not be given any more.
        warrant.check_for(command)?;
        let (mut machine, state) = self.look().await?;
        match (command, state) {
            (DeviceCommand::Read, state) => Ok(DeviceResponse::Reading(state.reading())),
            // Its life may be elsewhere: ending what is here would prove nothing, and a path that takes no order is not proven.
            (DeviceCommand::VerifyPath | DeviceCommand::Off | DeviceCommand::On, State::Unclear(words)) => {
                Err(DeviceError::Refused {
                    code: format!("the virtual machine may be running on another hypervisor: {words}"),
                })
            }
            (DeviceCommand::VerifyPath, state) => {
                let identity = self.settings.uuid.clone();
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity,
                    may_fence: true,
                    reading: state.reading(),
                }))
            }
            (DeviceCommand::Off, State::Off) | (DeviceCommand::On, State::Running) => {
                Ok(DeviceResponse::AlreadyInState)
            }
            (DeviceCommand::Off, State::Running | State::Held(_)) => {
                machine.off(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, State::Off) => {
                machine.on(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, State::Held(words)) => Err(DeviceError::Refused {
                code: format!(
                    "the virtual machine is {words}. Resume the virtual machine on the hypervisor, or fence the host"
                ),
            }),
        }
    }

    /// The machine, and what it does. It is the one with the configured UUID.
    async fn look(&self) -> Result<(Machine<'_>, State), DeviceError> {
        let monitor = match &self.settings.transport {
            HypervisorTransport::QmpSocket(path) => Monitor::at_socket(path).await?,
            HypervisorTransport::QmpAddress(address) => Monitor::at_address(*address).await?,
            HypervisorTransport::Libvirt(uri) => {
                let libvirt = Libvirt::new(uri, &self.settings.uuid);
                let domain = libvirt.look().await?;
                self.settings.uuid.check_matches(domain.uuid)?; // SAFE-4
                return Ok((Machine::Domain(libvirt), domain.state));
            }
        };
        let mut monitor = Box::new(monitor);
        self.settings.uuid.check_matches(monitor.uuid().await?)?; // SAFE-4
        let state = monitor.state().await?;
        Ok((Machine::Monitored(monitor), state))
    }
}

impl Machine<'_> {
    async fn off(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Monitored(monitor) => monitor.off(warrant).await,
            Self::Domain(libvirt) => libvirt.off(warrant).await,
        }
    }

    async fn on(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Monitored(monitor) => monitor.on(warrant).await,
            Self::Domain(libvirt) => libvirt.on(warrant).await,
        }
    }
}
