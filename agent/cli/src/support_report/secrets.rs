//! Collects the secrets on this host, so that they can be removed from a support bundle. This includes
//! secrets of earlier configurations, which may still appear in old logs.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_agent::run::active_config;
use palisade_config::{Cluster, RedactedConfig, SecretRef, WebSettings};
use palisade_os::file;
use palisade_os::staged::StagedFile;
use zeroize::Zeroizing;

use super::redaction::Redactor;
use crate::config_files::CONFIG_PATH;
use crate::file_bundle;

const CONFIG_DIR: &str = "/etc/palisade";
/// The configuration files of the cluster and of the web interface.
pub(super) const SETTINGS_FILES: [&str; 2] = [CONFIG_PATH, palisade_web::SETTINGS_PATH];
/// The directories in which a systemd credential may be stored.
const CREDENTIAL_DIRS: [&str; 2] = ["/run/credentials/palisade.service", "/etc/credstore"];
/// A larger file cannot be one of Palisade's secrets.
const SECRET_BYTES_MAX: u64 = 64 << 10;

/// Reads a configuration file, without a byte order mark.
pub(super) fn read_settings(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).trim_start_matches('\u{feff}').to_owned())
}

/// Returns a redactor that knows all secrets found on this host.
pub(super) fn collect() -> Redactor {
    let mut redactor = Redactor::default();
    let mut referenced = Vec::new();
    for text in config_texts() {
        if let Some(config) = RedactedConfig::parse(&text) {
            for value in config.redacted_values() {
                redactor.add_withheld_setting(value);
            }
        }
        if let Ok(cluster) = Cluster::parse(&text, CONFIG_PATH) {
            referenced
                .extend(file_bundle::all_secrets(&cluster).into_iter().map(|(_, secret, _)| secret.clone()));
        }
        referenced
            .extend(WebSettings::parse(&text, "").ok().and_then(|web| Some(web.telemetry?.login?.password)));
    }

    let referenced_paths = referenced.into_iter().flat_map(|secret| match secret {
        SecretRef::File(path) => vec![path],
        SecretRef::SystemdCredential(name) => {
            CREDENTIAL_DIRS.map(|folder| Path::new(folder).join(&name)).to_vec()
        }
    });
    for path in referenced_paths.chain(files_named_like_secrets()).chain([PathBuf::from("/root/.pgpass")]) {
        if let Some(content) = read_secret_file(&path) {
            redactor.add_file(&content);
        }
    }

    for resource in
        list_recursively(Path::new("/etc/drbd.d"), 1).iter().filter_map(|path| read_secret_file(path))
    {
        let text = String::from_utf8_lossy(&resource);
        for secret in text.split("shared-secret").skip(1).filter_map(|rest| rest.split(';').next()) {
            redactor.add(secret.trim().trim_matches('"').as_bytes());
        }
    }
    redactor
}

/// Returns the text of the current configuration files, and of all earlier versions that are still on this
/// host.
fn config_texts() -> impl Iterator<Item = String> {
    let earlier = ["previous", "old"].map(|extension| Path::new(CONFIG_PATH).with_added_extension(extension));
    SETTINGS_FILES
        .map(PathBuf::from)
        .into_iter()
        .chain(earlier)
        .chain([palisade_os::config_file::accepted::ACCEPTED_CONFIG_PATH.into()])
        .chain(StagedFile::new(Path::new(CONFIG_PATH)).previous_version())
        .filter_map(|path| read_settings(&path))
        .chain(active_config().map(String::from))
}

fn files_named_like_secrets() -> impl Iterator<Item = PathBuf> {
    let has_secret_extension = |path: &PathBuf| {
        path.to_string_lossy().split('.').skip(1).any(|extension| ["key", "pass", "env"].contains(&extension))
    };
    list_recursively(Path::new(CONFIG_DIR), 2)
        .into_iter()
        .chain(list_recursively(Path::new("/etc/postgresql"), 3))
        .filter(has_secret_extension)
}

fn read_secret_file(path: &Path) -> Option<Zeroizing<Vec<u8>>> {
    fs::metadata(path).ok().filter(|file| file.is_file() && file.len() <= SECRET_BYTES_MAX)?;
    fs::read(path).ok().map(Zeroizing::new)
}

/// Returns all paths that are at most `levels` levels below `folder`.
fn list_recursively(folder: &Path, levels: u8) -> Vec<PathBuf> {
    let Some(levels) = levels.checked_sub(1) else { return Vec::new() };
    // Errors are ignored. Most paths are not directories, and an unreadable directory must not prevent a
    // report.
    let entries = file::entries(folder).flatten().map(|entry| entry.path());
    entries.flat_map(|path| list_recursively(&path, levels).into_iter().chain([path])).collect()
}
