//! How restic restores a path.

use super::{Fetch, Fetched, Restic};
use crate::job::Stopped;
use crate::run::Run;

impl Restic<'_> {
    pub(super) fn restore(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        let mut restore = self.command(&["restore", "--no-lock", "--verify", &fetch.snapshot.id])?;
        restore.arg("--target").arg(fetch.stage).args(["--include", &literal(&fetch.path.to_string_lossy())]);
        self.succeeded(&run.program(&mut restore, &mut |_| {})?)?;
        Ok(fetch.done())
    }
}

/// A path as a pattern of restic (`filepath.Match` of Go) that matches it alone.
fn literal(path: &str) -> String {
    path.chars()
        .flat_map(|letter| "*?[\\".contains(letter).then_some('\\').into_iter().chain([letter]))
        .collect()
}
