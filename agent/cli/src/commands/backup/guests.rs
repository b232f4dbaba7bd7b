//! `palisade backup guests`: adds one `[[backup]]` table to cluster.toml that covers all protected virtual
//! machines.
//!
//! The command creates the password and the repositories, and then pushes the new configuration to all hosts.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_config::{Cluster, ConfigWithText};

use crate::backups::{BackupContext, create_repositories, describe_covered_guests};
use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, push_without_asking};
use crate::config_files::CONFIG_PATH;
use crate::hosts::{HostConnections, from_cluster};
use crate::terminal::require_confirmation;
use crate::{guests, keys};

/// Set up nightly backups of all protected VMs, including those that you add later.
///
/// The command shows the `[[backup]]` that it will add to cluster.toml, and asks for confirmation. It then
/// generates the password, creates the repositories, and pushes the configuration. Each VM gets a backup
/// under its own name, for use in commands such as `palisade restore NAME`. A VM that has its own
/// `[[backup]]` keeps it, and is not backed up twice.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup guests /mnt/backup/vms --except scratch"))]
pub(crate) struct Options {
    /// A directory that all hosts mount, or a restic location such as sftp:backup@10.0.0.9:/vms. Each VM gets
    /// a repository below it.
    repository: String,
    /// Do not back up this VM. May be repeated.
    #[arg(long, value_name = "NAME")]
    except: Vec<String>,
    /// The file that holds the encryption password. It is created if it does not exist.
    #[arg(long, value_name = "FILE", default_value = "/etc/palisade/backup.pass")]
    password_file: String,
    /// A file with the credentials for the server, as lines such as AWS_SECRET_ACCESS_KEY=...
    #[arg(long, value_name = "FILE")]
    environment_file: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (new_config, diff) = add_backup_table(&load_config_to_push()?, options)?;
    let hosts = HostConnections::connect_available(from_cluster(new_config.cluster())?)?;
    let password_file = Path::new(&options.password_file);
    let has_password =
        password_file.try_exists().map_err(|error| io_error(password_file.display(), &error))?;
    print(&format!(
        "cluster.toml changes on every host:\n{diff}{}\n{} {}, and will be copied to every host.\n",
        describe_covered_guests(new_config.cluster()).join("\n"),
        if has_password { "The password is read from" } else { "A new password is written to" },
        password_file.display()
    ));
    require_confirmation(options.yes)?;

    if !has_password {
        keys::create_key_file(password_file).map_err(|error| io_error(password_file.display(), &error))?;
    }
    // The first backups start as soon as the configuration is pushed, so the repositories have to exist by
    // then. A missing repository that once held backups is normally treated as an error. This `[[backup]]`
    // table is new, so such a repository is recreated.
    let backups = BackupContext { cluster: Cluster::clone(new_config.cluster()), ..BackupContext::load()? };
    if let Some(backup) = backups.guest_backup() {
        create_repositories(&backup, true)
            .map_err(|error| error.with_hint_if(true, "cluster.toml was not changed"))?;
    }
    push_without_asking(&hosts, &new_config, "palisade backup guests")?;
    print(
        "Each host is now backing up its running VMs, one at a time. To see the progress, run `palisade backup list`\n",
    );
    Ok(ExitCode::SUCCESS)
}

/// Returns the configuration with the new `[[backup]]` table, and the diff to show to the operator.
fn add_backup_table(
    config: &ConfigWithText,
    options: &Options,
) -> Result<(ConfigWithText, String), CommandError> {
    if let Some(existing) = &config.cluster().guest_backup {
        return Err(CommandError::failed(format!(
            "backup `{}` already covers all VMs. To change it, edit its [[backup]] in {CONFIG_PATH}, and run `palisade push`",
            existing.settings.name
        )));
    }
    let mut excluded_workloads = Vec::new();
    for name in &options.except {
        excluded_workloads.push(guests::find_guest(config.cluster(), name)?.workload);
    }
    let Options { repository, password_file, environment_file, .. } = options;
    edit_config_with_diff(config, |edit| {
        edit.add_guest_backup(repository, password_file, environment_file.as_deref(), &excluded_workloads)
    })
    .map_err(|reason| {
        CommandError::usage(format!("cluster.toml would not be valid with this backup:\n{reason}"))
    })
}
