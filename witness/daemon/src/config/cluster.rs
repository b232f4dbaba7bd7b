//! The clusters: in the configuration itself, or each in a file of its own, which holds its key as well.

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

/// So many files are read at most: several times as many as fit in a witness's memory (SAFE-12).
const FILES_MAX: usize = 4096;

/// One cluster.
#[derive(Debug)]
pub(crate) struct ClusterConfig {
    pub(crate) name: Box<str>,
    pub(crate) keyring: Keyring,
    pub(crate) lease: Duration,
    pub(crate) drift: ClockDrift,
    /// The most hosts it has: how much memory it gets.
    pub(crate) max_hosts: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawClusterConfig {
    name: Spanned<String>,
    keys: Spanned<Vec<Spanned<KeyText>>>,
    lease: Spanned<String>,
    drift: Spanned<String>,
    hosts: Option<Spanned<u8>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyText {
    id: u8,
    file: Option<String>,
    credential: Option<String>,
    key: Option<String>,
}

/// What has been read; a name stands for one cluster.
#[derive(Default)]
pub(super) struct ClusterConfigs {
    pub(super) configs: Vec<ClusterConfig>,
    /// Where each name stands.
    places: BTreeMap<Box<str>, String>,
}

impl ClusterConfigs {
    /// `is_secret`: nobody else can read this text, so that it may hold keys.
    pub(super) fn add(
        &mut self,
        source: &ConfigSource<'_>,
        text: RawClusterConfig,
        is_secret: bool,
        read: ReadFileFn,
    ) -> Result<(), ConfigError> {
        let span = text.name.span();
        let config = cluster(source, text, is_secret, read)?;
        if let Some(before) = self.places.get(&config.name) {
            let what = format!("cluster \"{}\" is already defined in {before}", config.name);
            return Err(source.error(span, what));
        }
        let place = format!("{}, line {}", source.name, source.line_number(span.start));
        self.places.insert(config.name.clone(), place);
        self.configs.push(config);
        Ok(())
    }

    /// Reads every `*.toml` in `directory`, in the order of their names; what is wrong with those that are left out.
    pub(super) fn add_files(&mut self, directory: &Path, read: ReadFileFn) -> Vec<ConfigError> {
        let files = match files(directory) {
            Ok(files) => files,
            Err(error) => return vec![ConfigError::for_file(directory, error)],
        };
        files.iter().filter_map(|path| self.add_file(path, read).err()).collect()
    }

    fn add_file(&mut self, path: &Path, read: ReadFileFn) -> Result<(), ConfigError> {
        let bytes = file_location::read_private(path).map_err(|error| ConfigError::for_file(path, error))?;
        let text = std::str::from_utf8(&bytes).map_err(|error| ConfigError::for_file(path, error))?;
        self.add_text(&ConfigSource { name: &path.display().to_string(), text: super::strip_bom(text) }, read)
    }

    /// A file's content, which is one cluster.
    pub(super) fn add_text(
        &mut self,
        source: &ConfigSource<'_>,
        read: ReadFileFn,
    ) -> Result<(), ConfigError> {
        let text = toml::from_str(source.text).map_err(|error| source.toml_error(&error))?;
        self.add(source, text, true, read)
    }
}

/// Like systemd's drop-ins: by name, and neither hidden ones nor what an editor or a package left behind.
#[expect(
    clippy::disallowed_methods,
    reason = "this crate does not use palisade_os, and returns each failure"
)]
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        // A hidden `.toml` has no extension.
        if path.extension().is_some_and(|extension| extension == "toml") {
            files.push(path);
        }
        if files.len() > FILES_MAX {
            return Err(io::Error::other(format!(
                "this directory has more than {FILES_MAX} cluster files. Remove the files of clusters that no longer exist"
            )));
        }
    }
    files.sort_unstable();
    Ok(files)
}

fn cluster(
    source: &ConfigSource<'_>,
    text: RawClusterConfig,
    is_secret: bool,
    read: ReadFileFn,
) -> Result<ClusterConfig, ConfigError> {
    let span = text.keys.span();
    let texts = text.keys.into_inner();
    if texts.len() > MAX_KEYS {
        return Err(source.error(span, format!("a cluster can have at most {MAX_KEYS} keys")));
    }
    let mut keys = Vec::with_capacity(texts.len());
    for text in texts {
        let span = text.span();
        let key = key(text.into_inner(), is_secret, read).map_err(|what| source.error(span, what))?;
        keys.push(key);
    }
    let name = parsed(source, &text.name, values::parse_cluster_name)?;
    let keyring = Keyring::new(&name, keys).map_err(|error| source.error(span, error.to_string()))?;
    let lease = parsed(source, &text.lease, values::parse_lease)?;
    let drift = parsed(source, &text.drift, values::parse_drift)?;
    let hosts = match text.hosts {
        None => MAX_HOSTS,
        Some(hosts) => match usize::from(*hosts.get_ref()) {
            count if (1..=MAX_HOSTS).contains(&count) => count,
            _ => return Err(source.error(hosts.span(), format!("`hosts` must be 1 to {MAX_HOSTS}"))),
        },
    };
    Ok(ClusterConfig { name, keyring, lease, drift, max_hosts: hosts })
}

fn parsed<T>(
    source: &ConfigSource<'_>,
    text: &Spanned<String>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, ConfigError> {
    parse(text.get_ref()).map_err(|what| source.error(text.span(), what))
}

fn key(text: KeyText, is_secret: bool, read: ReadFileFn) -> Result<(u8, RootKey), String> {
    let KeyText { id, file, credential, key } = text;
    match (key.map(Zeroizing::new), &file, &credential) {
        (Some(key), None, None) if is_secret => {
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
    let place = RawSecretLocation { file, credential }.into_location()?;
    let bytes = read(&place)?;
    let key = RootKey::parse(&bytes).map_err(|error| format!("{place}: {error}"))?;
    Ok((id, key))
}
