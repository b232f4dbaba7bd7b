//! Finds the repositories of guests that the table with `guests = true` has saved, and that the configuration
//! no longer has.

use super::LocalBackup;
use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity};
use crate::run::JobRun;

impl LocalBackup {
    /// Whether any of its repositories may exist. One that does not answer counts, so that the caller reports
    /// its error.
    #[must_use]
    pub fn may_have_repository(&self) -> bool {
        let run = JobRun::for_queries();
        tool::tools_for(self)
            .iter()
            .any(|tool| !matches!(tool.identity(&run), Ok(RepositoryIdentity::Missing)))
    }

    /// Whether the cluster has stored a backup in one of its repositories. A directory must still exist, but
    /// no server is asked.
    #[must_use]
    pub fn has_used_repository(&self) -> bool {
        let used = BackupLedger::read(self).series(self).repositories;
        self.settings.repositories.iter().any(|repository| {
            used.contains_key(&repository.location)
                && repository.local_directory().is_none_or(|path| path.exists())
        })
    }
}
