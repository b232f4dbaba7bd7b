//! Locates the binaries under test and those of earlier releases, and installs them on a lab host.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{Context, LabError, Result};
use super::shell;

/// The binaries under test.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// The CLI. The agent's binary is in the same directory.
    pub palisade: PathBuf,
    /// The witness. Only a lab with a witness needs it.
    pub witness: PathBuf,
}

impl Binaries {
    /// Finds the binaries in the directory of the lab's own executable.
    ///
    /// # Errors
    /// The CLI or the agent has not been built.
    pub fn find() -> Result<Self> {
        let lab = shell::own_program()?;
        let dir = lab.parent().context("the lab's directory")?;
        let found = Self { palisade: dir.join("palisade"), witness: dir.join("palisade-witness") };
        for binary in [&found.palisade, &found.agent()] {
            if !binary.exists() {
                return Err(LabError::new(format!(
                    "{} is not there; build it: cargo build --bins",
                    binary.display()
                )));
            }
        }
        Ok(found)
    }

    /// Returns the path of the agent's binary.
    #[must_use]
    pub fn agent(&self) -> PathBuf {
        self.palisade.with_file_name("palisade-agent")
    }
}

/// Installs the CLI at `palisade` and its sibling binaries into `dir`. As with a package manager, files are
/// replaced by renaming, so a running process keeps its old binary.
///
/// # Errors
/// A file cannot be written.
pub fn install(palisade: &Path, dir: &Path) -> Result<()> {
    for name in ["palisade-agent", "palisade-jobs", "palisade-web", "palisade"] {
        let (from, to) = (palisade.with_file_name(name), dir.join(name));
        // A hard link saves copying 70 MB per host, but means that these files must never be modified in
        // place.
        if from.exists() && fs::hard_link(&from, &to).is_err() {
            let temporary = to.with_extension("new");
            fs::copy(&from, &temporary).context(temporary.display())?;
            fs::rename(&temporary, &to).context(to.display())?;
        }
    }
    Ok(())
}

/// Returns the path of an earlier release's CLI, as built by `tests/previous.sh`. The release's other
/// binaries are in the same directory. `release` is a commit, or `previous` for the commit in
/// `tests/previous`.
///
/// # Errors
/// The release has not been built.
pub fn earlier_release_binary(release: &str) -> Result<PathBuf> {
    let commit = if release == "previous" { previous_release().0 } else { release };
    let palisade = crate::persistent_dir().join("previous").join(commit).join("palisade");
    if palisade.exists() {
        return Ok(palisade);
    }
    Err(LabError::new(format!(
        "{} is not there; build it: sh tests/previous.sh {commit}",
        palisade.display()
    )))
}

/// Returns the commit and the version of the previous release.
fn previous_release() -> (&'static str, &'static str) {
    let mut lines = include_str!("../../previous").lines().filter(|line| !line.starts_with('#'));
    (lines.next().unwrap_or_default(), lines.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    /// If the versions were equal, apt would see no upgrade, and old and new agents would appear to be the
    /// same release.
    #[test]
    fn the_version_is_higher_than_that_of_the_previous_release() {
        let numbers =
            |version: &str| version.split('.').map(|number| number.parse().unwrap()).collect::<Vec<u32>>();
        let (current, previous) = (env!("CARGO_PKG_VERSION"), super::previous_release().1);
        assert!(numbers(current) > numbers(previous), "raise the version in Cargo.toml above {previous}");
    }
}
