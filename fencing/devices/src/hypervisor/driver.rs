//! Implements the fence commands for a virtual machine (VM).
//!
//! Each command connects to the hypervisor, verifies the VM's UUID and reads its state. The state decides
//! whether a power command is sent, is unnecessary, or has to be refused.

use palisade_config::HypervisorTransport;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse, VerifiedFencePath};

use super::codec::VmState;
use super::libvirt::LibvirtDomain;
use super::qmp::QmpMonitor;
use crate::{FenceDriver, Warrant};

/// The driver for a host that is a virtual machine.
pub struct HypervisorDriver {
    settings: palisade_config::Hypervisor,
}

/// The connection to a VM, which lasts for one command.
enum VmConnection<'a> {
    Qmp(Box<QmpMonitor>),
    Libvirt(LibvirtDomain<'a>),
}

impl FenceDriver for HypervisorDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.execute(command, &warrant)).await
    }
}

impl HypervisorDriver {
    /// Creates the driver without connecting to the hypervisor.
    #[must_use]
    pub fn new(settings: palisade_config::Hypervisor) -> Self {
        Self { settings }
    }

    async fn execute(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even connect for a power command that this host may no longer send.
        warrant.check_if_switching(command)?;
        let (mut vm, state) = self.connect_and_read_state().await?;
        match (command, state) {
            (DeviceCommand::Read, state) => Ok(DeviceResponse::Reading(state.reading())),
            // The guest may be running elsewhere, so powering off this instance would prove nothing.
            // `VerifyPath` fails too, to warn that this VM cannot be fenced.
            (
                DeviceCommand::VerifyPath | DeviceCommand::Off | DeviceCommand::On,
                VmState::Unknown(description),
            ) => Err(DeviceError::Refused {
                code: format!("the virtual machine may be running on another hypervisor: {description}"),
            }),
            (DeviceCommand::VerifyPath, state) => {
                let identity = self.settings.uuid.clone();
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity,
                    may_fence: true,
                    reading: state.reading(),
                }))
            }
            (DeviceCommand::Off, VmState::Off) | (DeviceCommand::On, VmState::Running) => {
                Ok(DeviceResponse::AlreadyInState)
            }
            (DeviceCommand::Off, VmState::Running | VmState::Paused(_)) => {
                vm.power_off(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, VmState::Off) => {
                vm.power_on(warrant).await?;
                Ok(DeviceResponse::Acknowledged)
            }
            (DeviceCommand::On, VmState::Paused(description)) => Err(DeviceError::Refused {
                code: format!(
                    "the virtual machine is {description}. Resume the virtual machine on the hypervisor, or fence the host"
                ),
            }),
        }
    }

    /// Connects to the hypervisor and reads the VM's state. Fails if the VM does not have the configured
    /// UUID.
    async fn connect_and_read_state(&self) -> Result<(VmConnection<'_>, VmState), DeviceError> {
        let monitor = match &self.settings.transport {
            HypervisorTransport::QmpSocket(path) => QmpMonitor::connect_unix(path).await?,
            HypervisorTransport::QmpAddress(address) => QmpMonitor::connect_tcp(*address).await?,
            HypervisorTransport::Libvirt(uri) => {
                let libvirt = LibvirtDomain::new(uri, &self.settings.uuid);
                let domain = libvirt.read_status().await?;
                // SAFE-4: the state counts only if it belongs to the configured VM.
                self.settings.uuid.check_matches(domain.uuid)?;
                return Ok((VmConnection::Libvirt(libvirt), domain.state));
            }
        };
        let mut monitor = Box::new(monitor);
        // SAFE-4: another VM may now be listening on the configured socket.
        self.settings.uuid.check_matches(monitor.query_uuid().await?)?;
        let state = monitor.query_state().await?;
        Ok((VmConnection::Qmp(monitor), state))
    }
}

impl VmConnection<'_> {
    async fn power_off(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Qmp(monitor) => monitor.power_off(warrant).await,
            Self::Libvirt(libvirt) => libvirt.power_off(warrant).await,
        }
    }

    async fn power_on(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        match self {
            Self::Qmp(monitor) => monitor.power_on(warrant).await,
            Self::Libvirt(libvirt) => libvirt.power_on(warrant).await,
        }
    }
}
