//! Finds the ports that a firewall blocks between the hosts, and shows the commands that open them.
//!
//! A firewall is changed only if the operator types `yes` at the prompt. The option `--yes` never changes
//! one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use palisade_client::join_with_and;

use super::firewall::{DETECT_SCRIPT, Firewall};
use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::port_probe::{ProbeTarget, Protocol};
use crate::{remote_tasks, terminal};

/// How long to wait for the temporary listener to start, even on a busy host.
const LISTENER_START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a reply from another host. This leaves time to resend a lost packet.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the other hosts can reach the heartbeat addresses of `host`. The agent is not running there
/// yet, so a temporary listener stands in for it.
pub(super) fn check_links(
    hosts: &HostConnections,
    host: &TargetHost,
    links: &[SocketAddr],
    yes: bool,
) -> Result<(), CommandError> {
    let ports: Vec<ProbeTarget> =
        links.iter().flat_map(|link| [(*link, Protocol::Tcp), (*link, Protocol::Udp)]).collect();
    warn_and_offer_to_open(hosts, host, yes, || {
        std::thread::scope(|scope| {
            let listener = scope.spawn(|| hosts.ask(host, &remote_tasks::stand_in_for_agent(links)));
            let blocked = find_blocked_ports(hosts, host, &ports);
            hosts.ask(host, &remote_tasks::end_stand_in(links))?;
            if let Ok(Err(error)) = listener.join() {
                print(&format!("warning: {}. The agent needs this port\n", error.message));
            }
            blocked
        })
    })
}

/// Checks that all hosts can reach the MQTT broker on the witness's machine.
pub(super) fn check_broker(
    hosts: &HostConnections,
    machine: &TargetHost,
    address: SocketAddr,
    yes: bool,
) -> Result<(), CommandError> {
    warn_and_offer_to_open(hosts, machine, yes, || {
        find_unreachable_ports(hosts, machine, &[(address, Protocol::Tcp)])
    })
}

/// Returns the ports that `host` can reach locally, but that at least one other host cannot reach.
fn find_blocked_ports(
    hosts: &HostConnections,
    host: &TargetHost,
    ports: &[ProbeTarget],
) -> Result<BTreeSet<ProbeTarget>, CommandError> {
    let not_listening = hosts.ask(host, &remote_tasks::silent_ports(ports, &LISTENER_START_TIMEOUT))?;
    let listening: Vec<ProbeTarget> =
        ports.iter().filter(|port| !not_listening.contains(port)).copied().collect();
    find_unreachable_ports(hosts, host, &listening)
}

/// Returns the ports of `machine` that at least one other host cannot reach.
fn find_unreachable_ports(
    hosts: &HostConnections,
    machine: &TargetHost,
    ports: &[ProbeTarget],
) -> Result<BTreeSet<ProbeTarget>, CommandError> {
    let others = hosts.all().iter().filter(|other| *other != machine);
    let answers = crate::hosts::require_all_ok(
        hosts.ask_each(others, &remote_tasks::silent_ports(ports, &REPLY_TIMEOUT)),
    )?;
    Ok(answers.into_iter().flatten().collect())
}

/// Warns about the ports that `find_blocked` returns, and offers to open them. A blocked port is not an
/// error, because the operator may still open it before `palisade start`.
fn warn_and_offer_to_open(
    hosts: &HostConnections,
    machine: &TargetHost,
    yes: bool,
    find_blocked: impl Fn() -> Result<BTreeSet<ProbeTarget>, CommandError>,
) -> Result<(), CommandError> {
    let mut blocked = find_blocked()?;
    if blocked.is_empty() {
        return Ok(());
    }

    let name = &machine.name;
    let run_script = |script: &str| {
        hosts
            .run(machine, &["sh", "-c", script], b"")
            .map_err(|error| CommandError::failed(format!("{name}: {error}")))
    };
    if let Some(firewall) = Firewall::parse(&String::from_utf8_lossy(&run_script(DETECT_SCRIPT)?)) {
        let ports: BTreeSet<_> =
            blocked.iter().map(|(address, protocol)| (address.port(), *protocol)).collect();
        let command = firewall.open_ports_command(&ports);
        let ports: Vec<String> = ports.iter().map(|(port, protocol)| format!("{port}/{protocol}")).collect();
        print(&format!(
            "warning: {name} cannot be reached at port {}. Its firewall needs:\n  {command}\n",
            join_with_and(&ports)
        ));
        if !firewall.is_persistent() {
            print("Also add these rules to the file that is loaded at boot, such as /etc/nftables.conf\n");
            return Ok(());
        }
        if yes || !terminal::confirm_optional(&format!("Type yes to run this on {name}: "))? {
            return Ok(());
        }
        run_script(&command)?;
        blocked = find_blocked()?;
    }

    for (address, protocol) in blocked {
        print(&format!(
            "warning: {name} cannot be reached at {address}/{protocol}. Check the cable, and any firewalls in between\n"
        ));
    }
    Ok(())
}
