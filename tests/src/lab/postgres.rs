//! The version of PostgreSQL that a run uses: that of the machines' image, or the variable `PG`, or the newest one on this machine.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use super::error::{Context, LabError, Result};
use super::shell;

/// Has a folder for each version, also for one that has only its clients.
const VERSIONS: &str = "usr/lib/postgresql";
/// `tests/postgres.sh` provides this one.
const OTHER: &str = "17";
/// How scenarios write the version. A shell inside a host expands it in the same way.
const PLACEHOLDER: &str = "${PG}";

static OF_IMAGE: OnceLock<String> = OnceLock::new();

/// Such as `17`. Empty without PostgreSQL, which most labs do not need.
#[must_use]
pub fn version() -> String {
    let newest = || newest_in(Path::new("/")).ok().flatten();
    OF_IMAGE.get().cloned().or_else(requested_version).or_else(newest).unwrap_or_default()
}

/// The variable `PG`.
#[must_use]
pub fn requested_version() -> Option<String> {
    std::env::var("PG").ok().filter(|version| !version.is_empty())
}

/// From now on, the version is that in this image of a machine, if the image has one.
///
/// # Errors
/// The image cannot be read.
pub fn use_version_of(image: &Path) -> Result<()> {
    if let Some(version) = newest_in(image)? {
        OF_IMAGE.get_or_init(|| version);
    }
    Ok(())
}

fn newest_in(root: &Path) -> Result<Option<String>> {
    let folder = root.join(VERSIONS);
    let entries = match std::fs::read_dir(&folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entries => {
            entries.and_then(Iterator::collect::<std::io::Result<Vec<_>>>).context(folder.display())?
        }
    };
    let servers = entries.iter().filter(|entry| entry.path().join("bin/postgres").exists());
    let newest = servers.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).max();
    Ok(newest.map(|version| version.to_string()))
}

/// The folder with the programs and libraries of a version.
pub(super) fn install_dir(version: &str) -> PathBuf {
    Path::new("/").join(VERSIONS).join(version)
}

/// A file of a scenario, with the version in its place.
///
/// # Errors
/// The file cannot be read.
pub fn read_with_version(path: &Path) -> Result<String> {
    Ok(shell::read(path)?.replace(PLACEHOLDER, &version()))
}

/// Returns if this process sees the version. Otherwise, the same command begins again in a mount namespace that has it.
///
/// # Errors
/// The lab cannot provide this version.
pub fn ensure_version(version: &str) -> Result<()> {
    if install_dir(version).join("bin/postgres").exists() {
        return Ok(());
    }
    if version != OTHER {
        return Err(LabError::new(format!(
            "this machine has no PostgreSQL {version}, and the lab can add only {OTHER}"
        )));
    }
    let mut again = Command::new("sh");
    again.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("postgres.sh")).arg(shell::own_program()?);
    Err(again.args(std::env::args_os().skip(1)).env("PG", self::version()).exec())
        .context("tests/postgres.sh")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_highest_one_that_has_a_server() {
        let root = std::env::temp_dir().join(format!("palisade-versions-{}", std::process::id()));
        assert_eq!(newest_in(&root).unwrap(), None);
        for program in ["9/bin/postgres", "17/bin/postgres", "18/bin/psql"] {
            shell::make_dir(&root.join(VERSIONS).join(program)).unwrap();
        }
        assert_eq!(newest_in(&root).unwrap().as_deref(), Some("17"));
        std::fs::remove_dir_all(root).unwrap();
    }
}
