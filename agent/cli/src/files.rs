//! The files that commands read unless the operator names others.

use std::path::{Path, PathBuf};

use clap::Args;
/// The configuration, unless a command names another.
pub(crate) use palisade_client::CONFIG;
use palisade_core::config::{Cluster, Written};
use palisade_os::config_file;

use super::command::Failure;

/// The journal.
pub(crate) const JOURNAL: &str = "/var/lib/palisade/journal";

// The comment of a flattened struct would become the description of its command.
#[derive(Debug, Args)]
pub(crate) struct ConfigOption {
    /// The cluster's configuration file.
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    pub(crate) config: PathBuf,
}

// See above.
#[derive(Debug, Args)]
pub(crate) struct Checked {
    /// The cluster's configuration file.
    #[arg(default_value = CONFIG, conflicts_with = "config")]
    pub(crate) file: PathBuf,
    /// The cluster's configuration file, the same as FILE.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

impl Checked {
    pub(crate) fn path(&self) -> &Path {
        self.config.as_ref().unwrap_or(&self.file)
    }
}

/// Reads and checks a configuration.
pub(crate) fn configuration(path: &Path) -> Result<Cluster, Failure> {
    config_file::load(path).map_err(Failure::usage)
}

/// This host's configuration together with its text.
pub(crate) fn written() -> Result<Written, Failure> {
    config_file::load_with_text(Path::new(CONFIG)).map_err(Failure::usage)
}
