//! `palisade confirm`: an operator states that a host is dead. The statement is shown before it is made, and it can be signed.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use palisade_client::host_off_statement::{
    HostOffStatement, SILENCE_WARNING, STATEMENT_NAMESPACE, UNKNOWN_INCARNATION,
};
use palisade_client::routes::{self, ConfirmOptions};
use palisade_client::{AGENT_SOCKET, OrderBody, Status};
use palisade_config::OrderKind;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, NO_REASON, print};
use crate::orders::{confirm_by_name, print_progress_hint, require_known_site, warn_of_effects};
use crate::signature::sign;

/// A host that has said nothing for longer is not asked.
const HEARD: Duration = Duration::from_secs(5);

/// Confirm that a host or site is off, after you have checked it. Its workloads then fail over.
///
/// The agent first reads the host's power devices, and rejects the command if one of them reports `on`. A device that does not answer
/// within 4 s is ignored. This command never switches power: `palisade fence` does that.
#[derive(Debug, Args)]
#[command(after_help = examples!("confirm b --checked 'both power cords are out'"))]
pub(crate) struct Options {
    /// The host's name in the configuration.
    #[arg(required_unless_present = "site")]
    host: Option<String>,
    /// Confirm all hosts of this site, instead of one host.
    #[arg(long, value_name = "SITE", conflicts_with = "host")]
    site: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Skip the confirmation, in which you type the name of the host or site.
    #[arg(long)]
    yes: bool,
    /// What you checked yourself, such as "both power cords are out". It becomes part of your statement that the host is off.
    #[arg(long, value_name = "TEXT")]
    checked: String,
    /// Confirm even if a power device reports `on`, as a PDU does after the power cords are pulled. The audit log records this.
    #[arg(long)]
    even_if_on: bool,
    /// Your private Ed25519 key, or the public key if ssh-agent or a token holds the private one. Required if the configuration has an
    /// `[[operator]]`.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    confirm(Path::new(AGENT_SOCKET), options)
}

/// The status of a host that has a quorum, if this one has none. That host then takes the statement, which names the life that it knows.
fn with_quorum(socket: &Path, status: Status) -> Status {
    if status.quorate {
        return status;
    }
    // For a host that is not a member yet, no other host is one.
    let heard = |ms: u64| Duration::from_millis(ms) < HEARD;
    let others =
        status.hosts.iter().filter(|host| host.name != status.host && host.heard_ago_ms.is_some_and(heard));
    let told = others
        .filter_map(|host| agent_socket::status_of_host(socket, &host.name).ok())
        .find(|told| told.quorate);
    told.unwrap_or(status)
}

fn confirm(socket: &Path, options: &Options) -> CommandResult {
    let Options { host, site, reason, checked, even_if_on, key, yes } = options;
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (checked, reason) = (words(checked), words(reason));
    if checked.is_empty() || reason.is_empty() {
        return Err(CommandError::usage(
            "--checked and --reason must not be empty, because they become part of your statement that the host is off",
        ));
    }
    crate::orders::check_reason(&reason)?;
    if let Some(key) = key {
        std::fs::File::open(key).map_err(|error| {
            CommandError::failed(format!(
                "nothing was done, because signing with {} failed: {error}",
                key.display()
            ))
        })?;
    }
    let status = agent_socket::status(socket)?;
    let (what, name, hosts) = match site {
        Some(site) => ("site", site.clone(), unproven_at(&status, site)?),
        None => ("host", host.clone().unwrap_or_default(), Vec::from_iter(host.clone())),
    };
    hosts.iter().try_for_each(|host| warn_of_effects(&status, OrderKind::Confirm, host, *yes))?;
    let status = with_quorum(socket, status);
    let statement = |host: &String| {
        let life = status.host_named(host).and_then(|known| known.incarnation.clone());
        let (cluster, life) =
            (status.cluster.clone(), life.unwrap_or_else(|| UNKNOWN_INCARNATION.to_owned()));
        let (checked, reason) = (checked.clone(), reason.clone());
        HostOffStatement {
            cluster,
            host: host.clone(),
            incarnation: life,
            evidence: checked,
            reason,
            time: SystemTime::now(),
        }
        .text()
    };
    let statements: Vec<String> = hosts.iter().map(statement).collect();
    if !yes && !hosts.is_empty() {
        print(&format!("{SILENCE_WARNING}\n\n{}\n", statements.join("\n")));
        confirm_by_name(what, &name)?;
    }
    for (index, (host, text)) in hosts.iter().zip(statements).enumerate() {
        let signature = key.as_deref().map(|key| sign(key, STATEMENT_NAMESPACE, &text)).transpose()?;
        let body = OrderBody { statement: Some(text), signature, ..OrderBody::new(host, &reason) };
        // If one host of a site has power, the operator is mistaken about the site, so none of its hosts is confirmed.
        let along_with = hosts.iter().skip(index + 1).cloned().collect();
        let request = routes::confirm_host_off(
            &body,
            &ConfirmOptions { even_if_powered_on: *even_if_on, hosts_confirmed_next: along_with },
        );
        print(&format!("{}\n", agent_socket::execute(socket, &request)?));
        print_progress_hint(host);
    }
    Ok(ExitCode::SUCCESS)
}

/// The hosts of a site for which a proof is missing.
fn unproven_at(status: &Status, site: &str) -> Result<Vec<String>, CommandError> {
    require_known_site(status, site)?;
    let hosts = || status.hosts_at(site).map(|host| &host.name);
    if let Some(member) = hosts().find(|host| **host == status.host || status.view.contains(host)) {
        return Err(CommandError::failed(format!(
            "nothing was done, because {member} at site {site} is running. To confirm a single host, give its name instead of --site"
        )));
    }
    let unproven: Vec<String> = status
        .hosts_at(site)
        .filter(|host| !host.is_out_of_cluster())
        .map(|host| host.name.clone())
        .collect();
    if unproven.is_empty() {
        print(&format!("no host of site {site} needs a statement: each is confirmed off or has left\n"));
    }
    Ok(unproven)
}
