//! `palisade copy reload`.

use std::process::ExitCode;

use clap::Args;

use super::servers::DatabaseServers;
use crate::command::{CommandError, CommandResult, print};

/// Have PostgreSQL read its configuration files on every host with a replica.
///
/// The command reports errors in the files, and the settings that need `palisade replica restart`. Exit status 0: every server has read its
/// files, and they have no errors.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "palisade replica reload")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = &options.workload;
    let servers = DatabaseServers { workload: name, reason: &options.reason };
    let mut faults = Vec::new();
    for copy in servers.read_fresh()?.replicas() {
        let host = &copy.host;
        let reloaded = DatabaseServers::unreachable_reason(copy)
            .map_or_else(|| servers.reload(host), |why| Err(CommandError::failed(why)));
        let errors = match reloaded {
            Ok(server) => server.config_file_errors.into_iter().chain(server.task_error).collect(),
            Err(failure) => vec![failure.message],
        };
        if errors.is_empty() {
            print(&format!("PostgreSQL on {host} has read its configuration files\n"));
        }
        faults.extend(errors.iter().map(|error| format!("\n  {host}: {error}")));
    }
    for copy in servers.read()?.replicas().into_iter().filter(|copy| !copy.restart_pending.is_empty()) {
        let reasons = copy.restart_pending.join(", ");
        print(&format!(
            "restart pending on {}: {reasons}. Run `palisade replica restart {name}`\n",
            copy.host
        ));
    }
    match faults.is_empty() {
        true => Ok(ExitCode::SUCCESS),
        false => Err(CommandError::failed(format!(
            "the reload of {name} is not complete. Repair these causes, and repeat the command:{}",
            faults.concat()
        ))),
    }
}
