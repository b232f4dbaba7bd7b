//! The configuration file: read once, checked in full, turned into types that need no further check.

mod cluster;
mod error;
mod place;
mod text;
mod tls;

use std::fmt;
use std::path::Path;

use palisade_proto::seal::trim_secret;
use serde::Deserialize;
use zeroize::Zeroizing;

pub(crate) use cluster::ClusterConfig;
use cluster::{ClusterText, Clusters};
pub(crate) use error::ConfigError;
use error::Source;
use place::{FilePlace, SecretText};
pub(crate) use tls::{Pem, TlsPart};

use crate::tls::Tls;

/// The largest configuration that is read: 1,000 clusters take an eighth of it.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Beside the configuration: a file for each cluster.
const DIRECTORY: &str = "clusters.d";

/// A file's content; wiped when dropped.
type Bytes = Zeroizing<Vec<u8>>;
/// Fetches what lies in a place, or says why not.
type ReadPlace = fn(&FilePlace) -> Result<Bytes, String>;

/// How to reach the broker, and the clusters to serve.
#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) clusters: Vec<ClusterConfig>,
    /// What is wrong with the clusters that have a file of their own and are left out for it.
    pub(crate) left_out: Vec<ConfigError>,
}

/// The broker.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) broker: Broker,
    pub(crate) login: Option<Login>,
    pub(crate) tls: Option<Tls>,
}

/// `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`; an IPv6 address stands in brackets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Broker {
    host: String,
    port: u16,
    tls: bool,
}

impl Broker {
    /// As rumqttc wants it, which joins host and port with a colon: with the brackets.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) const fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", if self.tls { "mqtts" } else { "mqtt" }, self.host, self.port)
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
    key: Option<toml::Spanned<SecretText>>,
    username: Option<toml::Spanned<String>>,
    password: Option<toml::Spanned<SecretText>>,
    #[serde(default)]
    cluster: Vec<ClusterText>,
}

impl Config {
    /// Reads and checks the file, those of the clusters beside it, and every secret that they name.
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = place::read_bounded(path, FILE_BYTES_MAX)
            .and_then(|bytes| String::from_utf8(bytes.to_vec()).map_err(std::io::Error::other))
            .map_err(|error| ConfigError::of(path, error))?;
        let (settings, mut clusters) =
            parse(&Source { name: &path.display().to_string(), text: without_mark(&text) }, FilePlace::read)?;
        let directory = path.with_file_name(DIRECTORY);
        let left_out = clusters.add_files(&directory, FilePlace::read);
        if clusters.read.is_empty() && left_out.is_empty() {
            let what = format!(
                "no cluster is configured. Run `palisade keygen witness` on a host, and copy the resulting file into {}{}",
                directory.display(),
                if directory.exists() { "" } else { " (create that directory)" }
            );
            return Err(ConfigError::of(path, what));
        }
        Ok(Self { settings, clusters: clusters.read, left_out })
    }
}

/// Some editors begin a file with a byte-order mark.
fn without_mark(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// The configuration's own text. `read` fetches what it names.
fn parse(source: &Source<'_>, read: ReadPlace) -> Result<(Settings, Clusters), ConfigError> {
    let file: FileText = toml::from_str(source.text).map_err(|error| source.toml_error(&error))?;
    let login = login(source, file.username, file.password, read)?;
    let at = file.broker.span();
    let broker = text::broker(file.broker.get_ref()).map_err(|what| source.error(at.clone(), what))?;
    let tls = tls::TlsText { ca: file.ca, certificate: file.certificate, key: file.key };
    let tls = tls.read(source, (&broker, at), read)?;
    let mut clusters = Clusters::default();
    for text in file.cluster {
        clusters.add(source, text, false, read)?;
    }
    Ok((Settings { broker, login, tls }, clusters))
}

fn login(
    source: &Source<'_>,
    username: Option<toml::Spanned<String>>,
    password: Option<toml::Spanned<SecretText>>,
    read: ReadPlace,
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
    let bytes = password.into_inner().place().and_then(|place| read(&place)).map_err(wrong)?;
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
