//! Finds the secrets of this host, also those that its configuration no longer names.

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

const FOLDER: &str = "/etc/palisade";
/// The files with settings.
pub(super) const SETTINGS_FILES: [&str; 2] = [CONFIG_PATH, palisade_web::SETTINGS_PATH];
/// Where a credential may be.
const CREDENTIALS: [&str; 2] = ["/run/credentials/palisade.service", "/etc/credstore"];
/// A larger file is not a secret of ours.
const SECRET_MAX: u64 = 64 << 10;

/// The text of a file with settings.
pub(super) fn read_settings(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).trim_start_matches('\u{feff}').to_owned())
}

pub(super) fn collect() -> Redactor {
    let (mut redaction, mut named) = (Redactor::default(), Vec::new());
    // Recordings and journals also tell of earlier configurations.
    let earlier = ["previous", "old"].map(|end| Path::new(CONFIG_PATH).with_added_extension(end));
    let files = SETTINGS_FILES
        .map(PathBuf::from)
        .into_iter()
        .chain(earlier)
        .chain([palisade_os::config_file::accepted::ACCEPTED_CONFIG_PATH.into()])
        .chain(StagedFile::new(Path::new(CONFIG_PATH)).previous_version())
        .filter_map(|path| read_settings(&path));
    for text in files.chain(active_config().map(String::from)) {
        RedactedConfig::parse(&text)
            .iter()
            .flat_map(RedactedConfig::redacted_values)
            .for_each(|value| redaction.add_withheld_setting(value));
        if let Ok(cluster) = Cluster::parse(&text, CONFIG_PATH) {
            named.extend(file_bundle::all_secrets(&cluster).into_iter().map(|(_, secret, _)| secret.clone()));
        }
        named.extend(WebSettings::parse(&text, "").ok().and_then(|web| Some(web.telemetry?.login?.password)));
    }
    let places = named.into_iter().flat_map(|secret| match secret {
        SecretRef::File(path) => vec![path],
        SecretRef::SystemdCredential(name) => {
            CREDENTIALS.map(|folder| Path::new(folder).join(&name)).to_vec()
        }
    });
    let is_secret = |path: &PathBuf| {
        path.to_string_lossy().split('.').skip(1).any(|end| ["key", "pass", "env"].contains(&end))
    };
    let own = below(Path::new(FOLDER), 2)
        .into_iter()
        .chain(below(Path::new("/etc/postgresql"), 3))
        .filter(is_secret);
    for path in places.chain(own).chain([PathBuf::from("/root/.pgpass")]) {
        read(&path).iter().for_each(|content| redaction.add_file(content));
    }
    for resource in below(Path::new("/etc/drbd.d"), 1).iter().filter_map(|path| read(path)) {
        let text = String::from_utf8_lossy(&resource);
        let secrets = text.split("shared-secret").skip(1).filter_map(|rest| rest.split(';').next());
        secrets.for_each(|secret| redaction.add(secret.trim().trim_matches('"').as_bytes()));
    }
    redaction
}

fn read(path: &Path) -> Option<Zeroizing<Vec<u8>>> {
    fs::metadata(path).ok().filter(|file| file.is_file() && file.len() <= SECRET_MAX)?;
    fs::read(path).ok().map(Zeroizing::new)
}

/// All that lies at most so many levels below a folder.
fn below(folder: &Path, levels: u8) -> Vec<PathBuf> {
    let Some(levels) = levels.checked_sub(1) else { return Vec::new() };
    // Most paths are files. A folder that cannot be read must not prevent a report.
    let entries = file::entries(folder).flatten().map(|entry| entry.path());
    entries.flat_map(|path| below(&path, levels).into_iter().chain([path])).collect()
}
