//! Finds the ports that the hosts cannot reach, and names the commands that open them. A firewall changes only after a typed `yes`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use palisade_client::join_with_and;

use super::firewall::{DETECT_SCRIPT, Firewall};
use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::port_probe::{ProbeTarget, Protocol};
use crate::{remote_tasks, terminal};

/// A busy host has started a program within this time.
const LISTEN_LIMIT: Duration = Duration::from_secs(10);
/// Enough for a second packet, if the first one is lost.
const REACH_LIMIT: Duration = Duration::from_secs(2);

/// Checks the links of a host whose agent does not run.
pub(super) fn check_links(
    hosts: &HostConnections,
    host: &TargetHost,
    links: &[SocketAddr],
    yes: bool,
) -> Result<(), CommandError> {
    let ports: Vec<ProbeTarget> =
        links.iter().flat_map(|link| [(*link, Protocol::Tcp), (*link, Protocol::Udp)]).collect();
    check(hosts, host, yes, || {
        std::thread::scope(|scope| {
            let stand_in = scope.spawn(|| hosts.ask(host, &remote_tasks::stand_in_for_agent(links)));
            let closed = closed(hosts, host, &ports);
            hosts.ask(host, &remote_tasks::end_stand_in(links))?;
            if let Ok(Err(failure)) = stand_in.join() {
                print(&format!("warning: {}. The agent needs this port\n", failure.message));
            }
            closed
        })
    })
}

pub(super) fn check_broker(
    hosts: &HostConnections,
    machine: &TargetHost,
    address: SocketAddr,
    yes: bool,
) -> Result<(), CommandError> {
    check(hosts, machine, yes, || silent(hosts, machine, &[(address, Protocol::Tcp)]))
}

/// The ports that answer their own host, but not every other one.
fn closed(
    hosts: &HostConnections,
    host: &TargetHost,
    ports: &[ProbeTarget],
) -> Result<BTreeSet<ProbeTarget>, CommandError> {
    let unserved = hosts.ask(host, &remote_tasks::silent_ports(ports, &LISTEN_LIMIT))?;
    let served: Vec<ProbeTarget> = ports.iter().filter(|port| !unserved.contains(port)).copied().collect();
    silent(hosts, host, &served)
}

fn silent(
    hosts: &HostConnections,
    machine: &TargetHost,
    ports: &[ProbeTarget],
) -> Result<BTreeSet<ProbeTarget>, CommandError> {
    let others = hosts.all().iter().filter(|other| *other != machine);
    let answers = crate::hosts::require_all_ok(
        hosts.ask_each(others, &remote_tasks::silent_ports(ports, &REACH_LIMIT)),
    )?;
    Ok(answers.into_iter().flatten().collect())
}

/// A closed port is only a warning, because a script may open it before `palisade start`.
fn check(
    hosts: &HostConnections,
    machine: &TargetHost,
    yes: bool,
    read: impl Fn() -> Result<BTreeSet<ProbeTarget>, CommandError>,
) -> Result<(), CommandError> {
    let mut closed = read()?;
    if closed.is_empty() {
        return Ok(());
    }
    let name = &machine.name;
    let shell = |script: &str| {
        hosts
            .run(machine, &["sh", "-c", script], b"")
            .map_err(|why| CommandError::failed(format!("{name}: {why}")))
    };
    if let Some(firewall) = Firewall::parse(&String::from_utf8_lossy(&shell(DETECT_SCRIPT)?)) {
        let ports: BTreeSet<_> =
            closed.iter().map(|(address, protocol)| (address.port(), *protocol)).collect();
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
        shell(&command)?;
        closed = read()?;
    }
    for (address, protocol) in closed {
        print(&format!(
            "warning: {name} cannot be reached at {address}/{protocol}. Check the cable, and each firewall on the way\n"
        ));
    }
    Ok(())
}
