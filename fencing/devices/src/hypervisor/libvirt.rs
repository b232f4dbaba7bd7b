//! libvirt, by `virsh`: `destroy`, `start`, and the domain's own words. A program of its own: the library would block, and a connection
//! over ssh is a program in any case.

use std::path::Path;

use palisade_ladder::{DeviceError, DeviceIdentity};
use zeroize::Zeroizing;

use super::codec::{self, DomainStatus};
use crate::Warrant;
use crate::process::{self, describe_exit};
use crate::text::sanitize;

const VIRSH: &str = "/usr/bin/virsh";

/// The domain with this UUID, wherever its libvirt is.
pub(super) struct LibvirtDomain<'a> {
    uri: &'a str,
    /// As virsh knows it for one: with hyphens. Anything else could be a domain's name.
    uuid: String,
}

impl<'a> LibvirtDomain<'a> {
    pub(super) fn new(uri: &'a str, uuid: &DeviceIdentity) -> Self {
        let digits = |from: usize, to: usize| uuid.0.get(from..to).unwrap_or_default();
        let parts = [(0, 8), (8, 12), (12, 16), (16, 20), (20, 32)].map(|(from, to)| digits(from, to));
        Self { uri, uuid: parts.join("-") }
    }

    pub(super) async fn read_status(&self) -> Result<DomainStatus, DeviceError> {
        let state = self.virsh(&["domstate", "--reason", "--domain", &self.uuid]).await?;
        let info = self.virsh(&["dominfo", "--domain", &self.uuid]).await?;
        codec::parse_domain(&state, &info).map_err(|detail| DeviceError::MalformedResponse {
            detail: format!("virsh: {}", sanitize(&detail)),
        })
    }

    pub(super) async fn power_off(&self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.order(&["destroy", "--domain", &self.uuid], warrant).await
    }

    /// From its firmware, never from memory that somebody has saved.
    pub(super) async fn power_on(&self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.order(&["start", "--force-boot", "--domain", &self.uuid], warrant).await
    }

    async fn order(&self, arguments: &[&str], warrant: &Warrant) -> Result<(), DeviceError> {
        warrant.check()?; // SAFE-2
        match self.virsh(arguments).await {
            Ok(_) => Ok(()),
            // A virsh that fails may have done its work all the same.
            Err(DeviceError::Refused { code }) => Err(DeviceError::MalformedResponse { detail: code }),
            Err(failure) => Err(failure),
        }
    }

    async fn virsh(&self, arguments: &[&str]) -> Result<String, DeviceError> {
        let arguments = [&["--quiet", "--connect", self.uri], arguments].concat();
        let run = process::run(Path::new(VIRSH), &arguments, &Zeroizing::new(Vec::new())).await;
        let ended = run.map_err(|error| DeviceError::Unreachable {
            error: format!("cannot run {VIRSH}: {error}. Install the package libvirt-clients"),
        })?;
        if ended.status.success() {
            return Ok(ended.stdout);
        }
        let words = ended
            .stderr
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("; ");
        let words = sanitize(&format!("virsh: {}: {words}", describe_exit(ended.status)));
        Err(match words.contains("failed to connect") {
            true => DeviceError::Unreachable { error: words },
            false => DeviceError::Refused { code: words },
        })
    }
}
