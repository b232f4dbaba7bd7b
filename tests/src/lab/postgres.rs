//! Selects the PostgreSQL version for a test run. In order of precedence, this is the version in the image
//! that systemd hosts boot, the environment variable `PG`, or the newest version installed locally.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use super::error::{Context, LabError, Result};
use super::shell;

/// Contains a directory for each installed version, including versions of which only the client is installed.
const VERSIONS_DIR: &str = "usr/lib/postgresql";
/// The version that `tests/postgres.sh` can provide if it is not installed.
const PROVIDED_VERSION: &str = "17";
/// Stands for the version in scenario files. A shell inside a host expands it to the same value.
const PLACEHOLDER: &str = "${PG}";

static IMAGE_VERSION: OnceLock<String> = OnceLock::new();

/// Returns the selected version, such as `17`. Empty if PostgreSQL is not installed, which is fine for most
/// labs.
#[must_use]
pub fn version() -> String {
    let newest = || newest_in(Path::new("/")).ok().flatten();
    IMAGE_VERSION.get().cloned().or_else(requested_version).or_else(newest).unwrap_or_default()
}

/// Returns the version in the environment variable `PG`, if any.
#[must_use]
pub fn requested_version() -> Option<String> {
    std::env::var("PG").ok().filter(|version| !version.is_empty())
}

/// Selects the version installed in `image`, if any, for the rest of this process.
///
/// # Errors
/// The image cannot be read.
pub fn use_version_of(image: &Path) -> Result<()> {
    if let Some(version) = newest_in(image)? {
        IMAGE_VERSION.get_or_init(|| version);
    }
    Ok(())
}

fn newest_in(root: &Path) -> Result<Option<String>> {
    let folder = root.join(VERSIONS_DIR);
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

/// Returns the directory with the binaries and libraries of a version.
pub(super) fn install_dir(version: &str) -> PathBuf {
    Path::new("/").join(VERSIONS_DIR).join(version)
}

/// Reads a scenario file, replacing `${PG}` with the selected version.
///
/// # Errors
/// The file cannot be read.
pub fn read_with_version(path: &Path) -> Result<String> {
    Ok(shell::read(path)?.replace(PLACEHOLDER, &version()))
}

/// Makes `version` available. If it is not installed, this process is replaced by the same command in a mount
/// namespace that has the version.
///
/// # Errors
/// The lab cannot provide this version.
pub fn ensure_version(version: &str) -> Result<()> {
    if install_dir(version).join("bin/postgres").exists() {
        return Ok(());
    }
    if version != PROVIDED_VERSION {
        return Err(LabError::new(format!(
            "this machine has no PostgreSQL {version}, and the lab can add only {PROVIDED_VERSION}"
        )));
    }
    let mut reexec = Command::new("sh");
    reexec.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("postgres.sh")).arg(shell::own_program()?);
    Err(reexec.args(std::env::args_os().skip(1)).env("PG", self::version()).exec())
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
            shell::make_dir(&root.join(VERSIONS_DIR).join(program)).unwrap();
        }
        assert_eq!(newest_in(&root).unwrap().as_deref(), Some("17"));
        std::fs::remove_dir_all(root).unwrap();
    }
}
