//! Finds the repositories of guests (virtual machines) that have been removed from the configuration.
//!
//! The backup table with `guests = true` gives each guest a repository of its own, from which the guest can
//! still be restored after its removal.

use super::LocalBackup;
use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity};
use crate::run::JobRun;

impl LocalBackup {
    /// Whether any of this backup's repositories may exist. An unreachable one counts as existing, so that
    /// the caller goes on to report the error.
    #[must_use]
    pub fn may_have_repository(&self) -> bool {
        let run = JobRun::for_queries();
        tool::tools_for(self)
            .iter()
            .any(|tool| !matches!(tool.identity(&run), Ok(RepositoryIdentity::Missing)))
    }

    /// Whether the ledger (the cluster's shared record of a backup) shows that one of this backup's
    /// repositories has been used. A local repository must also still exist. No server is contacted.
    #[must_use]
    pub fn has_used_repository(&self) -> bool {
        let used = BackupLedger::read(self).series(self).repositories;
        self.settings.repositories.iter().any(|repository| {
            used.contains_key(&repository.location)
                && repository.local_directory().is_none_or(|path| path.exists())
        })
    }
}
