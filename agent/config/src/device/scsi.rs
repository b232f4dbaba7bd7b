//! The device kind `scsi`, which isolates a host from shared disks by removing its keys from their SCSI-3 or
//! NVMe persistent reservations.

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;

use super::kind::{DeviceDefinition, DeviceHints, DeviceProperties};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::error::ConfigError;
use crate::setting::Setting;

/// The logical units (LUNs) from which the host's reservation keys are removed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scsi {
    /// The logical units of each storage that the device blocks: at least one. They are named in lower case
    /// as in the kernel's `wwid`: `naa.` or `eui.` with hexadecimal digits, or `uuid.` with a UUID.
    pub luns: Vec<String>,
}

impl DeviceProperties for Scsi {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Storage
    }

    fn location(&self) -> String {
        self.luns.join(" ")
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that each path from this host to the logical units works",
            wrong_identity: "correct `luns` of the [[storage]] that the device blocks",
            no_permission: "run this command as root. For NVMe, the agent's unit needs CAP_SYS_ADMIN (see /usr/share/doc/palisade/manual/reference/isolation.md#nvme)",
            success_message: "the reservation is correct. Disks:",
        }
    }

    fn is_unfenced_by_own_host(&self) -> bool {
        true
    }

    fn agent_only_reason(&self) -> Option<&'static str> {
        Some("only the agent of a host that is registered on the disks can use this device")
    }
}

/// This kind has no settings of its own. The logical units come from the `[[storage]]` tables that the common
/// setting `storage` refers to.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {}

impl DeviceDefinition for Scsi {
    const NAME: &'static str = "scsi";
    const SETTINGS: &'static [Setting] = &[];
    /// The storage target first aborts the host's pending commands, which takes a while on a slow disk.
    const DEADLINE: Duration = Duration::secs(5);

    type Raw = Raw;

    fn from_raw(_: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let mut luns: Vec<String> = Vec::new();
        for text in context.storage_names() {
            let storage =
                context.resolve_name(text, "storage", context.storages, |storage| storage.name.as_str())?;
            if storage.luns.is_empty() {
                let message = format!("storage `{}` has no `luns`", storage.name);
                let help = "add the logical units to the [[storage]]: luns = [\"naa...\"], or for NVMe luns = [\"uuid...\"]";
                return Err(context.error(text.span(), message, help));
            }
            let new_luns = storage.luns.iter().filter(|lun| !luns.contains(lun));
            let new_luns: Vec<String> = new_luns.cloned().collect();
            luns.extend(new_luns);
        }
        Ok(Self { luns })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_names(&self.luns);
    }
}
