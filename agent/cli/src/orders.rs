//! Operators' orders to this host's agent. Before a dangerous one, the operator reads what it does, and types the host's name.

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

// Flattened into the options of dangerous orders, whose help a comment with three slashes would replace.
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

// The options of an order about one workload. A doc comment would replace the help of the commands that flatten them.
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

/// Gives an order about a host or a workload, or about all hosts if `name` is empty. The operator first hears what the order takes away.
pub(crate) fn give(verb: OrderKind, name: &str, reason: &str, yes: bool) -> CommandResult {
    send_accepted(Path::new(AGENT_SOCKET), verb, &OrderBody::new(name, reason), yes)
}

/// Gives an order that lasts for a time.
pub(crate) fn give_with_duration(
    verb: OrderKind,
    name: &str,
    length: &str,
    reason: &str,
    yes: bool,
) -> CommandResult {
    let body = OrderBody { duration_ms: parse_duration_ms(length)?, ..OrderBody::new(name, reason) };
    send_accepted(Path::new(AGENT_SOCKET), verb, &body, yes)
}

/// Gives an order that names the host to which a workload moves.
pub(crate) fn give_with_target(verb: OrderKind, name: &str, to: &str, reason: &str) -> CommandResult {
    send(
        Path::new(AGENT_SOCKET),
        verb,
        &OrderBody { target_host: to.to_owned(), ..OrderBody::new(name, reason) },
    )
}

/// An order that can lose data. The operator reads what is lost, and has to agree, by `yes` or on a terminal.
pub(crate) fn give_data_loss_order(verb: OrderKind, body: &OrderBody, yes: bool) -> CommandResult {
    check_reason(&body.reason)?;
    let socket = Path::new(AGENT_SOCKET);
    let losses = protection_losses(socket, verb, body);
    losses.iter().for_each(|loss| print(&format!("warning: {loss}\n")));
    // If nothing is lost, the agent says why it rejects the order.
    if !losses.is_empty() && !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    send(socket, verb, body)
}

fn send_accepted(socket: &Path, verb: OrderKind, body: &OrderBody, yes: bool) -> CommandResult {
    check_reason(&body.reason)?;
    terminal::confirm_losses(&protection_losses(socket, verb, body), yes)?;
    send(socket, verb, body)
}

/// Rejects a reason as the agent would. A command calls this before its question, so that the operator does not answer in vain.
pub(crate) fn check_reason(reason: &str) -> Result<(), CommandError> {
    palisade_client::order::check_reason(reason)
        .map(drop)
        .map_err(|why| CommandError::failed(format!("rejected: {why}")))
}

/// The protection that the order would take away.
pub(crate) fn protection_losses(socket: &Path, verb: OrderKind, body: &OrderBody) -> Vec<String> {
    routes::protection_losses(verb, body)
        .send(socket)
        .map_or_else(|error| unknown_losses(&error), |answer| answer.losses)
}

/// An agent that does not run, or rejects the question, also rejects the order, and says why then. An agent of an earlier release rejects
/// only the question.
fn unknown_losses(error: &AgentError) -> Vec<String> {
    error
        .may_have_taken_effect()
        .then(|| format!("what this command takes away is unknown: {error}"))
        .into_iter()
        .collect()
}

pub(crate) fn send(socket: &Path, verb: OrderKind, body: &OrderBody) -> CommandResult {
    send_quietly(socket, verb, body)?;
    if verb.warning.is_some() && !verb.is_for_jobs() {
        print_progress_hint(&body.subject);
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn print_progress_hint(name: &str) {
    print(&format!("To follow what happens, run `palisade why {name}`\n"));
}

/// Prints only the agent's answer.
fn send_quietly(socket: &Path, verb: OrderKind, body: &OrderBody) -> Result<(), CommandError> {
    let OrderBody { subject: name, target_host: to, .. } = body;
    let message = agent_socket::give_order(socket, verb, body, |missing, known| match verb.subject_kind() {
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

/// Gives the order `fence` or `unfence`, for which the operator types the host's name, and follows it to its end.
pub(crate) fn give_fence_order(
    verb: OrderKind,
    options: &FenceOrderOptions,
    waiting: &WaitOptions,
) -> CommandResult {
    let (order, sent) = typed_on(Path::new(AGENT_SOCKET), verb, options)?;
    if !waiting.should_wait() {
        print_progress_hint(&options.host);
    }
    waiting.wait_for_since(
        if verb == OrderKind::Fence { OrderEffect::Fenced(order) } else { OrderEffect::PoweredOn(order) },
        sent,
    )
}

/// The accepted order, and when it was sent.
fn typed_on<'a>(
    socket: &Path,
    verb: OrderKind,
    options: &'a FenceOrderOptions,
) -> Result<(AcceptedFenceOrder<'a>, Instant), CommandError> {
    let FenceOrderOptions { host, reason, yes } = options;
    check_reason(reason)?;
    let fences = verb == OrderKind::Fence;
    let status = look(socket, verb, options).map_err(|failure| {
        let no_agent = fences && palisade_client::is_agent_absent(socket);
        failure.with_hint_if(no_agent, "To fence the host without an agent, add --direct. The command first explains the risk, and how to accept it")
    })?;
    let body = OrderBody::new(host, reason);
    terminal::confirm_losses(&protection_losses(socket, verb, &body), true)?;
    if !yes {
        confirm_by_name("host", host)?;
    }
    let sent = Instant::now();
    send_quietly(socket, verb, &body).map_err(|failure| {
        // A host does not fence itself, with or without a quorum.
        let no_quorum = fences && !status.quorate && status.host != *host;
        failure.with_hint_if(
            no_quorum,
            "If no host has a quorum, add --direct. The command first explains the risk",
        )
    })?;
    Ok((AcceptedFenceOrder::new(host, AcceptedFenceOrder::incarnation_of(&status, host)), sent))
}

/// Shows the operator the effects of an order before it is given. A wrong name or a missing agent is reported at once.
fn look(socket: &Path, verb: OrderKind, options: &FenceOrderOptions) -> Result<Status, CommandError> {
    let status = agent_socket::status(socket)?;
    warn_of_effects(&status, verb, &options.host, options.yes)?;
    Ok(status)
}

/// Shows the operator the effects of an order, by a status that was read already.
pub(crate) fn warn_of_effects(
    status: &Status,
    verb: OrderKind,
    host: &str,
    yes: bool,
) -> Result<(), CommandError> {
    require_known_host(status, host)?;
    if !yes {
        let warning = verb.warning.unwrap_or_default().replace("{}", host);
        print(&format!("{warning}\n{}", blast_radius(status, host)));
    }
    Ok(())
}

/// Whoever runs this, for the record.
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
    match () {
        () if names.is_empty() => Err(no_sites_error()),
        () if names.iter().any(|name| name == site) => Ok(()),
        () => Err(unknown_name_error("site", site, &names)),
    }
}

pub(crate) fn no_sites_error() -> CommandError {
    CommandError::usage(
        "this cluster has no sites. /usr/share/doc/palisade/manual/how-to/two-sites.md shows how to spread a cluster over two sites",
    )
}

pub(crate) fn unknown_host_error(host: &str, known: &[String]) -> CommandError {
    unknown_name_error("host", host, known)
}

pub(crate) fn unknown_name_error(what: &str, name: &str, known: &[String]) -> CommandError {
    let near = closest_names(name, known.iter().map(String::as_str));
    let meant =
        if near.is_empty() { String::new() } else { format!(" Did you mean `{}`?", near.join("` or `")) };
    CommandError::usage(format!("there is no {what} `{name}`.{meant} Configured: {}", known.join(", ")))
}

/// The workloads that may run on a silent host: they are to run, and no other host reports that it runs them.
pub(crate) fn may_run_there<'a>(status: &'a Status, host: &str) -> Vec<&'a WorkloadStatus> {
    if !status
        .host_named(host)
        .is_some_and(|known| known.state.is_lost() || known.state == HostState::Unheard)
    {
        return Vec::new();
    }
    status
        .workloads
        .iter()
        .filter(|workload| workload.should_run() && workload.busy_hosts.is_empty())
        .collect()
}

/// The workloads that a host runs by its own word, or ran by its last one.
pub(crate) fn last_ran<'a>(status: &'a Status, host: &str) -> Vec<&'a str> {
    let said =
        status.hosts.iter().find(|known| known.name == host).map_or(&[][..], |known| &known.last_workloads);
    let runs = |workload: &&WorkloadStatus| {
        workload.busy_hosts.iter().any(|name| name == host) || said.contains(&workload.name)
    };
    status.workloads.iter().filter(runs).map(|workload| workload.name.as_str()).collect()
}

/// The workloads that stop with the host, as far as this agent knows.
fn blast_radius(status: &Status, host: &str) -> String {
    let there = last_ran(status, host);
    let state =
        status.hosts.iter().find(|known| known.name == host).map_or("unknown", |known| known.state.name());
    let maybe: Vec<&str> =
        may_run_there(status, host).iter().map(|workload| workload.name.as_str()).collect();
    if there.is_empty() && !maybe.is_empty() {
        return format!(
            "The host's state is `{state}`, and it does not answer. Workloads that are possibly running on it: {}.\n",
            maybe.join(", ")
        );
    }
    let workloads = if there.is_empty() { "none".to_owned() } else { there.join(", ") };
    format!("The host's state is `{state}`. Workloads last known to run on it: {workloads}.\n")
}

/// Has the operator type the name of a host, or of a site.
pub(crate) fn confirm_by_name(what: &str, name: &str) -> Result<(), CommandError> {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return Err(CommandError::usage(format!(
            "without a terminal you cannot type the {what}'s name to confirm. Add --yes"
        )));
    }
    print(&format!("Type the {what}'s name to continue: "));
    let mut line = String::new();
    input.lock().read_line(&mut line).map_err(|error| CommandError::failed(error.to_string()))?;
    if line.trim() == name {
        Ok(())
    } else {
        Err(CommandError::failed("nothing was done, because you typed another name"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_agent::testing::TempDir;
    use palisade_agent::testing::agent::spawn_fake_agent;

    fn order(verb: OrderKind, host: &str) -> CommandResult {
        let options =
            FenceOrderOptions { host: host.to_owned(), reason: "disk on fire".to_owned(), yes: true };
        typed_on(&spawn_fake_agent(&TempDir::new()), verb, &options).map(|_| ExitCode::SUCCESS)
    }

    #[test]
    #[ignore = "needs root"]
    fn an_order_is_taken_refused_or_about_nobody() {
        assert_eq!(order(OrderKind::Fence, "b").unwrap(), ExitCode::SUCCESS);
        for (verb, host, status, message) in [
            (OrderKind::Fence, "c", 1, "rejected: c is healthy"),
            (OrderKind::Fence, "q", 2, "there is no host `q`. Configured: a, b, c"),
            (OrderKind::Unfence, "b", 1, "the agent is stopping"),
        ] {
            let failure = order(verb, host).unwrap_err();
            assert_eq!((failure.exit_status, failure.message.as_str()), (status, message));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn an_order_without_danger_is_given_at_once() {
        let dir = TempDir::new();
        let socket = spawn_fake_agent(&dir);
        let run = |verb, name: &str| send_accepted(&socket, verb, &OrderBody::new(name, "a new disk"), false);
        for (verb, name) in [
            (OrderKind::Drain, "b"),
            (OrderKind::MaintenanceOff, "b"),
            (OrderKind::Arm, ""),
            (OrderKind::Stop, "db"),
        ] {
            assert_eq!(run(verb, name).unwrap(), ExitCode::SUCCESS);
        }
        let unknown = run(OrderKind::Stop, "q").unwrap_err();
        assert_eq!(
            (unknown.exit_status, unknown.message.as_str()),
            (2, "there is no workload `q`. Configured: db")
        );
        assert_eq!(run(OrderKind::Drain, "q").unwrap_err().exit_status, 2);
        for (verb, name) in [(OrderKind::MaintenanceOn, "b"), (OrderKind::Disarm, "")] {
            let body = OrderBody { duration_ms: 14_400_000, ..OrderBody::new(name, "a new board") };
            assert_eq!(send_accepted(&socket, verb, &body, false).unwrap(), ExitCode::SUCCESS);
            for length in ["", "30", "min", "-1h", "0h", "soon"] {
                assert_eq!(
                    give_with_duration(verb, name, length, "x", false).unwrap_err().exit_status,
                    2,
                    "{length}"
                );
            }
        }
    }

    #[test]
    fn a_host_that_cannot_be_asked_does_not_mean_that_nothing_is_lost() {
        let losses =
            |status| unknown_losses(&AgentError::Refused { status, reason: "b cannot be asked".to_owned() });
        assert_eq!(losses(502), ["what this command takes away is unknown: b cannot be asked"]);
        assert_eq!(losses(404), [""; 0]);
    }

    #[test]
    fn without_an_agent_nothing_is_typed() {
        let dir = TempDir::new();
        let options = FenceOrderOptions { host: "b".to_owned(), reason: "x".to_owned(), yes: false };
        let failure = typed_on(&dir.path().join("agent.sock"), OrderKind::Fence, &options).unwrap_err();
        assert!(
            failure.exit_status == 1 && failure.message.contains("no agent runs on this host"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn the_blast_radius_names_what_runs_there() {
        let status = |on: &[&str], last_ran: &[&str]| -> Status {
            serde_json::from_value(serde_json::json!({
                "cluster": "x", "host": "a", "incarnation": "", "admitted": true, "quorate": true, "found": null,
                "coordinator": null, "view": [], "electorate": [], "dead": [],
                "hosts": [{ "name": "b", "id": 1, "state": "suspect", "incarnation": null, "heard_ms": 1, "health": null,
                            "last_ran": last_ran }],
                "workloads": [{ "name": "db", "id": 1, "desired": "running", "on": on, "here": "stopped" }],
                "witness": { "configured": false, "proven_ms": null, "granting": false }, "fence_paths": [],
                "not_armed": [], "journal": { "ok": true, "error": null }, "alarms": [],
            }))
            .unwrap()
        };
        assert_eq!(
            blast_radius(&status(&["b"], &[]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: db.\n"
        );
        // Another host has claimed it since.
        assert_eq!(
            blast_radius(&status(&["a"], &["db"]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: db.\n"
        );
        assert_eq!(
            blast_radius(&status(&["a"], &[]), "b"),
            "The host's state is `suspect`. Workloads last known to run on it: none.\n"
        );
        // Nobody reports the workloads of a silent host any more.
        assert_eq!(
            blast_radius(&status(&[], &[]), "b"),
            "The host's state is `suspect`, and it does not answer. Workloads that are possibly running on it: db.\n"
        );
    }
}
