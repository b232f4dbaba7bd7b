//! Creates a guest's repository automatically before its first backup.
//!
//! The backup table with `guests = true` is a template, from which each guest (virtual machine) gets a
//! repository of its own. A repository that has had backups and is now missing is never created again.

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{LocalBackup, repository};
use crate::job::JobError;
use crate::run::JobRun;

/// Creates the guest's repository if it has never existed. The template's own repository must be readable,
/// which proves that the location is not an empty mount point, and that this host has the right password.
pub(super) fn create_repository(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    ledger.check_format()?;
    let guest_repository = tool.repository();
    if repository::unavailable_reason(backup, guest_repository, ledger).is_some()
        || tool.identity(run)? != RepositoryIdentity::Missing
    {
        return Ok(());
    }
    let cluster = crate::load_config()?;
    let Some(template) = &cluster.guest_backup else { return Ok(()) };
    let template = LocalBackup::new(&cluster, &template.settings, &backup.host);
    let Some(template_tool) = tool::tools_for(&template)
        .into_iter()
        .find(|other| other.repository().configured_location == guest_repository.configured_location)
    else {
        return Ok(());
    };
    repository::check_known(&template, template_tool.as_ref(), &BackupLedger::read(&template), run)?;
    run.report_step("creating the repository");
    tool.create_repository(run)
}
