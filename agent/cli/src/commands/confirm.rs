//! `palisade confirm`: lets an operator declare that a host, or every host of a site, is powered off.
//!
//! The cluster accepts the operator's *statement* in place of a successful fence, and starts the host's
//! workloads elsewhere. A false statement can therefore run a workload twice. The command shows the statement
//! before sending it, and can sign it with the operator's key.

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

/// A host whose last heartbeat is older than this is not asked for its status.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_secs(5);

/// Confirm that a host or site is off, so its workloads fail over.
///
/// Run this command only after you have checked for yourself. The agent first queries the host's power
/// devices, and rejects the command if any of them reports `on`. A device that does not respond within 4 s is
/// ignored. This command never powers anything off: use `palisade fence` for that.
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
    /// Do not ask you to type the name of the host or site.
    #[arg(long)]
    yes: bool,
    /// What you checked yourself, such as "both power cords are out". It becomes part of your statement that the host is off.
    #[arg(long, value_name = "TEXT")]
    checked: String,
    /// Confirm even if a power device reports `on`, as a PDU does after the power cords are pulled. The audit log records this.
    #[arg(long)]
    even_if_on: bool,
    /// Your private Ed25519 key, or the public key if the private key is in ssh-agent or on a token. Required
    /// if the configuration has an `[[operator]]`.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    let evidence = collapse_whitespace(&options.checked);
    let reason = collapse_whitespace(&options.reason);
    if evidence.is_empty() || reason.is_empty() {
        return Err(CommandError::usage(
            "--checked and --reason must not be empty, because they become part of your statement that the host is off",
        ));
    }
    crate::orders::check_reason(&reason)?;
    if let Some(key) = &options.key {
        check_key_is_readable(key)?;
    }

    let status = agent_socket::status(socket)?;
    let (target_kind, target_name, hosts) = match &options.site {
        Some(site) => ("site", site.clone(), unconfirmed_hosts_at(&status, site)?),
        None => ("host", options.host.clone().unwrap_or_default(), Vec::from_iter(options.host.clone())),
    };
    for host in &hosts {
        warn_of_effects(&status, OrderKind::Confirm, host, options.yes)?;
    }

    let status = prefer_quorate_status(socket, status);
    let statements: Vec<String> =
        hosts.iter().map(|host| statement_text(&status, host, &evidence, &reason)).collect();
    if !options.yes && !hosts.is_empty() {
        print(&format!("{SILENCE_WARNING}\n\n{}\n", statements.join("\n")));
        confirm_by_name(target_kind, &target_name)?;
    }

    for (index, (host, text)) in hosts.iter().zip(statements).enumerate() {
        let signature =
            options.key.as_deref().map(|key| sign(key, STATEMENT_NAMESPACE, &text)).transpose()?;
        let body = OrderBody { statement: Some(text), signature, ..OrderBody::new(host, &reason) };
        // If any host of the site has power, the operator is mistaken about the whole site. The agent
        // therefore also reads the power of the remaining hosts before it accepts this statement.
        let hosts_confirmed_next = hosts.iter().skip(index + 1).cloned().collect();
        let request = routes::confirm_host_off(
            &body,
            &ConfirmOptions { even_if_powered_on: options.even_if_on, hosts_confirmed_next },
        );
        print(&format!("{}\n", agent_socket::execute(socket, &request)?));
        print_progress_hint(host);
    }
    Ok(ExitCode::SUCCESS)
}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn check_key_is_readable(key: &Path) -> Result<(), CommandError> {
    std::fs::File::open(key).map_err(|error| {
        CommandError::failed(format!(
            "nothing was done, because signing with {} failed: {error}",
            key.display()
        ))
    })?;
    Ok(())
}

/// Returns the status of a host that has a quorum, or `local_status` if no such host answers.
///
/// A statement identifies the incarnation (the particular boot) of the host that is off. If this host has no
/// quorum, a peer with a quorum handles the statement, so the incarnation has to be taken from that peer's
/// status.
fn prefer_quorate_status(socket: &Path, local_status: Status) -> Status {
    if local_status.quorate {
        return local_status;
    }
    // A host that has not joined yet sees no members, so peers are chosen by their heartbeats instead.
    let is_recent = |age_ms: u64| Duration::from_millis(age_ms) < MAX_HEARTBEAT_AGE;
    let quorate_status = local_status
        .hosts
        .iter()
        .filter(|host| host.name != local_status.host && host.heard_ago_ms.is_some_and(is_recent))
        .filter_map(|host| agent_socket::status_of_host(socket, &host.name).ok())
        .find(|peer_status| peer_status.quorate);
    quorate_status.unwrap_or(local_status)
}

fn statement_text(status: &Status, host: &str, evidence: &str, reason: &str) -> String {
    let incarnation = status.host_named(host).and_then(|host| host.incarnation.clone());
    let statement = HostOffStatement {
        cluster: status.cluster.clone(),
        host: host.to_owned(),
        incarnation: incarnation.unwrap_or_else(|| UNKNOWN_INCARNATION.to_owned()),
        evidence: evidence.to_owned(),
        reason: reason.to_owned(),
        time: SystemTime::now(),
    };
    statement.text()
}

/// Returns the hosts of `site` that are not yet known to be off. Fails if this host is at the site, or is
/// connected to a host there.
fn unconfirmed_hosts_at(status: &Status, site: &str) -> Result<Vec<String>, CommandError> {
    require_known_site(status, site)?;
    let host_names = || status.hosts_at(site).map(|host| &host.name);
    if let Some(member) = host_names().find(|host| **host == status.host || status.view.contains(host)) {
        return Err(CommandError::failed(format!(
            "nothing was done, because {member} at site {site} is running. To confirm a single host, give its name instead of --site"
        )));
    }
    let unconfirmed: Vec<String> = status
        .hosts_at(site)
        .filter(|host| !host.is_out_of_cluster())
        .map(|host| host.name.clone())
        .collect();
    if unconfirmed.is_empty() {
        print(&format!(
            "there is nothing to confirm: every host at site {site} is confirmed off or has left\n"
        ));
    }
    Ok(unconfirmed)
}
