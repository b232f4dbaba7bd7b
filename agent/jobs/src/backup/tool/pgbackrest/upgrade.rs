//! Upgrades a *stanza* (pgBackRest's store for the backups and WAL of one database) after a major upgrade of
//! PostgreSQL.
//!
//! The upgrade makes pgBackRest accept the WAL of a different database, so it only happens on an operator's
//! command.

use super::PgBackRest;
use super::checks::is_new_enough;
use crate::backup::LocalBackup;
use crate::backup::database::as_postgres;
use crate::job::JobError;
use crate::run::JobRun;

impl LocalBackup {
    /// Checks that the pgBackRest on this host supports this version of PostgreSQL.
    ///
    /// # Errors
    /// Fails if pgBackRest is missing or too old.
    pub fn check_version_supported(version: u32) -> Result<(), String> {
        let output = JobRun::for_queries().query(as_postgres("pgbackrest")?.arg("version"));
        let output = output.map_err(|error| error.to_string())?;
        if is_new_enough(&output, version) {
            return Ok(());
        }
        Err(format!("{} is too old for PostgreSQL {version}. Install a newer one", output.trim()))
    }

    /// Makes the stanza in each repository accept WAL and backups from the running database. Earlier backups
    /// are kept.
    ///
    /// # Errors
    /// Fails if a repository is unreachable, or belongs to another cluster.
    pub fn upgrade_stanzas(&self) -> Result<(), String> {
        let run = JobRun::for_queries();
        let mut errors = Vec::new();
        for tool in PgBackRest::for_each_repository(self) {
            if let Err(error) = tool.upgrade_stanza(&run) {
                errors.push(format!("{}: {error}", tool.repository.location));
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors.join(". ")) }
    }
}

impl PgBackRest<'_> {
    fn upgrade_stanza(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        // A missing stanza is created by the first backup.
        if self.info_if_exists(&[], run)?.is_none() {
            return Ok(());
        }
        self.claim_stanza(run)?;
        self.query(&mut self.command(&["stanza-upgrade"])?, run)?;

        let live = self.read_live_wal(run)?;
        if self.info(run)?.db.last().is_none_or(|database| database.identifier != live.system_identifier) {
            return Err("after `stanza-upgrade`, pgBackRest still refers to a different database"
                .to_owned()
                .into());
        }
        Ok(())
    }
}
