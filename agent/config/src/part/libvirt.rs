//! `libvirt`: a virtual machine.

use std::path::PathBuf;

use palisade_proto::Duration;
use serde::Deserialize;

use super::{HandOver, Kind, Starts, Thing};
use crate::error::ConfigError;
use crate::source::{Source, Text, shown};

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
    pub state: Option<PathBuf>,
    /// Whether a planned move migrates it live.
    pub migrate: bool,
    /// A migration ends if it makes no progress for so long.
    pub migrate_timeout: Duration,
    /// Whether it stays off after a shutdown from inside.
    pub stays_off: bool,
}

impl Libvirt {
    /// The domain's name as one word of a command that a person types.
    #[must_use]
    pub fn in_shell(&self) -> String {
        palisade_libvirt::quote_for_shell(&self.domain)
    }

    /// The domain of this name, with the default settings.
    #[must_use]
    pub fn named(domain: &str) -> Self {
        let domain = domain.to_owned();
        Self {
            domain,
            xml: None,
            state: None,
            migrate: false,
            migrate_timeout: MIGRATE_TIMEOUT,
            stays_off: false,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    domain: Text,
    xml: Option<Text>,
    state: Option<Text>,
    #[serde(default)]
    migrate: bool,
    migrate_timeout: Option<Text>,
    on_shutdown: Option<Text>,
}

/// libvirt makes file names of it, and `virsh` prints it in lines that are read without the spaces around them.
fn domain_name(text: &Text, source: &Source<'_>) -> Result<String, ConfigError> {
    let name = text.get_ref();
    let is_odd = |letter: char| letter.is_control() || "/\\".contains(letter);
    if (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && !name.contains(is_odd) {
        return Ok(name.clone());
    }
    let help = format!(
        "use 1 to {NAME_MAX} bytes without a slash or a backslash, and without spaces around them. `virsh domrename` renames a guest"
    );
    Err(source.error(text.span(), format!("`{}` is not a valid domain name", shown(name)), help))
}

impl Kind for Libvirt {
    const NAME: &'static str = "libvirt";
    const EXAMPLE: &'static str = "{ domain = \"vm\", migrate = true }";
    const MEANING: &'static str = "a virtual machine. Optional: `migrate = true` (planned moves are live migrations), `migrate_timeout` (2min: a migration ends if it makes no progress for so long), `on_shutdown` (restart or stay_off: after a shutdown from inside), `state` (a shared directory or a volume of DRBD for its definition, UEFI variables and TPM, by default beside its first disk), and `xml` (a file from which it starts, instead of its definition in libvirt)";
    const TIME_OUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), Some(SHUTDOWN_TIMEOUT)];

    type Raw = Raw;

    fn check(raw: &Raw, source: &Source<'_>) -> Result<Self, ConfigError> {
        let path = |text: &Option<Text>| text.as_ref().map(|text| source.absolute(text)).transpose();
        let mut guest = Self::named(&domain_name(&raw.domain, source)?);
        (guest.xml, guest.state, guest.migrate) = (path(&raw.xml)?, path(&raw.state)?, raw.migrate);
        if let Some(text) = &raw.migrate_timeout {
            guest.migrate_timeout = source.duration(text)?;
        }
        if let Some(text) = &raw.on_shutdown {
            guest.stays_off =
                source.choice(text, "value of `on_shutdown`", &[("restart", false), ("stay_off", true)])?;
            if guest.stays_off && guest.xml.is_some() {
                let what =
                    "libvirt does not report why a guest with `xml` has ended, so the guest cannot stay off";
                let help = format!("run `palisade guest add {}` first, which removes `xml`", guest.domain);
                return Err(source.error(text.span(), what, help));
            }
        }
        Ok(guest)
    }

    fn starts(raw: &Raw) -> Starts {
        let domain = raw.domain.get_ref();
        let thing = Thing::new(Self::NAME, domain, format!("domain `{domain}`"), "domain");
        let file = raw.xml.iter().map(|xml| Thing::machine_of(xml.get_ref()));
        Starts { span: raw.domain.span(), things: [thing].into_iter().chain(file).collect() }
    }

    fn migrates(&self) -> bool {
        self.migrate
    }

    fn hand_over(&self) -> Option<HandOver> {
        let domain = &self.domain;
        Some(HandOver {
            what: format!("domain {domain}"),
            ask: ["virsh", "-q", "list", "--state-running", "--name"].map(str::to_owned).to_vec(),
            runs: domain.clone(),
            file: Some(format!("{}/{domain}.xml", palisade_libvirt::STATUS_FOLDER)),
            end: palisade_libvirt::shutdown_shell_command(domain),
        })
    }
}
