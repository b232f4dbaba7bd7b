//! The scripts for the machine with the routes.

use std::net::Ipv4Addr;

use palisade_config::{Route, SshSettings};
use palisade_ladder::DeviceReading;

use super::table::{self, RULE_PRIORITY, RoutingState, TABLE_ID};
use crate::nft::{LIST_FLOWTABLES, describe_addresses};
use crate::ssh::HostBlocker;

/// By what our routes are known among others.
const PROTOCOL: u8 = 77;

impl HostBlocker for Route {
    type State = RoutingState;

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }

    fn query_scripts(&self) -> Vec<String> {
        let gets = self
            .addresses
            .iter()
            .map(|address| format!("echo {address} $(ip -4 route get {address} 2>&1)\n"));
        vec![
            "ip -4 -N -j rule show".to_owned(),
            // A table that is not there is no error: nobody has been cut here yet.
            format!(
                "routes=$(ip -4 -j route show table {TABLE_ID} 2>&1) || case $routes in\n\
                 *'FIB table does not exist'*) routes='[]' ;;\n*) echo \"$routes\" >&2; return 1 ;;\nesac\necho \"$routes\""
            ),
            gets.collect(),
            // An interface that goes away meanwhile is none; one whose setting cannot be read is in doubt. A shell's own `read`
            // would take these files byte by byte, of which the kernel gives the first alone.
            "cd /proc/sys/net/ipv4/conf && for name in *; do\n\
             if checks=$(cat \"$name/rp_filter\"); then echo \"$checks $name\"; elif [ -e \"$name\" ]; then return 1; fi\ndone"
                .to_owned(),
            format!("if command -v nft >/dev/null; then {LIST_FLOWTABLES}; fi"),
        ]
    }

    fn parse_state(&self, answers: &[String]) -> Result<RoutingState, String> {
        let [rules, routes, gets, checks, flowtables] = answers else {
            return Err("the answer of the shell about the routes is incomplete".to_owned());
        };
        table::parse_routing(rules, routes, gets, checks, flowtables)
    }

    fn reading(&self, view: &RoutingState) -> DeviceReading {
        view.reading(&self.addresses)
    }

    fn obstacle(&self, view: &RoutingState) -> Option<String> {
        view.blocking_obstacle()
    }

    fn block_script(&self, view: &RoutingState) -> String {
        let lines = self.addresses.iter().map(|address| {
            // One of another type of service would stand beside ours.
            let clear = if view.has_foreign_route(*address) { flush(*address) } else { String::new() };
            format!("{clear}route replace unreachable {address}/32 table {TABLE_ID} proto {PROTOCOL}\n")
        });
        // The rule is the same for all hosts, and mostly there: whether it is, is read back.
        format!("ip -4 rule add priority {RULE_PRIORITY} lookup {TABLE_ID} 2>/dev/null\n{}", batch(lines))
    }

    fn unblock_script(&self, view: &RoutingState) -> String {
        let there = self.addresses.iter().filter(|address| view.has_route(**address));
        batch(there.map(|address| flush(*address)))
    }

    fn describe_target(&self) -> String {
        describe_addresses(&self.addresses)
    }
}

/// Everything that our table has for this address.
fn flush(address: Ipv4Addr) -> String {
    format!("route flush exact {address}/32 table {TABLE_ID}\n")
}

fn batch(lines: impl Iterator<Item = String>) -> String {
    format!("ip -4 -batch - <<'END'\n{}END", lines.collect::<String>())
}
