//! Reads and changes the power state of a libvirt domain by running `virsh`.
//!
//! The driver does not link libvirt's client library, because the library's calls block, and because a
//! connection over SSH needs a child process anyway.

use std::path::Path;

use palisade_ladder::{DeviceError, DeviceIdentity};
use zeroize::Zeroizing;

use super::codec::{self, DomainStatus};
use crate::Warrant;
use crate::process::{self, describe_exit};
use crate::text::sanitize;

const VIRSH: &str = "/usr/bin/virsh";

/// A domain on a local or remote libvirt daemon.
pub(super) struct LibvirtDomain<'a> {
    uri: &'a str,
    /// The UUID with hyphens. `virsh` could mistake a UUID without hyphens for a domain name.
    uuid: String,
}

impl<'a> LibvirtDomain<'a> {
    pub(super) fn new(uri: &'a str, uuid: &DeviceIdentity) -> Self {
        let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| uuid.0.get(range).unwrap_or_default());
        Self { uri, uuid: groups.join("-") }
    }

    pub(super) async fn read_status(&self) -> Result<DomainStatus, DeviceError> {
        let state = self.virsh(&["domstate", "--reason", "--domain", &self.uuid]).await?;
        let info = self.virsh(&["dominfo", "--domain", &self.uuid]).await?;
        codec::parse_domain(&state, &info).map_err(|detail| DeviceError::MalformedResponse {
            detail: format!("virsh: {}", sanitize(&detail)),
        })
    }

    pub(super) async fn power_off(&self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.run_power_command(&["destroy", "--domain", &self.uuid], warrant).await
    }

    /// Boots the domain from its firmware. `--force-boot` discards any saved memory image, so that the fenced
    /// guest is not resumed.
    pub(super) async fn power_on(&self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.run_power_command(&["start", "--force-boot", "--domain", &self.uuid], warrant).await
    }

    async fn run_power_command(&self, arguments: &[&str], warrant: &Warrant) -> Result<(), DeviceError> {
        // SAFE-2: this host may have lost the right to fence while it read the domain's state.
        warrant.check_before_send()?;
        match self.virsh(arguments).await {
            Ok(_) => Ok(()),
            // `Refused` would tell the caller that nothing has happened, but `virsh` can fail after it has
            // switched the domain.
            Err(DeviceError::Refused { code }) => Err(DeviceError::MalformedResponse { detail: code }),
            Err(error) => Err(error),
        }
    }

    async fn virsh(&self, arguments: &[&str]) -> Result<String, DeviceError> {
        let arguments = [&["--quiet", "--connect", self.uri], arguments].concat();
        let result = process::run(Path::new(VIRSH), &arguments, &Zeroizing::new(Vec::new())).await;
        let output = result.map_err(|error| DeviceError::Unreachable {
            error: format!("cannot run {VIRSH}: {error}. Install the package libvirt-clients"),
        })?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let stderr = output
            .stderr
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("; ");
        let message = sanitize(&format!("virsh: {}: {stderr}", describe_exit(output.status)));
        if message.contains("failed to connect") {
            Err(DeviceError::Unreachable { error: message })
        } else {
            Err(DeviceError::Refused { code: message })
        }
    }
}
