//! Creates the repository of a guest that the table with `guests = true` saves for the first time. It never replaces one that has had backups.

use super::ledger::Ledger;
use super::tool::{self, Identity, Tool};
use super::{BackupHere, repository};
use crate::job::Stopped;
use crate::run::Run;

/// The table's own repository proves that the place is not an empty mount point, and that this host has the right password.
pub(super) fn create_repository(
    backup: &BackupHere,
    tool: &dyn Tool,
    ledger: &Ledger,
    run: &Run<'_>,
) -> Result<(), Stopped> {
    ledger.check_format()?;
    let own = tool.repository();
    if repository::is_away(backup, own, ledger).is_some() || tool.identity(run)? != Identity::Missing {
        return Ok(());
    }
    let cluster = crate::configuration()?;
    let Some(table) = &cluster.guest_backup else { return Ok(()) };
    let table = BackupHere::new(&cluster, &table.settings, &backup.host);
    let Some(beside) = tool::all(&table)
        .into_iter()
        .find(|its| its.repository().configured_location == own.configured_location)
    else {
        return Ok(());
    };
    repository::open(&table, beside.as_ref(), &Ledger::read(&table), run)?;
    run.step("creating the repository");
    tool.create(run)
}
