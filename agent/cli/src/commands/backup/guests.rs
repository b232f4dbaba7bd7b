//! `palisade backup guests`: writes the `[[backup]]` that saves all virtual machines.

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

/// Back up all protected guests every night, also those that you protect later.
///
/// The command shows the `[[backup]]` that it adds to cluster.toml, and asks. It then makes the password, prepares the place for the
/// repositories, and pushes the file. Each guest has a backup under its own name, for commands such as `palisade restore NAME`. A guest that
/// has its own `[[backup]]` keeps it, and is not saved twice.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup guests /mnt/backup/vms --except scratch"))]
pub(crate) struct Options {
    /// A directory that all hosts mount, or an address of restic such as sftp:backup@10.0.0.9:/vms. Each guest gets a repository below it.
    repository: String,
    /// Do not save this guest. You can repeat this option.
    #[arg(long, value_name = "NAME")]
    except: Vec<String>,
    /// The file with the password that encrypts the backups. If it does not exist, the command makes it.
    #[arg(long, value_name = "FILE", default_value = "/etc/palisade/backup.pass")]
    password_file: String,
    /// A file with the login for the server, in lines such as AWS_SECRET_ACCESS_KEY=...
    #[arg(long, value_name = "FILE")]
    environment_file: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (new, lines) = with_table(&load_config_to_push()?, options)?;
    let hosts = HostConnections::connect_available(from_cluster(new.cluster())?)?;
    let password = Path::new(&options.password_file);
    let has_password = password.try_exists().map_err(|error| io_error(password.display(), &error))?;
    print(&format!(
        "cluster.toml changes on every host:\n{lines}{}\nThe password is {} {}, which is copied to every host.\n",
        describe_covered_guests(new.cluster()).join("\n"),
        if has_password { "the one in" } else { "a new one in" },
        password.display()
    ));
    require_confirmation(options.yes)?;
    if !has_password {
        keys::create_key_file(password).map_err(|error| io_error(password.display(), &error))?;
    }
    // This comes first, because the first backups begin with the push. The table is new, whatever an earlier one had in this place.
    let backups = BackupContext { cluster: Cluster::clone(new.cluster()), ..BackupContext::load()? };
    if let Some(table) = backups.guest_backup() {
        create_repositories(&table, true)
            .map_err(|failure| failure.with_hint_if(true, "cluster.toml was not changed"))?;
    }
    push_without_asking(&hosts, &new, "palisade backup guests")?;
    print("Each host now saves its running guests in turn. To follow that, run `palisade backup list`\n");
    Ok(ExitCode::SUCCESS)
}

/// The file with the new table, and the lines that differ.
fn with_table(before: &ConfigWithText, options: &Options) -> Result<(ConfigWithText, String), CommandError> {
    if let Some(table) = &before.cluster().guest_backup {
        return Err(CommandError::failed(format!(
            "backup `{}` already saves all guests. To change it, edit its [[backup]] in {CONFIG_PATH}, and run `palisade push`",
            table.settings.name
        )));
    }
    let except = options.except.iter().map(|name| Ok(guests::find_guest(before.cluster(), name)?.workload));
    let except = except.collect::<Result<Vec<_>, CommandError>>()?;
    let Options { repository, password_file, environment_file, .. } = options;
    edit_config_with_diff(before, |edit| {
        edit.add_guest_backup(repository, password_file, environment_file.as_deref(), &except)
    })
    .map_err(|why| CommandError::usage(format!("cluster.toml would not be valid with this backup:\n{why}")))
}
