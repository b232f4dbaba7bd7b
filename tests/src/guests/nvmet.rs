//! Emulates an NVMe over TCP storage array with real reservations. A guest serves RAM disks through `nvmet`,
//! the Linux kernel's NVMe target.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::time::Duration;

use super::{GuestHardware, GuestKernel, QemuGuest, Rack};
use crate::lab::error::{Context, Result};

/// The port on which the target listens inside the guest.
const NVME_PORT: u16 = 4420;
/// The address at which a guest reaches the rack's loopback interface.
const RACK_ADDRESS: &str = "10.0.2.2";
/// A namespace normally appears within a second of its controller.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// An NVMe namespace that the array serves.
#[derive(Clone, Copy, Debug)]
pub struct NvmetNamespace {
    /// The WWID as sysfs shows it, in lower case: `uuid.` and a UUID, or `eui.` and the 32 digits of an
    /// NGUID.
    pub wwid: &'static str,
    /// Whether the namespace supports reservations.
    pub has_reservations: bool,
}

/// A running array.
#[derive(Debug)]
pub struct NvmetArray {
    guest: QemuGuest,
    nqn: String,
    port: u16,
    first_namespace: NvmetNamespace,
}

impl NvmetArray {
    /// Starts an array with these namespaces of 16 MiB each, numbered from 1. Every host may connect, write
    /// and reserve. Reservations need Linux 6.13 or later.
    ///
    /// # Errors
    /// The guest does not come up, or its kernel refuses the disks.
    pub fn start(
        rack: &Rack,
        name: &str,
        kernel: GuestKernel,
        namespaces: &[NvmetNamespace],
    ) -> Result<Self> {
        let first_namespace = *namespaces.first().context("a namespace")?;
        let mut hardware = GuestHardware::default();
        hardware.kernel = kernel;
        hardware.forwarded_port = Some(NVME_PORT);
        let mut guest = QemuGuest::start(rack, name, hardware)?;
        let nqn = format!("nqn.2026-11.lab:{name}");
        let name = |namespace: &NvmetNamespace| {
            format!("{}{}", if namespace.has_reservations { "" } else { "-" }, namespace.wwid)
        };
        let names: Vec<String> = namespaces.iter().map(name).collect();
        guest.run(&format!("sh /lib/guest/nvmet {nqn} 16 {}", names.join(" ")))?;
        let port = guest.forwarded_port().context("the array's port")?;
        Ok(Self { guest, nqn, port, first_namespace })
    }

    /// Connects a host through `nvme-tcp`, with `controllers` controllers that share one Host Identifier. The
    /// host needs [`GuestHardware::add_rack_network`].
    ///
    /// # Errors
    /// The target refuses the host, or the namespaces do not appear.
    pub fn connect(&self, host: &mut QemuGuest, identifier: &str, controllers: usize) -> Result<()> {
        for _ in 0..controllers {
            // Write to the fabrics device directly, because `nvme connect` refuses a duplicate connection.
            host.run(&format!(
                "exec 5<>/dev/nvme-fabrics && echo nqn={},transport=tcp,traddr={RACK_ADDRESS},trsvcid={},duplicate_connect,\
                 hostnqn=nqn.2026-11.lab:{identifier},hostid={identifier} >&5 && grep instance <&5",
                self.nqn, self.port
            ))?;
        }
        host.wait_for(DISCOVERY_TIMEOUT, &self.has_namespace_command())
    }

    /// Closes all connections from a host to this array.
    ///
    /// # Errors
    /// The host has no connection.
    pub fn disconnect(&self, host: &mut QemuGuest) -> Result<()> {
        host.run(&format!("nvme disconnect --nqn={}", self.nqn))?;
        host.wait_for(DISCOVERY_TIMEOUT, &format!("! {}", self.has_namespace_command()))
    }

    /// Returns a command that succeeds if a host sees the array's first namespace.
    fn has_namespace_command(&self) -> String {
        format!("grep -qs {} /sys/block/nvme*/wwid", self.first_namespace.wwid)
    }

    /// The guest that runs the target.
    pub fn guest(&mut self) -> &mut QemuGuest {
        &mut self.guest
    }
}
