//! `palisade backup guests`: writes the `[[backup]]` that saves all virtual machines.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_core::config::{Cluster, ConfigWithText};

use crate::backups::{Backups, covered_guests, create_repositories};
use crate::command::{Ended, Failure, failed, print};
use crate::config_change::{changed, file_to_push, push_confirmed};
use crate::files::CONFIG_PATH;
use crate::hosts::{Hosts, of_cluster};
use crate::terminal::ask;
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

pub(crate) fn run(options: &Options) -> Ended {
    let (new, lines) = with_table(&file_to_push()?, options)?;
    let hosts = Hosts::reach_living(of_cluster(new.cluster())?)?;
    let password = Path::new(&options.password_file);
    let has_password = password.try_exists().map_err(|error| failed(password.display(), &error))?;
    print(&format!(
        "cluster.toml changes on every host:\n{lines}{}\nThe password is {} {}, which is copied to every host.\n",
        covered_guests(new.cluster()).join("\n"),
        if has_password { "the one in" } else { "a new one in" },
        password.display()
    ));
    ask(options.yes)?;
    if !has_password {
        keys::make(password).map_err(|error| failed(password.display(), &error))?;
    }
    // This comes first, because the first backups begin with the push. The table is new, whatever an earlier one had in this place.
    let backups = Backups { cluster: Cluster::clone(new.cluster()), ..Backups::of_this_host()? };
    if let Some(table) = backups.table_of_guests() {
        create_repositories(&table, true)
            .map_err(|failure| failure.with(true, "cluster.toml was not changed"))?;
    }
    push_confirmed(&hosts, &new, "palisade backup guests")?;
    print("Each host now saves its running guests in turn. To follow that, run `palisade backup list`\n");
    Ok(ExitCode::SUCCESS)
}

/// The file with the new table, and the lines that differ.
fn with_table(before: &ConfigWithText, options: &Options) -> Result<(ConfigWithText, String), Failure> {
    if let Some(table) = &before.cluster().guest_backup {
        return Err(Failure::failed(format!(
            "backup `{}` already saves all guests. To change it, edit its [[backup]] in {CONFIG_PATH}, and run `palisade push`",
            table.settings.name
        )));
    }
    let except = options.except.iter().map(|name| Ok(guests::named(before.cluster(), name)?.workload));
    let except = except.collect::<Result<Vec<_>, Failure>>()?;
    let Options { repository, password_file, environment_file, .. } = options;
    changed(before, |edit| {
        edit.add_guest_backup(repository, password_file, environment_file.as_deref(), &except)
    })
    .map_err(|why| Failure::usage(format!("cluster.toml would not be valid with this backup:\n{why}")))
}
