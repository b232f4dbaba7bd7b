//! The part kind `libvirt`: a virtual machine, which libvirt calls a domain.

use std::path::PathBuf;

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

/// The default of `migrate_timeout`. QEMU throttles a busy guest in steps, and needs about this long before
/// the migration converges.
const MIGRATE_TIMEOUT: Duration = Duration::secs(120);
/// The default stop timeout, which matches `SHUTDOWN_TIMEOUT` of libvirt-guests. Windows may install updates
/// while it shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::secs(300);
const NAME_MAX: usize = 128;

/// A libvirt domain. Autostart must be off, because only the agent may start it (SAFE-9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libvirt {
    /// The domain's name.
    pub domain: String,
    /// The absolute path of the domain's XML definition. With `None`, the definition stored in libvirt is
    /// used, and moves with the VM.
    pub xml: Option<PathBuf>,
    /// The shared directory or DRBD volume for the VM's definition, UEFI variables and TPM state. With
    /// `None`, they are stored next to its first disk.
    pub state_path: Option<PathBuf>,
    /// Whether a planned move uses live migration.
    pub migrates_live: bool,
    /// A migration is aborted if it makes no progress for this long.
    pub migrate_timeout: Duration,
    /// Whether the VM stays off after the guest has shut itself down.
    pub stays_off_after_shutdown: bool,
}

impl Libvirt {
    /// The domain's name, quoted for a shell command.
    #[must_use]
    pub fn shell_quoted_domain(&self) -> String {
        palisade_libvirt::quote_for_shell(&self.domain)
    }

    /// Returns the default settings for the domain with this name.
    #[must_use]
    pub fn named(domain: &str) -> Self {
        let domain = domain.to_owned();
        Self {
            domain,
            xml: None,
            state_path: None,
            migrates_live: false,
            migrate_timeout: MIGRATE_TIMEOUT,
            stays_off_after_shutdown: false,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    domain: SpannedText,
    xml: Option<SpannedText>,
    state: Option<SpannedText>,
    #[serde(default)]
    migrate: bool,
    migrate_timeout: Option<SpannedText>,
    on_shutdown: Option<SpannedText>,
}

/// Reads a domain's name. Slashes are rejected because libvirt uses the name in file names, and surrounding
/// spaces because the output of `virsh` is trimmed.
fn read_domain_name(text: &SpannedText, reader: &ConfigReader<'_>) -> Result<String, ConfigError> {
    let name = text.get_ref();
    let is_forbidden = |character: char| character.is_control() || "/\\".contains(character);
    if (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && !name.contains(is_forbidden) {
        return Ok(name.clone());
    }
    let help = format!(
        "use 1 to {NAME_MAX} bytes without a slash or a backslash, and without spaces around them. To rename a VM, run `virsh domrename`"
    );
    Err(reader.error(text.span(), format!("`{}` is not a valid domain name", printable(name)), help))
}

impl PartDefinition for Libvirt {
    const NAME: &'static str = "libvirt";
    const EXAMPLE: &'static str = "{ domain = \"vm\", migrate = true }";
    const DESCRIPTION: &'static str = "a VM. Optional: `migrate = true` (switchovers are live migrations), `migrate_timeout` (2min: aborts a stalled migration), `on_shutdown` (restart or stay_off, after a shutdown from inside), `state` (a shared directory or DRBD volume for its definition, UEFI variables and TPM; default: beside its first disk), `xml` (a file to start from instead of its libvirt definition)";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), Some(SHUTDOWN_TIMEOUT)];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let path = |text: &Option<SpannedText>| {
            text.as_ref().map(|text| reader.read_absolute_path(text)).transpose()
        };
        let mut guest = Self::named(&read_domain_name(&raw.domain, reader)?);
        guest.xml = path(&raw.xml)?;
        guest.state_path = path(&raw.state)?;
        guest.migrates_live = raw.migrate;
        if let Some(text) = &raw.migrate_timeout {
            guest.migrate_timeout = reader.read_duration(text)?;
        }
        if let Some(text) = &raw.on_shutdown {
            guest.stays_off_after_shutdown = reader.read_choice(
                text,
                "value of `on_shutdown`",
                &[("restart", false), ("stay_off", true)],
            )?;
            if guest.stays_off_after_shutdown && guest.xml.is_some() {
                let message =
                    "libvirt does not report why a VM with `xml` has stopped, so the VM cannot stay off";
                let help = format!("run `palisade guest add {}` first, which removes `xml`", guest.domain);
                return Err(reader.error(text.span(), message, help));
            }
        }
        Ok(guest)
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let domain = raw.domain.get_ref();
        let mut resources =
            vec![ExclusiveResource::new(Self::NAME, domain, format!("domain `{domain}`"), "domain")];
        if let Some(xml) = &raw.xml {
            resources.push(ExclusiveResource::from_guest_xml(xml.get_ref()));
        }
        ExclusiveResources { span: raw.domain.span(), resources }
    }

    fn can_migrate(&self) -> bool {
        self.migrates_live
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        let domain = &self.domain;
        Some(HandOverInstructions {
            description: format!("domain {domain}"),
            status_command: ["virsh", "-q", "list", "--state-running", "--name"].map(str::to_owned).to_vec(),
            running_output: domain.clone(),
            running_file: Some(format!("{}/{domain}.xml", palisade_libvirt::STATUS_FOLDER)),
            stop_command: palisade_libvirt::shutdown_shell_command(domain),
        })
    }
}
