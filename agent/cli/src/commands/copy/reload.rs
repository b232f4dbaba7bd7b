//! `palisade replica reload`: makes PostgreSQL reload its configuration files on every host with a replica.
//!
//! A failure on one host does not stop the reload on the others. All errors are reported at the end.

use std::process::ExitCode;

use clap::Args;
use palisade_client::status::ReplicaStatus;

use super::servers::DatabaseServers;
use crate::command::{CommandError, CommandResult, print};

/// Reload PostgreSQL's configuration on every host that has a replica.
///
/// The command reports errors in the configuration files, and any settings that need `palisade replica
/// restart`. It exits with 0 if every server has reloaded its files without errors.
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

    let mut error_lines = Vec::new();
    for replica in servers.read_fresh()?.replicas() {
        let host = &replica.host;
        let errors = reload_replica(&servers, replica);
        if errors.is_empty() {
            print(&format!("PostgreSQL on {host} has reloaded its configuration\n"));
        }
        error_lines.extend(errors.iter().map(|error| format!("\n  {host}: {error}")));
    }

    for replica in servers.read()?.replicas() {
        if !replica.restart_pending.is_empty() {
            let reasons = replica.restart_pending.join(", ");
            print(&format!(
                "restart pending on {}: {reasons}. Run `palisade replica restart {name}`\n",
                replica.host
            ));
        }
    }

    if !error_lines.is_empty() {
        return Err(CommandError::failed(format!(
            "the reload of {name} is incomplete. Fix these errors, then run the command again:{}",
            error_lines.concat()
        )));
    }
    Ok(ExitCode::SUCCESS)
}

/// Reloads one server, and returns the errors that occurred, including those in its configuration files.
fn reload_replica(servers: &DatabaseServers<'_>, replica: &ReplicaStatus) -> Vec<String> {
    if let Some(reason) = DatabaseServers::unreachable_reason(replica) {
        return vec![reason];
    }
    match servers.reload(&replica.host) {
        Ok(server) => server.config_file_errors.into_iter().chain(server.task_error).collect(),
        Err(error) => vec![error.message],
    }
}
