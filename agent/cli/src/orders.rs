//! Sends *orders* to the local agent. An order is an operator's request that changes the cluster's state,
//! such as draining a host or stopping a workload.
//!
//! Before an order that reduces protection against failures (such as disarming fencing) or can lose data, the
//! operator is shown the consequences and has to confirm. To confirm a fence, the operator types the host's
//! name.

use std::io::{BufRead, IsTerminal};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use palisade_client::order_effect::{AcceptedFenceOrder, OrderEffect};
use palisade_client::routes::{self, AgentError};
use palisade_client::status::{HostState, Status, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::order::SubjectKind;
use palisade_config::{OrderKind, closest_names};

use super::command::{CommandError, CommandResult, NO_REASON, print};
use super::order_effect::WaitOptions;
use super::time::parse_duration_ms;
use super::{agent_socket, terminal};

// These structs have no doc comments, because clap would use one as the description of each command that
// flattens the struct.
#[derive(Debug, Args)]
pub(crate) struct FenceOrderOptions {
    /// The host's name in the configuration.
    pub(crate) host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    pub(crate) reason: String,
    /// Skip the confirmation, in which you type the host's name.
    #[arg(long)]
    pub(crate) yes: bool,
}

// The options of an order about one workload.
#[derive(Debug, Args)]
pub(crate) struct WorkloadOrderOptions {
    /// The workload's name in the configuration.
    pub(crate) workload: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    pub(crate) reason: String,
}

// The options of an order that ends a drain or a maintenance.
#[derive(Debug, Args)]
pub(crate) struct ResumeHostOptions {
    /// The host's name in the configuration.
    pub(crate) host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "it is done")]
    pub(crate) reason: String,
}

/// Sends an order about the host or workload `name`, or about the whole cluster if `name` is empty. Asks for
/// confirmation if the order reduces protection.
pub(crate) fn give(kind: OrderKind, name: &str, reason: &str, yes: bool) -> Result<(), CommandError> {
    confirm_and_send(Path::new(AGENT_SOCKET), kind, &OrderBody::new(name, reason), yes)
}

/// Like [`give`], for an order that expires after `duration`.
pub(crate) fn give_with_duration(
    kind: OrderKind,
    name: &str,
    duration: &str,
    reason: &str,
    yes: bool,
) -> Result<(), CommandError> {
    let body = OrderBody { duration_ms: parse_duration_ms(duration)?, ..OrderBody::new(name, reason) };
    confirm_and_send(Path::new(AGENT_SOCKET), kind, &body, yes)
}

/// Sends an order about a workload and a target host, without asking for confirmation.
pub(crate) fn give_with_target(
    kind: OrderKind,
    name: &str,
    to: &str,
    reason: &str,
) -> Result<(), CommandError> {
    send(
        Path::new(AGENT_SOCKET),
        kind,
        &OrderBody { target_host: to.to_owned(), ..OrderBody::new(name, reason) },
    )
}

/// Sends an order that can lose data, after showing what would be lost and asking for confirmation.
pub(crate) fn give_data_loss_order(kind: OrderKind, body: &OrderBody, yes: bool) -> Result<(), CommandError> {
    check_reason(&body.reason)?;
    let socket = Path::new(AGENT_SOCKET);
    let losses = protection_losses(socket, kind, body);
    for loss in &losses {
        print(&format!("warning: {loss}\n"));
    }
    // If nothing would be lost, the order is pointless. The agent then rejects it and explains why.
    if !losses.is_empty() && !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    send(socket, kind, body)
}

fn confirm_and_send(socket: &Path, kind: OrderKind, body: &OrderBody, yes: bool) -> Result<(), CommandError> {
    check_reason(&body.reason)?;
    terminal::confirm_losses(&protection_losses(socket, kind, body), yes)?;
    send(socket, kind, body)
}

/// Validates a reason by the agent's rules. Commands call this before prompting, so that the operator does
/// not confirm an order that will be rejected anyway.
pub(crate) fn check_reason(reason: &str) -> Result<(), CommandError> {
    palisade_client::order::check_reason(reason)
        .map(drop)
        .map_err(|error| CommandError::failed(format!("rejected: {error}")))
}

/// Asks the agent which protection the order would remove.
pub(crate) fn protection_losses(socket: &Path, kind: OrderKind, body: &OrderBody) -> Vec<String> {
    routes::protection_losses(kind, body)
        .send(socket)
        .map_or_else(|error| failed_loss_query_warnings(&error), |answer| answer.losses)
}

/// Returns the warnings to show if the query for protection losses has failed.
///
/// No warning is needed if the agent is not running or has rejected the query: either the order will fail
/// with its own error, or the agent is too old to support the query.
fn failed_loss_query_warnings(error: &AgentError) -> Vec<String> {
    if error.may_have_taken_effect() {
        vec![format!("cannot determine which protection this command removes: {error}")]
    } else {
        Vec::new()
    }
}

/// Sends an order without asking for confirmation, and prints the agent's response.
pub(crate) fn send(socket: &Path, kind: OrderKind, body: &OrderBody) -> Result<(), CommandError> {
    send_quietly(socket, kind, body)?;
    if kind.warning.is_some() && !kind.is_for_jobs() {
        print_progress_hint(&body.subject);
    }
    Ok(())
}

pub(crate) fn print_progress_hint(name: &str) {
    print(&format!("To follow the progress, run `palisade why {name}`\n"));
}

/// Like [`send`], but without the hint on following the order's progress.
fn send_quietly(socket: &Path, kind: OrderKind, body: &OrderBody) -> Result<(), CommandError> {
    let OrderBody { subject: name, target_host: to, .. } = body;
    let message = agent_socket::give_order(socket, kind, body, |missing, known| match kind.subject_kind() {
        SubjectKind::Workload if to.is_empty() || missing != to => {
            unknown_name_error("workload", name, known)
        }
        SubjectKind::Workload => unknown_host_error(to, known),
        SubjectKind::Site => unknown_name_error("site", name, known),
        SubjectKind::Host | SubjectKind::Plan | SubjectKind::Backup | SubjectKind::Nothing => {
            unknown_host_error(name, known)
        }
    })?;
    print(&format!("{message}\n"));
    Ok(())
}

/// Sends the order `fence` or `unfence` after the operator has typed the host's name, and waits for its
/// effect.
pub(crate) fn give_fence_order(
    kind: OrderKind,
    options: &FenceOrderOptions,
    waiting: &WaitOptions,
) -> CommandResult {
    let (order, sent_at) = confirm_and_send_fence_order(Path::new(AGENT_SOCKET), kind, options)?;
    if !waiting.should_wait() {
        print_progress_hint(&options.host);
    }
    waiting
        .wait_for_since(
            if kind == OrderKind::Fence { OrderEffect::Fenced(order) } else { OrderEffect::PoweredOn(order) },
            sent_at,
        )
        .map(|()| ExitCode::SUCCESS)
}

/// Confirms and sends a fence order. Returns the accepted order and the time at which it was sent.
fn confirm_and_send_fence_order<'a>(
    socket: &Path,
    kind: OrderKind,
    options: &'a FenceOrderOptions,
) -> Result<(AcceptedFenceOrder<'a>, Instant), CommandError> {
    let FenceOrderOptions { host, reason, yes } = options;
    check_reason(reason)?;
    let is_fence = kind == OrderKind::Fence;
    let status = show_effects(socket, kind, options).map_err(|failure| {
        let no_agent = is_fence && palisade_client::is_agent_absent(socket);
        failure.with_hint_if(no_agent, "To fence the host without an agent, add --direct. The command first explains the risk, and how to accept it")
    })?;
    let body = OrderBody::new(host, reason);
    terminal::confirm_losses(&protection_losses(socket, kind, &body), true)?;
    if !yes {
        confirm_by_name("host", host)?;
    }
    let sent_at = Instant::now();
    send_quietly(socket, kind, &body).map_err(|failure| {
        // The hint does not apply to the local host, which can never fence itself.
        let no_quorum = is_fence && !status.quorate && status.host != *host;
        failure.with_hint_if(
            no_quorum,
            "If no host has quorum, add --direct. The command first explains the risk",
        )
    })?;
    Ok((AcceptedFenceOrder::new(host, AcceptedFenceOrder::incarnation_of(&status, host)), sent_at))
}

/// Reads the status and shows the effects of the order. A wrong host name or a stopped agent is thus reported
/// before the prompt.
fn show_effects(socket: &Path, kind: OrderKind, options: &FenceOrderOptions) -> Result<Status, CommandError> {
    let status = agent_socket::status(socket)?;
    warn_of_effects(&status, kind, &options.host, options.yes)?;
    Ok(status)
}

/// Checks that `host` exists, and shows the effects of the order unless the operator has passed `--yes`.
pub(crate) fn warn_of_effects(
    status: &Status,
    kind: OrderKind,
    host: &str,
    yes: bool,
) -> Result<(), CommandError> {
    require_known_host(status, host)?;
    if !yes {
        let warning = kind.warning.unwrap_or_default().replace("{}", host);
        print(&format!("{warning}\n{}", describe_affected_workloads(status, host)));
    }
    Ok(())
}

/// Returns the user who runs this command, for the audit log.
pub(crate) fn operator_name() -> String {
    let uid = nix::unistd::getuid();
    if uid.is_root() { "root".to_owned() } else { format!("uid {uid}") }
}

pub(crate) fn require_known_host(status: &Status, host: &str) -> Result<(), CommandError> {
    let names: Vec<String> = status.hosts.iter().map(|host| host.name.clone()).collect();
    if names.iter().any(|name| name == host) { Ok(()) } else { Err(unknown_host_error(host, &names)) }
}

pub(crate) fn require_known_site(status: &Status, site: &str) -> Result<(), CommandError> {
    let names: Vec<String> = status.sites.iter().map(|site| site.name.clone()).collect();
    if names.is_empty() {
        Err(no_sites_error())
    } else if names.iter().any(|name| name == site) {
        Ok(())
    } else {
        Err(unknown_name_error("site", site, &names))
    }
}

pub(crate) fn no_sites_error() -> CommandError {
    CommandError::usage(
        "this cluster has no sites. To spread a cluster over two sites, see /usr/share/doc/palisade/manual/how-to/two-sites.md",
    )
}

pub(crate) fn unknown_host_error(host: &str, known: &[String]) -> CommandError {
    unknown_name_error("host", host, known)
}

pub(crate) fn unknown_name_error(noun: &str, name: &str, known: &[String]) -> CommandError {
    let similar = closest_names(name, known.iter().map(String::as_str));
    let suggestion = if similar.is_empty() {
        String::new()
    } else {
        format!(" Did you mean `{}`?", similar.join("` or `"))
    };
    CommandError::usage(format!("there is no {noun} `{name}`.{suggestion} Configured: {}", known.join(", ")))
}

/// If `host` is unreachable, returns the workloads that might be running on it: those that should run, but
/// that no reachable host reports.
pub(crate) fn possibly_running_on<'a>(status: &'a Status, host: &str) -> Vec<&'a WorkloadStatus> {
    let is_unreachable = status
        .host_named(host)
        .is_some_and(|known| known.state.is_lost() || known.state == HostState::Unheard);
    if !is_unreachable {
        return Vec::new();
    }
    status
        .workloads
        .iter()
        .filter(|workload| workload.should_run() && workload.busy_hosts.is_empty())
        .collect()
}

/// Returns the workloads that `host` reports now, or reported in its last heartbeat.
pub(crate) fn last_known_workloads<'a>(status: &'a Status, host: &str) -> Vec<&'a str> {
    let last_reported =
        status.hosts.iter().find(|known| known.name == host).map_or(&[][..], |known| &known.last_workloads);
    let runs = |workload: &&WorkloadStatus| {
        workload.busy_hosts.iter().any(|name| name == host) || last_reported.contains(&workload.name)
    };
    status.workloads.iter().filter(runs).map(|workload| workload.name.as_str()).collect()
}

/// Describes the host's state and the workloads that would stop with it, as far as the local agent knows.
fn describe_affected_workloads(status: &Status, host: &str) -> String {
    let last_known = last_known_workloads(status, host);
    let state =
        status.hosts.iter().find(|known| known.name == host).map_or("unknown", |known| known.state.name());
    let possible: Vec<&str> =
        possibly_running_on(status, host).iter().map(|workload| workload.name.as_str()).collect();
    if last_known.is_empty() && !possible.is_empty() {
        return format!(
            "The host's state is `{state}`, and it is unreachable. Workloads that may still be running on it: {}.\n",
            possible.join(", ")
        );
    }
    let workloads = if last_known.is_empty() { "none".to_owned() } else { last_known.join(", ") };
    format!("The host's state is `{state}`. Workloads last known to run on it: {workloads}.\n")
}

/// Makes the operator type `name` to confirm. `noun` is "host" or "site".
pub(crate) fn confirm_by_name(noun: &str, name: &str) -> Result<(), CommandError> {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return Err(CommandError::usage(format!(
            "without a terminal you cannot type the {noun}'s name to confirm. Add --yes"
        )));
    }
    print(&format!("Type the {noun}'s name to continue: "));
    let mut line = String::new();
    input.lock().read_line(&mut line).map_err(|error| CommandError::failed(error.to_string()))?;
    if line.trim() == name {
        Ok(())
    } else {
        Err(CommandError::failed("nothing was done, because the name did not match"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_agent::testing::TempDir;
    use palisade_agent::testing::agent::spawn_fake_agent;

    fn order(kind: OrderKind, host: &str) -> CommandResult {
        let options =
            FenceOrderOptions { host: host.to_owned(), reason: "disk on fire".to_owned(), yes: true };
        confirm_and_send_fence_order(&spawn_fake_agent(&TempDir::new()), kind, &options)
            .map(|_| ExitCode::SUCCESS)
    }

    #[test]
    #[ignore = "needs root"]
    fn fence_order_is_accepted_or_fails_with_the_agents_reason() {
        assert_eq!(order(OrderKind::Fence, "b").unwrap(), ExitCode::SUCCESS);
        for (kind, host, status, message) in [
            (OrderKind::Fence, "c", 1, "rejected: c is healthy"),
            (OrderKind::Fence, "q", 2, "there is no host `q`. Configured: a, b, c"),
            (OrderKind::Unfence, "b", 1, "the agent is stopping"),
        ] {
            let failure = order(kind, host).unwrap_err();
            assert_eq!((failure.exit_status, failure.message.as_str()), (status, message));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn harmless_orders_need_no_confirmation() {
        let dir = TempDir::new();
        let socket = spawn_fake_agent(&dir);
        let run =
            |kind, name: &str| confirm_and_send(&socket, kind, &OrderBody::new(name, "a new disk"), false);
        for (kind, name) in [
            (OrderKind::Drain, "b"),
            (OrderKind::MaintenanceOff, "b"),
            (OrderKind::Arm, ""),
            (OrderKind::Stop, "db"),
        ] {
            run(kind, name).unwrap();
        }
        let unknown = run(OrderKind::Stop, "q").unwrap_err();
        assert_eq!(
            (unknown.exit_status, unknown.message.as_str()),
            (2, "there is no workload `q`. Configured: db")
        );
        assert_eq!(run(OrderKind::Drain, "q").unwrap_err().exit_status, 2);
        for (kind, name) in [(OrderKind::MaintenanceOn, "b"), (OrderKind::Disarm, "")] {
            let body = OrderBody { duration_ms: 14_400_000, ..OrderBody::new(name, "a new board") };
            confirm_and_send(&socket, kind, &body, false).unwrap();
            for duration in ["", "30", "min", "-1h", "0h", "soon"] {
                assert_eq!(
                    give_with_duration(kind, name, duration, "x", false).unwrap_err().exit_status,
                    2,
                    "{duration}"
                );
            }
        }
    }

    #[test]
    fn failed_loss_query_produces_a_warning() {
        let losses = |status| {
            failed_loss_query_warnings(&AgentError::Refused {
                status,
                reason: "b cannot be asked".to_owned(),
            })
        };
        assert_eq!(
            losses(502),
            ["cannot determine which protection this command removes: b cannot be asked"]
        );
        assert_eq!(losses(404), [""; 0]);
    }

    #[test]
    fn missing_agent_is_reported_before_the_prompt() {
        let dir = TempDir::new();
        let options = FenceOrderOptions { host: "b".to_owned(), reason: "x".to_owned(), yes: false };
        let failure =
            confirm_and_send_fence_order(&dir.path().join("agent.sock"), OrderKind::Fence, &options)
                .unwrap_err();
        assert!(
            failure.exit_status == 1 && failure.message.contains("no agent runs on this host"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn affected_workloads_include_last_known_and_possible_ones() {
        let status = |on: &[&str], last_workloads: &[&str]| -> Status {
            serde_json::from_value(serde_json::json!({
                "cluster": "x", "host": "a", "incarnation": "", "admitted": true, "quorate": true, "found": null,
                "coordinator": null, "view": [], "electorate": [], "dead": [],
                "hosts": [{ "name": "b", "id": 1, "state": "suspect", "incarnation": null, "heard_ms": 1, "health": null,
                            "last_ran": last_workloads }],
                "workloads": [{ "name": "db", "id": 1, "desired": "running", "on": on, "here": "stopped" }],
                "witness": { "configured": false, "proven_ms": null, "granting": false }, "fence_paths": [],
                "not_armed": [], "journal": { "ok": true, "error": null }, "alarms": [],
            }))
            .unwrap()
        };
        assert_eq!(
            describe_affected_workloads(&status(&["b"], &[]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: db.\n"
        );
        // The workload has since moved from host `b` to host `a`.
        assert_eq!(
            describe_affected_workloads(&status(&["a"], &["db"]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: db.\n"
        );
        assert_eq!(
            describe_affected_workloads(&status(&["a"], &[]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: none.\n"
        );
        // No reachable host reports the workload, so it may be running on the silent host `b`.
        assert_eq!(
            describe_affected_workloads(&status(&[], &[]), "b"),
            "The host's state is `suspect`, and it is unreachable. Workloads that may still be running on it: db.\n"
        );
    }
}
