//! Reads the definitions of the clusters that the witness serves.
//!
//! A cluster is defined either in the main configuration file, or in a separate file in `clusters.d`. Inline
//! keys are allowed only in a separate file, because the main file may be world-readable.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use palisade_proto::seal::{Keyring, MAX_KEYS, RootKey};
use palisade_proto::{ClockDrift, Duration, MAX_HOSTS};
use serde::Deserialize;
use toml::Spanned;
use zeroize::Zeroizing;

use super::error::ConfigSource;
use super::file_location::{self, RawSecretLocation};
use super::{ConfigError, ReadFileFn, values};

/// The maximum number of files in `clusters.d`, which bounds memory use (SAFE-12). This is several times the
/// number of clusters that the witness is designed for.
const MAX_CLUSTER_FILES: usize = 4096;

/// The validated settings of one cluster.
#[derive(Debug)]
pub(crate) struct ClusterConfig {
    pub(crate) name: Box<str>,
    pub(crate) keyring: Keyring,
    /// How long a vote is valid.
    pub(crate) lease: Duration,
    /// The maximum difference between the clock rates of the witness and a host.
    pub(crate) drift: ClockDrift,
    /// The maximum number of hosts, which determines how much memory the cluster gets.
    pub(crate) max_hosts: usize,
}

/// A cluster's definition as it is written, with the position of each value for error messages.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawClusterConfig {
    name: Spanned<String>,
    keys: Spanned<Vec<Spanned<RawKey>>>,
    lease: Spanned<String>,
    drift: Spanned<String>,
    hosts: Option<Spanned<u8>>,
}

/// An entry of `keys`, which must have exactly one of `file`, `credential` and `key`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename = "KeyText")]
struct RawKey {
    id: u8,
    file: Option<String>,
    credential: Option<String>,
    key: Option<String>,
}

/// Whether a file may contain keys directly, instead of referring to other files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InlineKeys {
    Allowed,
    Forbidden,
}

/// The clusters that have been read so far. Their names are unique.
#[derive(Default)]
pub(super) struct ClusterConfigs {
    pub(super) configs: Vec<ClusterConfig>,
    /// The file and line of each cluster's definition, for the error about a duplicate name.
    defined_at: BTreeMap<Box<str>, String>,
}

impl ClusterConfigs {
    /// Validates a cluster's definition, and adds the cluster.
    pub(super) fn add(
        &mut self,
        source: &ConfigSource<'_>,
        raw: RawClusterConfig,
        inline_keys: InlineKeys,
        read_file: ReadFileFn,
    ) -> Result<(), ConfigError> {
        let span = raw.name.span();
        let config = validate_cluster(source, raw, inline_keys, read_file)?;
        if let Some(first_location) = self.defined_at.get(&config.name) {
            let message = format!("cluster \"{}\" is already defined in {first_location}", config.name);
            return Err(source.error(span, message));
        }
        let location = format!("{}, line {}", source.name, source.line_number(span.start));
        self.defined_at.insert(config.name.clone(), location);
        self.configs.push(config);
        Ok(())
    }

    /// Adds the cluster from each `*.toml` file in `directory`, in the order of the file names. Skips invalid
    /// files, and returns their errors.
    pub(super) fn add_files(&mut self, directory: &Path, read_file: ReadFileFn) -> Vec<ConfigError> {
        let files = match list_toml_files(directory) {
            Ok(files) => files,
            Err(error) => return vec![ConfigError::for_file(directory, error)],
        };
        files.iter().filter_map(|path| self.add_file(path, read_file).err()).collect()
    }

    fn add_file(&mut self, path: &Path, read_file: ReadFileFn) -> Result<(), ConfigError> {
        let bytes = file_location::read_private(path).map_err(|error| ConfigError::for_file(path, error))?;
        let text = std::str::from_utf8(&bytes).map_err(|error| ConfigError::for_file(path, error))?;
        self.add_text(
            &ConfigSource { name: &path.display().to_string(), text: super::strip_bom(text) },
            read_file,
        )
    }

    /// Parses the content of a file in `clusters.d`, and adds the cluster that it defines.
    pub(super) fn add_text(
        &mut self,
        source: &ConfigSource<'_>,
        read_file: ReadFileFn,
    ) -> Result<(), ConfigError> {
        let raw = toml::from_str(source.text).map_err(|error| source.toml_error(&error))?;
        self.add(source, raw, InlineKeys::Allowed, read_file)
    }
}

/// Returns the `*.toml` files in `directory`, sorted by name. This excludes the backups that editors and
/// package managers leave behind. A missing directory counts as empty.
#[expect(
    clippy::disallowed_methods,
    reason = "this crate does not use palisade_os, and returns each failure"
)]
fn list_toml_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "toml") {
            files.push(path);
        }
        if files.len() > MAX_CLUSTER_FILES {
            return Err(io::Error::other(format!(
                "this directory has more than {MAX_CLUSTER_FILES} cluster files. Remove the files of clusters that no longer exist"
            )));
        }
    }
    files.sort_unstable();
    Ok(files)
}

fn validate_cluster(
    source: &ConfigSource<'_>,
    raw: RawClusterConfig,
    inline_keys: InlineKeys,
    read_file: ReadFileFn,
) -> Result<ClusterConfig, ConfigError> {
    let keys_span = raw.keys.span();
    let raw_keys = raw.keys.into_inner();
    if raw_keys.len() > MAX_KEYS {
        return Err(source.error(keys_span, format!("a cluster can have at most {MAX_KEYS} keys")));
    }
    let mut keys = Vec::with_capacity(raw_keys.len());
    for raw_key in raw_keys {
        let key_span = raw_key.span();
        let key = load_key(raw_key.into_inner(), inline_keys, read_file)
            .map_err(|message| source.error(key_span, message))?;
        keys.push(key);
    }
    let name = parse_value(source, &raw.name, values::parse_cluster_name)?;
    let keyring = Keyring::new(&name, keys).map_err(|error| source.error(keys_span, error.to_string()))?;
    let lease = parse_value(source, &raw.lease, values::parse_lease)?;
    let drift = parse_value(source, &raw.drift, values::parse_drift)?;
    let max_hosts = match raw.hosts {
        None => MAX_HOSTS,
        Some(hosts) => match usize::from(*hosts.get_ref()) {
            count if (1..=MAX_HOSTS).contains(&count) => count,
            _ => return Err(source.error(hosts.span(), format!("`hosts` must be 1 to {MAX_HOSTS}"))),
        },
    };
    Ok(ClusterConfig { name, keyring, lease, drift, max_hosts })
}

fn parse_value<T>(
    source: &ConfigSource<'_>,
    text: &Spanned<String>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, ConfigError> {
    parse(text.get_ref()).map_err(|message| source.error(text.span(), message))
}

fn load_key(raw: RawKey, inline_keys: InlineKeys, read_file: ReadFileFn) -> Result<(u8, RootKey), String> {
    let RawKey { id, file, credential, key } = raw;
    match (key.map(Zeroizing::new), &file, &credential) {
        (Some(key), None, None) if inline_keys == InlineKeys::Allowed => {
            let key = RootKey::parse(key.as_bytes()).map_err(|error| error.to_string())?;
            return Ok((id, key));
        }
        (Some(_), None, None) => {
            return Err("a key must not be in a configuration file that other users can read. Write { id = 1, file = PATH }, or move the \
                        cluster to its own file in clusters.d"
                .to_owned());
        }
        (Some(_), _, _) => {
            return Err("a key needs exactly one of `key`, `file` and `credential`".to_owned());
        }
        (None, _, _) => {}
    }
    let location = RawSecretLocation { file, credential }.into_location()?;
    let bytes = read_file(&location)?;
    let key = RootKey::parse(&bytes).map_err(|error| format!("{location}: {error}"))?;
    Ok((id, key))
}
