//! `libvirt`: a virtual machine.

use std::path::PathBuf;

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

/// QEMU slows a busy guest down step by step, and needs about this long until that helps.
const MIGRATE_TIMEOUT: Duration = Duration::secs(120);
/// As long as libvirt-guests waits by default (`SHUTDOWN_TIMEOUT`). Windows may install updates while it shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::secs(300);
const NAME_MAX: usize = 128;

/// A libvirt domain, never an autostarted one (SAFE-9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libvirt {
    /// The domain's name.
    pub domain: String,
    /// The absolute path of a file with its definition. `None`: the definition in libvirt counts, and travels with the guest.
    pub xml: Option<PathBuf>,
    /// The shared folder, or the volume of DRBD, for its state. `None`: beside its first disk.
    pub state_path: Option<PathBuf>,
    /// Whether a planned move migrates it live.
    pub migrates_live: bool,
    /// A migration ends if it makes no progress for so long.
    pub migrate_timeout: Duration,
    /// Whether it stays off after a shutdown from inside.
    pub stays_off_after_shutdown: bool,
}

impl Libvirt {
    /// The domain's name as one word of a command that a person types.
    #[must_use]
    pub fn shell_quoted_domain(&self) -> String {
        palisade_libvirt::quote_for_shell(&self.domain)
    }

    /// The domain of this name, with the default settings.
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

/// libvirt makes file names of it, and `virsh` prints it in lines that are read without the spaces around them.
fn domain_name(text: &SpannedText, source: &ConfigReader<'_>) -> Result<String, ConfigError> {
    let name = text.get_ref();
    let is_odd = |letter: char| letter.is_control() || "/\\".contains(letter);
    if (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && !name.contains(is_odd) {
        return Ok(name.clone());
    }
    let help = format!(
        "use 1 to {NAME_MAX} bytes without a slash or a backslash, and without spaces around them. `virsh domrename` renames a guest"
    );
    Err(source.error(text.span(), format!("`{}` is not a valid domain name", printable(name)), help))
}

impl PartDefinition for Libvirt {
    const NAME: &'static str = "libvirt";
    const EXAMPLE: &'static str = "{ domain = \"vm\", migrate = true }";
    const DESCRIPTION: &'static str = "a virtual machine. Optional: `migrate = true` (planned moves are live migrations), `migrate_timeout` (2min: a migration ends if it makes no progress for so long), `on_shutdown` (restart or stay_off: after a shutdown from inside), `state` (a shared directory or a volume of DRBD for its definition, UEFI variables and TPM, by default beside its first disk), and `xml` (a file from which it starts, instead of its definition in libvirt)";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), Some(SHUTDOWN_TIMEOUT)];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let path = |text: &Option<SpannedText>| {
            text.as_ref().map(|text| source.read_absolute_path(text)).transpose()
        };
        let mut guest = Self::named(&domain_name(&raw.domain, source)?);
        (guest.xml, guest.state_path, guest.migrates_live) =
            (path(&raw.xml)?, path(&raw.state)?, raw.migrate);
        if let Some(text) = &raw.migrate_timeout {
            guest.migrate_timeout = source.read_duration(text)?;
        }
        if let Some(text) = &raw.on_shutdown {
            guest.stays_off_after_shutdown = source.read_choice(
                text,
                "value of `on_shutdown`",
                &[("restart", false), ("stay_off", true)],
            )?;
            if guest.stays_off_after_shutdown && guest.xml.is_some() {
                let what =
                    "libvirt does not report why a guest with `xml` has ended, so the guest cannot stay off";
                let help = format!("run `palisade guest add {}` first, which removes `xml`", guest.domain);
                return Err(source.error(text.span(), what, help));
            }
        }
        Ok(guest)
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let domain = raw.domain.get_ref();
        let thing = ExclusiveResource::new(Self::NAME, domain, format!("domain `{domain}`"), "domain");
        let file = raw.xml.iter().map(|xml| ExclusiveResource::from_guest_xml(xml.get_ref()));
        ExclusiveResources { span: raw.domain.span(), resources: [thing].into_iter().chain(file).collect() }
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
