//! The copy of the last configuration that this host has accepted. It takes the place of an invalid `cluster.toml`, so that a typo
//! does not keep the cluster down after the next boot.
//!
//! The copy never takes the place of a valid file or of a missing one. SAFE-6: like `cluster.toml`, it only names the files of the secrets.

use std::io;
use std::path::Path;

use palisade_config::ConfigWithText;

use super::{CONFIG_PATH, is_example, load_with_text, read_text};
use crate::destroy::{OwnershipCheck as _, PrivateFiles};
use crate::file::{self, Durability, FileAccess};

/// The place of the copy.
pub const ACCEPTED_CONFIG_PATH: &str = "/var/lib/palisade/last-accepted.toml";
/// The text of the `cluster.toml` with which the agent could not start in this boot. Only the agent can tell whether the secrets that a file
/// names are usable, so other programs learn it from here.
const REJECTED: &str = "/run/palisade/rejected.toml";

/// A configuration that a program can work with.
#[derive(Debug)]
pub struct UsableConfig {
    /// The content of the file, or else of the copy.
    pub config: ConfigWithText,
    /// The fault of the file, if the copy has taken its place.
    pub file_error: Option<String>,
}

/// Loads a configuration for a program that only reads it. If `path` is this host's `cluster.toml` and is invalid, the copy is loaded.
///
/// # Errors
/// The fault of the file, if the copy cannot take its place.
pub fn load_usable(path: &Path) -> Result<UsableConfig, String> {
    if path != Path::new(CONFIG_PATH) {
        return load_with_text(path).map(|written| UsableConfig { config: written, file_error: None });
    }
    choose(path, Path::new(ACCEPTED_CONFIG_PATH), Path::new(REJECTED))
}

fn choose(path: &Path, copy: &Path, rejected: &Path) -> Result<UsableConfig, String> {
    let loaded = load_with_text(path);
    let fault = match &loaded {
        Ok(written) if read_text(rejected).is_ok_and(|text| text == written.text()) => {
            format!(
                "{}: the agent has rejected this file, and `palisade check config` shows why",
                path.display()
            )
        }
        Ok(_) => return loaded.map(|written| UsableConfig { config: written, file_error: None }),
        Err(fault) => fault.clone(),
    };
    match substitute_from(copy, path) {
        Some(written) => Ok(UsableConfig { config: written, file_error: Some(fault) }),
        None => loaded.map(|written| UsableConfig { config: written, file_error: None }),
    }
}

/// The copy, if it may take the place of the invalid file at `path`.
#[must_use]
pub fn fallback_for(path: &Path) -> Option<ConfigWithText> {
    substitute_from(Path::new(ACCEPTED_CONFIG_PATH), path)
}

fn substitute_from(copy: &Path, path: &Path) -> Option<ConfigWithText> {
    if is_missing(path) {
        return None;
    }
    // Without a readable copy, the caller reports the fault of the file, which is the one to correct.
    load_with_text(copy).ok()
}

/// Whether the host has no configuration: the file was deleted, or is the example of the package.
#[must_use]
pub fn is_missing(path: &Path) -> bool {
    match file::read_if_exists(path) {
        Ok(Some(bytes)) => is_example(&String::from_utf8_lossy(&bytes)),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Makes `text` the content of the copy. Waits for the disk.
///
/// # Errors
/// The error of the system, which does not name the file. The previous copy is then deleted if possible, because it is outdated.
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

/// Deletes the copy, if there is one. Waits for the disk.
///
/// # Errors
/// The error of the system, which does not name the file.
pub fn delete() -> io::Result<()> {
    let path = Path::new(ACCEPTED_CONFIG_PATH);
    if !path.try_exists()? {
        return Ok(());
    }
    PrivateFiles.remove(path)?;
    path.parent().map_or(Ok(()), file::sync_folder)
}

/// Tells other programs that the agent has started with the copy, because it cannot use the file with this text.
///
/// # Errors
/// The error of the system, which does not name the file.
pub fn mark_rejected(text: &str) -> io::Result<()> {
    file::replace(Path::new(REJECTED), text.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
}

/// Takes [`mark_rejected`] back.
///
/// # Errors
/// The error of the system, which does not name the file.
pub fn clear_rejected() -> io::Result<()> {
    PrivateFiles.remove(Path::new(REJECTED))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn text(name: &str) -> String {
        format!(
            "[cluster]\nname = \"{name}\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
             machine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n"
        )
    }

    #[test]
    fn the_copy_replaces_only_an_invalid_file() {
        let (valid, refused) = (text("new"), text("refused"));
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
            fs::write(&copy, text("copy")).unwrap();
            fs::write(&rejected, &refused).unwrap();
            if let Some(content) = content {
                fs::write(&path, content).unwrap();
            }
            let usable = choose(&path, &copy, &rejected).ok();
            assert_eq!(usable.as_ref().map(|usable| usable.config.cluster().name.as_str()), expected);
            assert_eq!(usable.is_some_and(|usable| usable.file_error.is_some()), expected == Some("copy"));
        }
    }

    #[test]
    fn a_damaged_copy_does_not_hide_the_fault_of_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let [path, copy, rejected] = ["file", "copy", "rejected"].map(|name| folder.path().join(name));
        fs::write(&path, "\n[cluster\n").unwrap();
        fs::write(&copy, "nonsense").unwrap();
        let fault = choose(&path, &copy, &rejected).unwrap_err();
        assert!(fault.starts_with(&format!("{}:2:", path.display())), "{fault}");
    }
}
