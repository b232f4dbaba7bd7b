//! An external fence agent for the lab's switch, which implements the ClusterLabs FenceAgentAPI. It closes a
//! host's ports with nftables rules in the bridges' namespace, which the host cannot override.

use std::fmt::Write as _;
use std::io::Read as _;

use super::error::{Context, LabError, Result};
use super::host_init::SWITCH_NETNS_PATH;
use super::network;
use super::shell;

/// The exit codes of the FenceAgentAPI action `status`.
const ON: u8 = 0;
const OFF: u8 = 2;
const METADATA: &str = "<?xml version=\"1.0\"?>\n<resource-agent name=\"fence_port\" shortdesc=\"the lab's switch\"><parameters>\
    <parameter name=\"plug\"/></parameters><actions><action name=\"on\"/><action name=\"off\"/><action name=\"status\"/></actions>\
    </resource-agent>";

/// Drops all traffic of the ports in the set `closed`. Installed when the bridges are created.
pub(super) const NFT_RULES: &str = "table bridge ports {\n set closed { type ifname; }\n chain forward {\n  \
    type filter hook forward priority -1; policy accept;\n  iifname @closed drop\n  oifname @closed drop\n }\n}\n";

/// The path of the fence agent inside a host.
pub const FENCE_AGENT_PATH: &str = "/etc/palisade/fence_port";

/// Returns the wrapper script to install at [`FENCE_AGENT_PATH`].
///
/// # Errors
/// The path of the lab's executable is unknown.
pub fn fence_agent_script(links: usize) -> Result<String> {
    let lab = shell::own_program()?;
    Ok(format!("#!/bin/sh\nexec {} fence-port {links}\n", lab.display()))
}

/// Runs the fence agent, which reads `key=value` options from standard input. Returns the exit code.
///
/// # Errors
/// `nft` failed, or the options are invalid.
pub fn main(links: usize) -> Result<u8> {
    let mut input = String::new();
    std::io::stdin().read_to_string(&mut input).context("standard input")?;
    let option = |name: &str| input.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let action = option("action").unwrap_or_default();
    if action == "metadata" {
        println!("{METADATA}");
        return Ok(ON);
    }
    let host = option("plug").context("no plug")?;
    let ports = network::bridge_ports(host, links);
    let closed_set = nft("list set bridge ports closed\n")?;
    let is_closed = |port: &String| closed_set.contains(&format!("\"{port}\""));
    match action {
        "status" if ports.iter().all(is_closed) => {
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
            for port in ports.iter().filter(|port| is_closed(port) == (action == "on")) {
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
