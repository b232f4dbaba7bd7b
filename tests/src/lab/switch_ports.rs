//! The switch that the hosts are plugged into, as a fence agent sees it: nftables rules in the bridges' namespace close a host's ports,
//! whatever the host's own side of them does. Spoken to by FenceAgentAPI.

use std::fmt::Write as _;
use std::io::Read as _;

use super::error::{Context, LabError, Result};
use super::host_init::SWITCH_NETNS_PATH;
use super::network;
use super::shell;

/// Exit statuses of FenceAgentAPI's `status`.
const ON: u8 = 0;
const OFF: u8 = 2;
const METADATA: &str = "<?xml version=\"1.0\"?>\n<resource-agent name=\"fence_port\" shortdesc=\"the lab's switch\"><parameters>\
    <parameter name=\"plug\"/></parameters><actions><action name=\"on\"/><action name=\"off\"/><action name=\"status\"/></actions>\
    </resource-agent>";

/// The rules that look at the set of closed ports; laid down with the bridges.
pub(super) const NFT_RULES: &str = "table bridge ports {\n set closed { type ifname; }\n chain forward {\n  \
    type filter hook forward priority -1; policy accept;\n  iifname @closed drop\n  oifname @closed drop\n }\n}\n";

/// Where the hosts find the agent.
pub const FENCE_AGENT_PATH: &str = "/etc/palisade/fence_port";

/// The agent's program.
///
/// # Errors
/// The lab does not know its own binary.
pub fn fence_agent_script(links: usize) -> Result<String> {
    let lab = shell::own_program()?;
    Ok(format!("#!/bin/sh\nexec {} fence-port {links}\n", lab.display()))
}

/// Does what the standard input says; the exit status.
///
/// # Errors
/// nft failed, or it is told something else than a fence agent is.
pub fn main(links: usize) -> Result<u8> {
    let mut input = String::new();
    std::io::stdin().read_to_string(&mut input).context("standard input")?;
    let told = |name: &str| input.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let action = told("action").unwrap_or_default();
    if action == "metadata" {
        println!("{METADATA}");
        return Ok(ON);
    }
    let host = told("plug").context("no plug")?;
    let ports = network::bridge_ports(host, links);
    let listed = nft("list set bridge ports closed\n")?;
    let closed = |port: &String| listed.contains(&format!("\"{port}\""));
    match action {
        "status" if ports.iter().all(closed) => {
            println!("Status: OFF");
            Ok(OFF)
        }
        "status" => {
            println!("Status: ON");
            Ok(ON)
        }
        "off" | "on" => {
            let verb = if action == "off" { "add" } else { "delete" };
            let mut rules = String::new();
            for port in ports.iter().filter(|port| closed(port) == (action == "on")) {
                let _ = writeln!(rules, "{verb} element bridge ports closed {{ \"{port}\" }}");
            }
            nft(&rules).map(|_| ON)
        }
        other => Err(LabError::new(format!("{other}: no action of a fence agent"))),
    }
}

fn nft(rules: &str) -> Result<String> {
    shell::run_with_input("nsenter", &[&format!("--net={SWITCH_NETNS_PATH}"), "nft", "-f", "-"], rules)
}
