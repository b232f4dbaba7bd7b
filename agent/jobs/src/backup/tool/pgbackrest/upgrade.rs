//! The stanza after a major upgrade of PostgreSQL. Only an operator's command changes it, because pgBackRest then takes the log of another
//! database.

use super::PgBackRest;
use super::checks::is_new_enough;
use crate::backup::LocalBackup;
use crate::backup::database::as_postgres;
use crate::job::JobError;
use crate::run::JobRun;

impl LocalBackup {
    /// Checks that the pgBackRest of this host can save this version of PostgreSQL.
    ///
    /// # Errors
    /// It is missing, or too old.
    pub fn check_version_supported(version: u32) -> Result<(), String> {
        let said = JobRun::for_queries().query(as_postgres("pgbackrest")?.arg("version"));
        let said = said.map_err(|why| why.to_string())?;
        if is_new_enough(&said, version) {
            return Ok(());
        }
        Err(format!("{} is too old for PostgreSQL {version}. Install a newer one", said.trim()))
    }

    /// Lets the stanza in each repository take the log and the backups of the database that runs now. The earlier backups stay.
    ///
    /// # Errors
    /// A repository is away, or belongs to another cluster.
    pub fn upgrade_stanzas(&self) -> Result<(), String> {
        let run = JobRun::for_queries();
        let fault = |tool: PgBackRest<'_>| {
            tool.upgrade_stanza(&run).err().map(|why| format!("{}: {why}", tool.repository.location))
        };
        let faults: Vec<String> = PgBackRest::for_each_repository(self).filter_map(fault).collect();
        if faults.is_empty() { Ok(()) } else { Err(faults.join(". ")) }
    }
}

impl PgBackRest<'_> {
    fn upgrade_stanza(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        // The first backup creates it.
        if self.info_if_exists(&[], run)?.is_none() {
            return Ok(());
        }
        self.claim_stanza(run)?;
        self.query(&mut self.command(&["stanza-upgrade"])?, run)?;
        let live = self.read_live_wal(run)?;
        if self.info(run)?.db.last().is_none_or(|system| system.identifier != live.system_identifier) {
            return Err("after `stanza-upgrade`, pgBackRest still names another database".to_owned().into());
        }
        Ok(())
    }
}
