//! The version of PostgreSQL that a run uses: the variable `PG`, or that of Debian 12.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::shell;
use super::trouble::{Context, Result, Trouble};

/// That of Debian 12.
const USUAL: &str = "15";
/// `tests/postgres.sh` provides this one.
const OTHER: &str = "17";
/// How scenarios write the version. A shell inside a host expands it in the same way.
const PLACEHOLDER: &str = "${PG:-15}";

/// Such as `15`.
#[must_use]
pub fn version() -> String {
    std::env::var("PG").ok().filter(|version| !version.is_empty()).unwrap_or_else(|| USUAL.to_owned())
}

/// The folder with the programs and libraries of a version.
pub(super) fn installed(version: &str) -> PathBuf {
    Path::new("/usr/lib/postgresql").join(version)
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
pub fn provide(version: &str) -> Result<()> {
    if version == USUAL || installed(version).join("bin/postgres").exists() {
        return Ok(());
    }
    if version != OTHER {
        return Err(Trouble::new(format!(
            "the lab has no PostgreSQL {version}. Use PG={USUAL} or PG={OTHER}"
        )));
    }
    let mut again = Command::new("sh");
    again.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("postgres.sh")).arg(shell::own_program()?);
    Err(again.args(std::env::args_os().skip(1)).env("PG", self::version()).exec()).during("tests/postgres.sh")
}
