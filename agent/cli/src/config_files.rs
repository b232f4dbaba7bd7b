//! The default paths of the configuration and the audit log, and the ways in which commands load the
//! configuration.

use std::path::{Path, PathBuf};
use std::sync::Once;

use clap::Args;
pub(crate) use palisade_client::CONFIG_PATH;
use palisade_config::{Cluster, ConfigWithText};
use palisade_os::config_file::{self, accepted};

use super::command::CommandError;
use super::config_change::ConfigBase;

/// The directory of the audit log.
pub(crate) const JOURNAL_PATH: &str = "/var/lib/palisade/journal";

/// The CA certificate that signed the MQTT broker's certificate.
pub(crate) const BROKER_CA_PATH: &str = "/etc/palisade/broker-ca.pem";
/// The password for the MQTT broker.
pub(crate) const BROKER_PASSWORD_PATH: &str = "/etc/palisade/broker.pass";
/// The broker's files that `palisade init` creates on every host.
pub(crate) const BROKER_FILES: [&str; 2] = [BROKER_CA_PATH, BROKER_PASSWORD_PATH];

// No doc comment, because clap would use it as the description of each command that flattens this struct.
#[derive(Debug, Args)]
pub(crate) struct ConfigOption {
    /// The cluster's configuration file.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
    pub(crate) config: PathBuf,
}

// No doc comment, for the same reason as above.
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

/// Loads a configuration for a read-only command. If the local `cluster.toml` is invalid, this prints a
/// warning and falls back to the last configuration that the agent accepted.
pub(crate) fn load_config(path: &Path) -> Result<Cluster, CommandError> {
    static WARNING: Once = Once::new();
    let usable = accepted::load_usable(path).map_err(CommandError::usage)?;
    if let Some(error) = &usable.file_error {
        let first_line = error.lines().next().unwrap_or_default();
        WARNING.call_once(|| {
            eprintln!("warning: {first_line}. This command uses the last accepted configuration")
        });
    }
    Ok(Cluster::clone(usable.config.cluster()))
}

/// Loads exactly the file at `path`, for a command that checks it.
pub(crate) fn load_config_without_fallback(path: &Path) -> Result<Cluster, CommandError> {
    config_file::load(path).map_err(CommandError::usage)
}

/// Loads the local `cluster.toml` together with its text, for a command that edits or pushes it. An invalid
/// file is an error.
pub(crate) fn load_config_with_text() -> Result<ConfigWithText, CommandError> {
    let config = config_file::load_with_text(Path::new(CONFIG_PATH)).map_err(CommandError::usage)?;
    ConfigBase::note_loaded(config.text());
    Ok(config)
}
