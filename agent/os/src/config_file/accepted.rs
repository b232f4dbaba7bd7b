//! Keeps a copy of the last configuration that this host accepted. The copy is used if `cluster.toml` is
//! invalid, so that a typo does not keep the cluster down after the next boot.
//!
//! The copy never replaces a missing file, and replaces a valid one only if the agent has rejected it. It
//! contains no secrets (SAFE-6), because a configuration only refers to the files that hold them.

use std::io;
use std::path::Path;

use palisade_config::ConfigWithText;

use super::{CONFIG_PATH, is_example, load_with_text, read_text};
use crate::destroy::{OwnershipCheck as _, PrivateFiles};
use crate::file::{self, Durability, FileAccess};

/// The path of the copy.
pub const ACCEPTED_CONFIG_PATH: &str = "/var/lib/palisade/last-accepted.toml";
/// Holds the text of a `cluster.toml` that the agent has rejected since the last boot. Only the agent can
/// tell whether the secrets that a configuration refers to are usable, so other programs learn it from here.
const REJECTED_CONFIG_PATH: &str = "/run/palisade/rejected.toml";
/// Holds the text of a `cluster.toml` that must not take effect at the next boot.
const UNPUSHED_CONFIG_PATH: &str = "/var/lib/palisade/unpushed.toml";

/// A configuration that a program can work with.
#[derive(Debug)]
pub struct UsableConfig {
    /// The content of the file, or else of the copy.
    pub config: ConfigWithText,
    /// What is wrong with the file, if the copy is used instead.
    pub file_error: Option<String>,
}

/// Loads a configuration for a program that only reads it. If `path` is this host's `cluster.toml` and is
/// invalid, the copy is loaded.
///
/// # Errors
/// The error in the file, if the copy cannot be used instead.
pub fn load_usable(path: &Path) -> Result<UsableConfig, String> {
    if path != Path::new(CONFIG_PATH) {
        return load_with_text(path).map(|config| UsableConfig { config, file_error: None });
    }
    load_file_or_copy(path, Path::new(ACCEPTED_CONFIG_PATH), Path::new(REJECTED_CONFIG_PATH))
}

fn load_file_or_copy(path: &Path, copy: &Path, rejected: &Path) -> Result<UsableConfig, String> {
    let loaded = load_with_text(path);
    let file_error = match &loaded {
        Ok(config) if read_text(rejected).is_ok_and(|text| text == config.text()) => {
            format!(
                "{}: the agent has rejected this file. Run `palisade check config` to see why",
                path.display()
            )
        }
        Ok(_) => return loaded.map(|config| UsableConfig { config, file_error: None }),
        Err(error) => error.clone(),
    };
    match load_fallback(copy, path) {
        Some(config) => Ok(UsableConfig { config, file_error: Some(file_error) }),
        None => loaded.map(|config| UsableConfig { config, file_error: None }),
    }
}

/// Loads the copy, if it may be used instead of the invalid file at `path`.
#[must_use]
pub fn fallback_for(path: &Path) -> Option<ConfigWithText> {
    load_fallback(Path::new(ACCEPTED_CONFIG_PATH), path)
}

fn load_fallback(copy: &Path, path: &Path) -> Option<ConfigWithText> {
    if is_missing(path) {
        return None;
    }
    // An error in the copy is discarded. The caller reports the error in the file, which is the one to fix.
    load_with_text(copy).ok()
}

/// Whether the host has no configuration: the file was deleted, or is still the example that the package
/// installs.
#[must_use]
pub fn is_missing(path: &Path) -> bool {
    match file::read_if_exists(path) {
        Ok(Some(bytes)) => is_example(&String::from_utf8_lossy(&bytes)),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Saves `text` as the copy, and syncs it to disk.
///
/// # Errors
/// An I/O error, without the path. The previous copy is then deleted if possible, because it is outdated.
pub fn save(text: &str) -> io::Result<()> {
    if read_text(Path::new(ACCEPTED_CONFIG_PATH)).is_ok_and(|copy| copy == text) {
        return Ok(());
    }
    file::replace(
        Path::new(ACCEPTED_CONFIG_PATH),
        text.as_bytes(),
        FileAccess::Private,
        Durability::PowerFailure,
    )
    .inspect_err(|_| drop(delete()))
}

/// Deletes the copy, if there is one, and syncs its folder.
///
/// # Errors
/// An I/O error, without the path.
pub fn delete() -> io::Result<()> {
    delete_durably(Path::new(ACCEPTED_CONFIG_PATH))?;
    clear_unpushed()
}

/// Records on disk that the `cluster.toml` whose content is `text` must not take effect at the next boot.
///
/// # Errors
/// An I/O error, without the path.
pub fn mark_unpushed(text: &str) -> io::Result<()> {
    file::replace(
        Path::new(UNPUSHED_CONFIG_PATH),
        text.as_bytes(),
        FileAccess::Private,
        Durability::PowerFailure,
    )
}

/// Whether [`mark_unpushed`] has recorded `text`. An unreadable record counts as none.
#[must_use]
pub fn is_marked_unpushed(text: &str) -> bool {
    read_text(Path::new(UNPUSHED_CONFIG_PATH)).is_ok_and(|marked| marked == text)
}

/// Undoes [`mark_unpushed`].
///
/// # Errors
/// An I/O error, without the path.
pub fn clear_unpushed() -> io::Result<()> {
    delete_durably(Path::new(UNPUSHED_CONFIG_PATH))
}

fn delete_durably(path: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }
    PrivateFiles.remove(path)?;
    path.parent().map_or(Ok(()), file::sync_folder)
}

/// Tells other programs that the agent has started with the copy, because it has rejected the `cluster.toml`
/// whose content is `text`.
///
/// # Errors
/// An I/O error, without the path.
pub fn mark_rejected(text: &str) -> io::Result<()> {
    file::replace(
        Path::new(REJECTED_CONFIG_PATH),
        text.as_bytes(),
        FileAccess::Private,
        Durability::ProcessCrash,
    )
}

/// Undoes [`mark_rejected`].
///
/// # Errors
/// An I/O error, without the path.
pub fn clear_rejected() -> io::Result<()> {
    PrivateFiles.remove(Path::new(REJECTED_CONFIG_PATH))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn config_named(name: &str) -> String {
        format!(
            "[cluster]\nname = \"{name}\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
             machine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n"
        )
    }

    #[test]
    fn the_copy_replaces_only_an_invalid_file() {
        let valid = config_named("new");
        let refused = config_named("refused");
        let typo = format!("{valid}mail = ops@example.org\n");
        let cases: [(Option<&[u8]>, Option<&str>); 8] = [
            (Some(valid.as_bytes()), Some("new")),
            (Some(typo.as_bytes()), Some("copy")),
            (Some(refused.as_bytes()), Some("copy")),
            (Some(b""), Some("copy")),
            (Some(b"# B\xfcro\n"), Some("copy")),
            (Some(b"\xff\xfe[\0"), Some("copy")),
            (Some(b"[cluster]\nname = \"EDIT THIS FILE\"\n"), None),
            (None, None),
        ];
        for (content, expected) in cases {
            let folder = tempfile::tempdir().unwrap();
            let [path, copy, rejected] = ["file", "copy", "rejected"].map(|name| folder.path().join(name));
            fs::write(&copy, config_named("copy")).unwrap();
            fs::write(&rejected, &refused).unwrap();
            if let Some(content) = content {
                fs::write(&path, content).unwrap();
            }
            let usable = load_file_or_copy(&path, &copy, &rejected).ok();
            assert_eq!(usable.as_ref().map(|usable| usable.config.cluster().name.as_str()), expected);
            assert_eq!(usable.is_some_and(|usable| usable.file_error.is_some()), expected == Some("copy"));
        }
    }

    #[test]
    fn a_damaged_copy_does_not_hide_the_error_in_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let [path, copy, rejected] = ["file", "copy", "rejected"].map(|name| folder.path().join(name));
        fs::write(&path, "\n[cluster\n").unwrap();
        fs::write(&copy, "nonsense").unwrap();
        let file_error = load_file_or_copy(&path, &copy, &rejected).unwrap_err();
        assert!(file_error.starts_with(&format!("{}:2:", path.display())), "{file_error}");
    }
}
