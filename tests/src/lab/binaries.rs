//! The programs under test.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{Context, LabError, Result};
use super::shell;

/// The binaries under test.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// The command line. The agent lies beside it.
    pub palisade: PathBuf,
    /// The witness. Only a lab with a witness needs it.
    pub witness: PathBuf,
}

impl Binaries {
    /// Those beside the lab's own binary.
    ///
    /// # Errors
    /// They have not been built.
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

    /// The program of the agent.
    #[must_use]
    pub fn agent(&self) -> PathBuf {
        self.palisade.with_file_name("palisade-agent")
    }
}

/// Puts the programs of an agent into a directory, as a package manager does: a new file takes the name, and a running process keeps the old
/// one.
///
/// # Errors
/// A file cannot be written.
pub fn install(palisade: &Path, dir: &Path) -> Result<()> {
    for name in ["palisade-agent", "palisade-jobs", "palisade-web", "palisade"] {
        let (from, to) = (palisade.with_file_name(name), dir.join(name));
        // A link saves a copy of 70 MB for each host. So nothing may write into these files.
        if from.exists() && fs::hard_link(&from, &to).is_err() {
            let fresh = to.with_extension("new");
            fs::copy(&from, &fresh).context(fresh.display())?;
            fs::rename(&fresh, &to).context(to.display())?;
        }
    }
    Ok(())
}

/// The command line of an earlier release, as `tests/previous.sh` builds it. Its other programs lie beside it. `release` is a commit, or
/// `previous` for the one that `tests/previous` names.
///
/// # Errors
/// It has not been built.
pub fn earlier_release_binary(release: &str) -> Result<PathBuf> {
    let commit = if release == "previous" { previous().0 } else { release };
    let palisade = crate::persistent_dir().join("previous").join(commit).join("palisade");
    if palisade.exists() {
        return Ok(palisade);
    }
    Err(LabError::new(format!(
        "{} is not there; build it: sh tests/previous.sh {commit}",
        palisade.display()
    )))
}

/// The commit and the version of the previous release.
fn previous() -> (&'static str, &'static str) {
    let mut lines = include_str!("../../previous").lines().filter(|line| !line.starts_with('#'));
    (lines.next().unwrap_or_default(), lines.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    /// With an equal version, apt sees no upgrade, and hosts take each other for the same release.
    #[test]
    fn the_version_is_higher_than_that_of_the_previous_release() {
        let numbers =
            |version: &str| version.split('.').map(|number| number.parse().unwrap()).collect::<Vec<u32>>();
        let (now, previous) = (env!("CARGO_PKG_VERSION"), super::previous().1);
        assert!(numbers(now) > numbers(previous), "raise the version in Cargo.toml above {previous}");
    }
}
