//! Provides the shell scripts that query, block and unblock a host with `ip route` and `ip rule`.

use std::net::Ipv4Addr;

use palisade_config::{Route, SshSettings};
use palisade_ladder::DeviceReading;

use super::table::{self, RULE_PRIORITY, RoutingState, TABLE_ID};
use crate::nft::{LIST_FLOWTABLES, describe_addresses};
use crate::ssh::HostBlocker;

/// The routing protocol number that distinguishes Palisade's routes from others.
const ROUTE_PROTOCOL: u8 = 77;

impl HostBlocker for Route {
    type State = RoutingState;

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }

    fn query_scripts(&self) -> Vec<String> {
        let lookups = self
            .addresses
            .iter()
            .map(|address| format!("echo {address} $(ip -4 route get {address} 2>&1)\n"));
        vec![
            "ip -4 -N -j rule show".to_owned(),
            // A missing table is not an error, and only means that no host has been blocked yet.
            format!(
                "routes=$(ip -4 -j route show table {TABLE_ID} 2>&1) || case $routes in\n\
                 *'FIB table does not exist'*) routes='[]' ;;\n*) echo \"$routes\" >&2; return 1 ;;\nesac\necho \"$routes\""
            ),
            lookups.collect(),
            // An interface that disappears during the loop is skipped, but any other read error fails the
            // query. The script uses `cat`, because the shell's `read` fetches one byte at a time, and the
            // kernel then returns only the first byte of these files.
            "cd /proc/sys/net/ipv4/conf && for name in *; do\n\
             if checks=$(cat \"$name/rp_filter\"); then echo \"$checks $name\"; elif [ -e \"$name\" ]; then return 1; fi\ndone"
                .to_owned(),
            format!("if command -v nft >/dev/null; then {LIST_FLOWTABLES}; fi"),
        ]
    }

    fn parse_state(&self, outputs: &[String]) -> Result<RoutingState, String> {
        let [rules, routes, lookups, rp_filters, flowtables] = outputs else {
            return Err("the routing output from the remote shell is incomplete".to_owned());
        };
        table::parse_routing(rules, routes, lookups, rp_filters, flowtables)
    }

    fn reading(&self, state: &RoutingState) -> DeviceReading {
        state.reading(&self.addresses)
    }

    fn obstacle(&self, state: &RoutingState) -> Option<String> {
        state.blocking_obstacle()
    }

    fn block_script(&self, state: &RoutingState) -> String {
        let commands = self.addresses.iter().map(|address| {
            // `route replace` would not replace a route with another type of service (TOS), so remove
            // unexpected routes first.
            let cleanup =
                if state.has_foreign_route(*address) { flush_command(*address) } else { String::new() };
            format!(
                "{cleanup}route replace unreachable {address}/32 table {TABLE_ID} proto {ROUTE_PROTOCOL}\n"
            )
        });
        // All blocked hosts share the rule, so adding it usually fails because it already exists. The error
        // can be ignored, because the next reading verifies the rule.
        format!(
            "ip -4 rule add priority {RULE_PRIORITY} lookup {TABLE_ID} 2>/dev/null\n{}",
            batch_script(commands)
        )
    }

    fn unblock_script(&self, state: &RoutingState) -> String {
        let blocked = self.addresses.iter().filter(|address| state.has_route(**address));
        batch_script(blocked.map(|address| flush_command(*address)))
    }

    fn describe_target(&self) -> String {
        describe_addresses(&self.addresses)
    }
}

/// Returns the command that removes all routes for `address` from Palisade's table.
fn flush_command(address: Ipv4Addr) -> String {
    format!("route flush exact {address}/32 table {TABLE_ID}\n")
}

fn batch_script(commands: impl Iterator<Item = String>) -> String {
    format!("ip -4 -batch - <<'END'\n{}END", commands.collect::<String>())
}
