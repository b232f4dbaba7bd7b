//! The configuration file: read once, checked in full, turned into types that need no further check.

mod cluster;
mod error;
mod file_location;
mod tls;
mod values;

use std::fmt;
use std::path::Path;

use palisade_proto::seal::trim_secret;
use serde::Deserialize;
use zeroize::Zeroizing;

pub(crate) use cluster::ClusterConfig;
use cluster::{ClusterConfigs, RawClusterConfig};
pub(crate) use error::ConfigError;
use error::ConfigSource;
use file_location::{FileLocation, RawSecretLocation};
pub(crate) use tls::{PemFiles, TlsFileKind};

use crate::tls::TlsClientConfig;

/// The largest configuration that is read: 1,000 clusters take an eighth of it.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Beside the configuration: a file for each cluster.
const DIRECTORY: &str = "clusters.d";

/// A file's content; wiped when dropped.
type SecretBytes = Zeroizing<Vec<u8>>;
/// Fetches what lies in a place, or says why not.
type ReadFileFn = fn(&FileLocation) -> Result<SecretBytes, String>;

/// How to reach the broker, and the clusters to serve.
#[derive(Debug)]
pub(crate) struct WitnessConfig {
    pub(crate) settings: BrokerSettings,
    pub(crate) clusters: Vec<ClusterConfig>,
    /// What is wrong with the clusters that have a file of their own and are left out for it.
    pub(crate) skipped_cluster_errors: Vec<ConfigError>,
}

/// The broker.
#[derive(Debug)]
pub(crate) struct BrokerSettings {
    pub(crate) broker: BrokerAddress,
    pub(crate) login: Option<Login>,
    pub(crate) tls: Option<TlsClientConfig>,
}

/// `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`; an IPv6 address stands in brackets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BrokerAddress {
    host: String,
    port: u16,
    uses_tls: bool,
}

impl BrokerAddress {
    /// As rumqttc wants it, which joins host and port with a colon: with the brackets.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) const fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", if self.uses_tls { "mqtts" } else { "mqtt" }, self.host, self.port)
    }
}

/// What the broker asks for.
pub(crate) struct Login {
    pub(crate) username: String,
    pub(crate) password: Zeroizing<String>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // SAFE-6: no secret in logs.
        write!(f, "Login({:?}, password not shown)", self.username)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileText {
    broker: toml::Spanned<String>,
    ca: Option<toml::Spanned<String>>,
    certificate: Option<toml::Spanned<String>>,
    key: Option<toml::Spanned<RawSecretLocation>>,
    username: Option<toml::Spanned<String>>,
    password: Option<toml::Spanned<RawSecretLocation>>,
    #[serde(default)]
    cluster: Vec<RawClusterConfig>,
}

impl WitnessConfig {
    /// Reads and checks the file, those of the clusters beside it, and every secret that they name.
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = file_location::read_bounded(path, FILE_BYTES_MAX)
            .and_then(|bytes| String::from_utf8(bytes.to_vec()).map_err(std::io::Error::other))
            .map_err(|error| ConfigError::for_file(path, error))?;
        let (settings, mut clusters) = parse(
            &ConfigSource { name: &path.display().to_string(), text: strip_bom(&text) },
            FileLocation::read,
        )?;
        let directory = path.with_file_name(DIRECTORY);
        let left_out = clusters.add_files(&directory, FileLocation::read);
        if clusters.configs.is_empty() && left_out.is_empty() {
            let what = format!(
                "no cluster is configured. Run `palisade keygen witness` on a host, and copy the resulting file into {}{}",
                directory.display(),
                if directory.exists() { "" } else { " (create that directory)" }
            );
            return Err(ConfigError::for_file(path, what));
        }
        Ok(Self { settings, clusters: clusters.configs, skipped_cluster_errors: left_out })
    }
}

/// Some editors begin a file with a byte-order mark.
fn strip_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// The configuration's own text. `read` fetches what it names.
fn parse(
    source: &ConfigSource<'_>,
    read: ReadFileFn,
) -> Result<(BrokerSettings, ClusterConfigs), ConfigError> {
    let file: FileText = toml::from_str(source.text).map_err(|error| source.toml_error(&error))?;
    let login = login(source, file.username, file.password, read)?;
    let at = file.broker.span();
    let broker =
        values::parse_broker_address(file.broker.get_ref()).map_err(|what| source.error(at.clone(), what))?;
    let tls = tls::RawTlsConfig { ca: file.ca, certificate: file.certificate, key: file.key };
    let tls = tls.read(source, (&broker, at), read)?;
    let mut clusters = ClusterConfigs::default();
    for text in file.cluster {
        clusters.add(source, text, false, read)?;
    }
    Ok((BrokerSettings { broker, login, tls }, clusters))
}

fn login(
    source: &ConfigSource<'_>,
    username: Option<toml::Spanned<String>>,
    password: Option<toml::Spanned<RawSecretLocation>>,
    read: ReadFileFn,
) -> Result<Option<Login>, ConfigError> {
    let (username, password) = match (username, password) {
        (None, None) => return Ok(None),
        (Some(username), None) => {
            return Err(source.error(username.span(), "`username` also needs `password`"));
        }
        (None, Some(password)) => {
            return Err(source.error(password.span(), "`password` also needs `username`"));
        }
        (Some(username), Some(password)) => (username.into_inner(), password),
    };
    let span = password.span();
    let wrong = |what: String| source.error(span.clone(), what);
    let bytes = password.into_inner().into_location().and_then(|place| read(&place)).map_err(wrong)?;
    let text = std::str::from_utf8(trim_secret(&bytes));
    let text =
        text.map_err(|_| wrong("the password is not UTF-8. Save the password file as UTF-8".to_owned()))?;
    let password = Zeroizing::new(text.to_owned());
    Ok(Some(Login { username, password }))
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
