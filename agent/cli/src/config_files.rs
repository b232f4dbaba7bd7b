//! The files that commands read unless the operator names others.

use std::path::{Path, PathBuf};
use std::sync::Once;

use clap::Args;
/// The configuration, unless a command names another.
pub(crate) use palisade_client::CONFIG_PATH;
use palisade_config::{Cluster, ConfigWithText};
use palisade_os::config_file::{self, accepted};

use super::command::CommandError;

/// The journal.
pub(crate) const JOURNAL_PATH: &str = "/var/lib/palisade/journal";

/// Where every host has the CA that signed the broker's certificate.
pub(crate) const BROKER_CA_PATH: &str = "/etc/palisade/broker-ca.pem";
/// Where every host has the password for the broker.
pub(crate) const BROKER_PASSWORD_PATH: &str = "/etc/palisade/broker.pass";
/// The files for the broker that `palisade init` makes.
pub(crate) const BROKER_FILES: [&str; 2] = [BROKER_CA_PATH, BROKER_PASSWORD_PATH];

// The comment of a flattened struct would become the description of its command.
#[derive(Debug, Args)]
pub(crate) struct ConfigOption {
    /// The cluster's configuration file.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
    pub(crate) config: PathBuf,
}

// See above.
#[derive(Debug, Args)]
pub(crate) struct ConfigFileArgument {
    /// The cluster's configuration file.
    #[arg(default_value = CONFIG_PATH, conflicts_with = "config")]
    pub(crate) file: PathBuf,
    /// The cluster's configuration file, the same as FILE.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

impl ConfigFileArgument {
    pub(crate) fn path(&self) -> &Path {
        self.config.as_ref().unwrap_or(&self.file)
    }
}

/// A configuration for a command that only reads it. While this host's `cluster.toml` is invalid, that is the last accepted one.
pub(crate) fn load_config(path: &Path) -> Result<Cluster, CommandError> {
    static WARNING: Once = Once::new();
    let usable = accepted::load_usable(path).map_err(CommandError::usage)?;
    if let Some(fault) = &usable.file_error {
        let place = fault.lines().next().unwrap_or_default();
        WARNING
            .call_once(|| eprintln!("warning: {place}. This command uses the last accepted configuration"));
    }
    Ok(Cluster::clone(usable.config.cluster()))
}

/// The configuration in exactly this file, for a command that tests it.
pub(crate) fn load_config_without_fallback(path: &Path) -> Result<Cluster, CommandError> {
    config_file::load(path).map_err(CommandError::usage)
}

/// This host's `cluster.toml` together with its text, for a command that changes or pushes it. An invalid file is an error.
pub(crate) fn load_config_with_text() -> Result<ConfigWithText, CommandError> {
    config_file::load_with_text(Path::new(CONFIG_PATH)).map_err(CommandError::usage)
}
