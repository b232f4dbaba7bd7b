//! Creates the repository of a guest that the table with `guests = true` saves for the first time. It never
//! replaces one that has had backups.

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{LocalBackup, repository};
use crate::job::JobError;
use crate::run::JobRun;

/// The table's own repository proves that the place is not an empty mount point, and that this host has the
/// right password.
pub(super) fn create_repository(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    ledger.check_format()?;
    let own = tool.repository();
    if repository::unavailable_reason(backup, own, ledger).is_some()
        || tool.identity(run)? != RepositoryIdentity::Missing
    {
        return Ok(());
    }
    let cluster = crate::load_config()?;
    let Some(table) = &cluster.guest_backup else { return Ok(()) };
    let table = LocalBackup::new(&cluster, &table.settings, &backup.host);
    let Some(beside) = tool::tools_for(&table)
        .into_iter()
        .find(|its| its.repository().configured_location == own.configured_location)
    else {
        return Ok(());
    };
    repository::check_known(&table, beside.as_ref(), &BackupLedger::read(&table), run)?;
    run.report_step("creating the repository");
    tool.create_repository(run)
}
