//! Reads and validates the witness's configuration.
//!
//! The main file specifies the MQTT broker, and may define clusters. Further clusters each have their own
//! file in `clusters.d`, next to the main file. All secrets that the files refer to are loaded at the same
//! time, so the resulting types need no further checks.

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
use cluster::{ClusterConfigs, InlineKeys, RawClusterConfig};
pub(crate) use error::ConfigError;
use error::ConfigSource;
use file_location::{FileLocation, RawSecretLocation};
pub(crate) use tls::{PemFiles, TlsFileKind};

use crate::tls::TlsClientConfig;

/// The size limit for the main file. A file with 1,000 clusters needs about an eighth of this.
const MAX_CONFIG_BYTES: u64 = 1024 * 1024;
/// The directory next to the main file that holds one file per cluster.
const CLUSTERS_DIRECTORY: &str = "clusters.d";

/// A file's content, which is wiped from memory when dropped.
type SecretBytes = Zeroizing<Vec<u8>>;
/// Reads a file that the configuration refers to. The fuzz target substitutes a function that does no I/O.
type ReadFileFn = fn(&FileLocation) -> Result<SecretBytes, String>;

/// The validated configuration.
#[derive(Debug)]
pub(crate) struct WitnessConfig {
    pub(crate) settings: BrokerSettings,
    pub(crate) clusters: Vec<ClusterConfig>,
    /// The errors of the files in `clusters.d` that were skipped because they are invalid.
    pub(crate) skipped_cluster_errors: Vec<ConfigError>,
}

/// The settings for the connection to the broker.
#[derive(Debug)]
pub(crate) struct BrokerSettings {
    pub(crate) broker: BrokerAddress,
    pub(crate) login: Option<Login>,
    pub(crate) tls: Option<TlsClientConfig>,
}

/// A parsed `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BrokerAddress {
    host: String,
    port: u16,
    uses_tls: bool,
}

impl BrokerAddress {
    /// Returns the host name or IP address. An IPv6 address keeps its brackets, as rumqttc expects.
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

/// The credentials for the broker.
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

/// The main file as it is written, with the position of each value for error messages.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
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
    /// Reads the main file at `path`, the cluster files next to it, and every secret that they refer to.
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = file_location::read_bounded(path, MAX_CONFIG_BYTES)
            .and_then(|bytes| String::from_utf8(bytes.to_vec()).map_err(std::io::Error::other))
            .map_err(|error| ConfigError::for_file(path, error))?;
        let (settings, mut clusters) = parse(
            &ConfigSource { name: &path.display().to_string(), text: strip_bom(&text) },
            FileLocation::read,
        )?;
        let directory = path.with_file_name(CLUSTERS_DIRECTORY);
        let skipped_cluster_errors = clusters.add_files(&directory, FileLocation::read);
        if clusters.configs.is_empty() && skipped_cluster_errors.is_empty() {
            let message = format!(
                "no cluster is configured. Run `palisade keygen witness` on a host, and copy the resulting file into {}{}",
                directory.display(),
                if directory.exists() { "" } else { " (create that directory)" }
            );
            return Err(ConfigError::for_file(path, message));
        }
        Ok(Self { settings, clusters: clusters.configs, skipped_cluster_errors })
    }
}

/// Removes the byte-order mark that some editors put at the start of a file.
fn strip_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Parses the main file. `read_file` loads the secrets and certificates that it refers to.
fn parse(
    source: &ConfigSource<'_>,
    read_file: ReadFileFn,
) -> Result<(BrokerSettings, ClusterConfigs), ConfigError> {
    let raw: RawConfig = toml::from_str(source.text).map_err(|error| source.toml_error(&error))?;
    let login = load_login(source, raw.username, raw.password, read_file)?;
    let broker_span = raw.broker.span();
    let broker = values::parse_broker_address(raw.broker.get_ref())
        .map_err(|message| source.error(broker_span.clone(), message))?;
    let tls = tls::RawTlsConfig { ca: raw.ca, certificate: raw.certificate, key: raw.key };
    let tls = tls.load(source, &broker, broker_span, read_file)?;
    let mut clusters = ClusterConfigs::default();
    for cluster in raw.cluster {
        clusters.add(source, cluster, InlineKeys::Forbidden, read_file)?;
    }
    Ok((BrokerSettings { broker, login, tls }, clusters))
}

fn load_login(
    source: &ConfigSource<'_>,
    username: Option<toml::Spanned<String>>,
    password: Option<toml::Spanned<RawSecretLocation>>,
    read_file: ReadFileFn,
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
    let password_error = |message: String| source.error(span.clone(), message);
    let bytes = password
        .into_inner()
        .into_location()
        .and_then(|location| read_file(&location))
        .map_err(password_error)?;
    let text = std::str::from_utf8(trim_secret(&bytes)).map_err(|_| {
        password_error("the password is not UTF-8. Save the password file as UTF-8".to_owned())
    })?;
    let password = Zeroizing::new(text.to_owned());
    Ok(Some(Login { username, password }))
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
