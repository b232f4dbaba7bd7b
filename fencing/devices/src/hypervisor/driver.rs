//! The device: one virtual machine, known by its UUID.

use palisade_config::HypervisorTransport;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse, VerifiedFencePath};

use super::codec::MachineState;
use super::libvirt::LibvirtDomain;
use super::qmp::QmpMonitor;
use crate::{FenceDriver, Warrant};

/// The driver for a host that is a virtual machine.
pub struct HypervisorDriver {
    settings: palisade_config::Hypervisor,
}

/// The machine within reach, for one command.
enum Machine<'a> {
    Monitored(Box<QmpMonitor>),
    Domain(LibvirtDomain<'a>),
}

impl FenceDriver for HypervisorDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }
}

impl HypervisorDriver {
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
            (
                DeviceCommand::VerifyPath | DeviceCommand::Off | DeviceCommand::On,
                MachineState::Unclear(words),
            ) => Err(DeviceError::Refused {
                code: format!("the virtual machine may be running on another hypervisor: {words}"),
            }),
            (DeviceCommand::VerifyPath, state) => {
                let identity = self.settings.uuid.clone();
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity,
                    may_fence: true,
                    reading: state.reading(),
                }))
            }
            (DeviceCommand::Off, MachineState::Off) | (DeviceCommand::On, MachineState::Running) => {
                Ok(DeviceResponse::AlreadyInState)
            }
            (DeviceCommand::Off, MachineState::Running | MachineState::Paused(_)) => {
                machine.off(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, MachineState::Off) => {
                machine.on(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, MachineState::Paused(words)) => Err(DeviceError::Refused {
                code: format!(
                    "the virtual machine is {words}. Resume the virtual machine on the hypervisor, or fence the host"
                ),
            }),
        }
    }

    /// The machine, and what it does. It is the one with the configured UUID.
    async fn look(&self) -> Result<(Machine<'_>, MachineState), DeviceError> {
        let monitor = match &self.settings.transport {
            HypervisorTransport::QmpSocket(path) => QmpMonitor::connect_unix(path).await?,
            HypervisorTransport::QmpAddress(address) => QmpMonitor::connect_tcp(*address).await?,
            HypervisorTransport::Libvirt(uri) => {
                let libvirt = LibvirtDomain::new(uri, &self.settings.uuid);
                let domain = libvirt.read_status().await?;
                self.settings.uuid.check_matches(domain.uuid)?; // SAFE-4
                return Ok((Machine::Domain(libvirt), domain.state));
            }
        };
        let mut monitor = Box::new(monitor);
        self.settings.uuid.check_matches(monitor.query_uuid().await?)?; // SAFE-4
        let state = monitor.query_state().await?;
        Ok((Machine::Monitored(monitor), state))
    }
}

impl Machine<'_> {
    async fn off(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Monitored(monitor) => monitor.power_off(warrant).await,
            Self::Domain(libvirt) => libvirt.power_off(warrant).await,
        }
    }

    async fn on(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Monitored(monitor) => monitor.power_on(warrant).await,
            Self::Domain(libvirt) => libvirt.power_on(warrant).await,
        }
    }
}
