//! The device kind `lun`, which isolates a host from shared storage. Palisade logs in to the iSCSI target
//! over SSH, and revokes the host's access to its logical units (LUNs).

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use super::ssh::{self, RawSsh, SshSettings};
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::Setting;

/// The longest iSCSI name (RFC 3720, section 3.2.6.1).
const NAME_MAX: usize = 223;

/// The LUNs that one initiator reaches at one iSCSI target.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lun {
    /// The machine that serves the LUNs.
    pub ssh: SshSettings,
    /// The software that serves the LUNs.
    pub target: LunTarget,
    /// The target's iSCSI name, in lower case. Like the initiator's name, it has no character that a shell
    /// would interpret.
    pub iqn: String,
    /// The iSCSI name of the host's initiator, in lower case. No two hosts have the same name.
    pub initiator: String,
}

/// The software that serves LUNs by iSCSI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LunTarget {
    /// The target of scsi-target-utils, which runs in user space.
    Tgt,
    /// The target of the Linux kernel.
    Lio,
}

impl LunTarget {
    /// The value of the setting `target`.
    const fn name(self) -> &'static str {
        match self {
            Self::Tgt => "tgt",
            Self::Lio => "lio",
        }
    }
}

impl DeviceProperties for Lun {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Storage
    }

    fn location(&self) -> String {
        self.ssh.to_string()
    }

    fn hints(&self) -> DeviceHints {
        ssh::HINTS
    }

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    ssh: Option<SpannedText>,
    identity: Option<SpannedText>,
    known_hosts: Option<SpannedText>,
    target: Option<SpannedText>,
    iqn: Option<SpannedText>,
    initiator: Option<SpannedText>,
}

impl DeviceDefinition for Lun {
    const NAME: &'static str = "lun";
    const SETTINGS: &'static [Setting] = &[
        ssh::SSH,
        ssh::IDENTITY,
        ssh::KNOWN_HOSTS,
        Setting::required("target", "tgt or lio", "\"lio\"")
            .with_description("the target software: scsi-target-utils (tgt) or the kernel (lio)"),
        Setting::required("iqn", "iSCSI name", "\"iqn.2026-01.example:store\"")
            .with_description("the target's iSCSI name"),
        Setting::required("initiator", "iSCSI name", "\"iqn.2026-01.example:b\"")
            .with_description("the fenced host's name in /etc/iscsi/initiatorname.iscsi"),
    ];
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = context.read_ssh(&login)?;
        let targets = [LunTarget::Tgt, LunTarget::Lio].map(|target| (target.name(), target));
        let target =
            context.read_choice(context.require("target", &raw.target)?, "kind of iSCSI target", &targets)?;
        let iqn = context.read_iscsi_name(context.require("iqn", &raw.iqn)?)?;
        let raw_initiator = context.require("initiator", &raw.initiator)?;
        let initiator = context.read_iscsi_name(raw_initiator)?;
        if initiator == iqn {
            let help =
                "write the fenced host's iSCSI name, which is in /etc/iscsi/initiatorname.iscsi on that host";
            return Err(context.error(
                raw_initiator.span(),
                "`initiator` is the same as `iqn`, but must be the iSCSI name of the fenced host",
                help,
            ));
        }
        Ok(Self { ssh, target, iqn, initiator })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.ssh.address.to_string());
        for text in [self.target.name(), &self.iqn, &self.initiator] {
            canonical.write_text(text);
        }
    }

    /// An initiator name belongs to a single host, even across different targets.
    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if !pair.is_same_host && self.initiator == earlier.initiator {
            return pair.shared_target_conflict(
                "initiator",
                "initiator",
                "write the initiator of the fenced host",
            );
        }
        let is_same_target = self.ssh.address == earlier.ssh.address && self.iqn == earlier.iqn;
        if pair.is_same_host && is_same_target {
            let help = "correct `iqn`, or remove one of the two identical devices";
            return Some(pair.duplicate_conflict("initiator", help));
        }
        None
    }
}

impl ConfigReader<'_> {
    fn read_iscsi_name(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-:".contains(&byte);
        let has_type_prefix = ["iqn.", "eui.", "naa."]
            .iter()
            .any(|prefix| name.len() > prefix.len() && name.starts_with(prefix));
        if has_type_prefix && name.len() <= NAME_MAX && name.bytes().all(is_allowed) {
            return Ok(name.clone());
        }
        let message = format!("`{}` is not a valid iSCSI name", printable(name));
        Err(self.error(text.span(), message, "write a name such as \"iqn.2026-01.example:b\", in lower case"))
    }
}
