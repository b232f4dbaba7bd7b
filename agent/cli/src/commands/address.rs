//! `palisade address list`: shows which host holds each virtual IP.
//!
//! The local agent knows where every workload runs. Only the host that holds an address knows how long it has
//! held the address and when it last announced it, so the command asks the other hosts for those times.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_client::AGENT_SOCKET;
use palisade_client::status::{Status, WorkloadStatus};
use serde::Serialize;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, format_ago, format_table, print};

/// One virtual IP, as `--json` prints it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct AddressRow<'a> {
    address: IpAddr,
    workload: &'a str,
    /// The host that holds the address, if any.
    host: Option<&'a str>,
    /// How long that host has held the address. `None` if the host cannot be asked.
    held_ms: Option<u64>,
    /// How long ago that host last announced the address. `None` if the host cannot be asked, or has not
    /// announced the address yet.
    announced_ms: Option<u64>,
}

/// Show the virtual IPs of workloads.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the virtual IPs and the hosts that hold them.
    ///
    /// The list also shows how long each host has held its address, and when it last announced it to the
    /// network. These times are fetched from that host.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Command::List { json } = options.command;
    let socket = Path::new(AGENT_SOCKET);
    let status = agent_socket::status(socket)?;

    let mut rows = address_rows(&status);
    for host in hosts_with_missing_times(&rows, &status.host) {
        match agent_socket::status_of_host(socket, host) {
            Ok(peer_status) => add_peer_times(&mut rows, &peer_status),
            Err(error) => eprintln!("warning: cannot get the times from {host}: {}", error.message),
        }
    }

    let text = if json {
        serde_json::to_string(&rows).map_err(CommandError::invalid_response)? + "\n"
    } else {
        format_addresses(&status.host, &rows)
    };
    print(&text);
    Ok(ExitCode::SUCCESS)
}

fn address_rows(status: &Status) -> Vec<AddressRow<'_>> {
    let mut rows = Vec::new();
    for workload in &status.workloads {
        for address in &workload.addresses {
            let is_held_locally = address.held_for_ms.is_some();
            let host = if is_held_locally {
                Some(status.host.as_str())
            } else {
                peer_running_workload(status, workload)
                    .filter(|host| status.is_address_used_on(address, host))
            };
            rows.push(AddressRow {
                address: address.ip,
                workload: &workload.name,
                host,
                held_ms: address.held_for_ms,
                announced_ms: address.announced_ago_ms,
            });
        }
    }
    rows
}

/// Returns the other hosts that hold an address whose times are not known yet.
fn hosts_with_missing_times<'a>(rows: &[AddressRow<'a>], local_host: &str) -> BTreeSet<&'a str> {
    rows.iter()
        .filter(|row| row.held_ms.is_none())
        .filter_map(|row| row.host)
        .filter(|host| *host != local_host)
        .collect()
}

/// Fills in the times of the addresses that the host of `peer_status` holds.
fn add_peer_times(rows: &mut [AddressRow<'_>], peer_status: &Status) {
    let addresses = peer_status.workloads.iter().flat_map(|workload| &workload.addresses);
    for address in addresses.filter(|address| address.held_for_ms.is_some()) {
        let row =
            rows.iter_mut().find(|row| row.address == address.ip && row.host == Some(&peer_status.host));
        if let Some(row) = row {
            row.held_ms = address.held_for_ms;
            row.announced_ms = address.announced_ago_ms;
        }
    }
}

/// Returns the peer that runs `workload`, if any. A host that is still starting or stopping it does not
/// count.
fn peer_running_workload<'a>(status: &Status, workload: &'a WorkloadStatus) -> Option<&'a str> {
    let is_running_peer =
        |host: &&String| **host != status.host && !workload.transitioning_hosts.contains(host);
    workload.busy_hosts.iter().find(is_running_peer).map(String::as_str)
}

fn format_addresses(local_host: &str, rows: &[AddressRow<'_>]) -> String {
    if rows.is_empty() {
        return "no workload has a virtual IP\n".to_owned();
    }
    let mut table = vec![["ADDRESS", "WORKLOAD", "HOST", "SINCE", "ANNOUNCED"].map(str::to_owned).to_vec()];
    for row in rows {
        let (since, announced) = match row.host {
            Some(host) if host != local_host && row.held_ms.is_none() => {
                ("unknown".to_owned(), "unknown".to_owned())
            }
            Some(_) => (format_ago(row.held_ms), format_ago(row.announced_ms)),
            None => ("-".to_owned(), "-".to_owned()),
        };
        let host = row.host.unwrap_or("none").to_owned();
        table.push(vec![row.address.to_string(), row.workload.to_owned(), host, since, announced]);
    }

    let mut text = format_table(&table);
    let hosts_to_ask = hosts_with_missing_times(rows, local_host);
    if !hosts_to_ask.is_empty() {
        let host_list = hosts_to_ask.into_iter().collect::<Vec<_>>().join(", ");
        text.push_str(&format!("\nTo see the missing times, run `palisade address list` on {host_list}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use palisade_core::status::AddressStatus;

    use super::*;

    /// Builds the status of host `a`. Each tuple has a workload's name, its address, the hosts on which it is
    /// active, and how long `a` has held the address.
    fn status_with(workloads: &[(&str, &str, &[&str], Option<u64>)]) -> Status {
        let mut status = palisade_agent::testing::agent::sample_status();
        let template = status.workloads.remove(0);
        status.workloads = workloads
            .iter()
            .map(|(name, ip, busy_hosts, held_ms)| WorkloadStatus {
                name: (*name).to_owned(),
                busy_hosts: busy_hosts.iter().map(|host| (*host).to_owned()).collect(),
                addresses: vec![AddressStatus {
                    ip: ip.parse().unwrap(),
                    site: None,
                    held_for_ms: *held_ms,
                    announced_ago_ms: held_ms.map(|_| 1_250),
                }],
                ..template.clone()
            })
            .collect();
        status
    }

    #[test]
    fn times_are_missing_until_the_holding_host_reports_them() {
        let status = status_with(&[
            ("db", "10.0.0.50", &["a"], Some(90_000)),
            ("web", "fd00::51", &["c"], None),
            ("log", "10.0.0.52", &[], None),
            // The agent believes that the workload runs on `a`, but somebody has removed the address by hand.
            ("vm", "10.0.0.53", &["a"], None),
        ]);
        assert_eq!(
            format_addresses(&status.host, &address_rows(&status)),
            "\
ADDRESS    WORKLOAD  HOST  SINCE      ANNOUNCED
10.0.0.50  db        a     1 min ago  1.2 s ago
fd00::51   web       c     unknown    unknown
10.0.0.52  log       none  -          -
10.0.0.53  vm        none  -          -

To see the missing times, run `palisade address list` on c
"
        );
        let mut with_site = status.clone();
        with_site.workloads[1].addresses[0].site = Some("north".to_owned());
        assert_eq!(address_rows(&with_site)[1].host, None, "c is not at that site");
        let mut peer_status = status.clone();
        peer_status.host = "c".to_owned();
        peer_status.workloads[0].addresses.clear();
        peer_status.workloads[1].addresses[0].held_for_ms = Some(7_000);
        let mut complete_rows = address_rows(&status);
        add_peer_times(&mut complete_rows, &peer_status);
        let text = format_addresses(&status.host, &complete_rows);
        assert!(text.contains("fd00::51   web       c     7.0 s ago") && !text.contains("missing"), "{text}");
        assert_eq!(
            serde_json::to_string(&address_rows(&status)[..2]).unwrap(),
            "[{\"address\":\"10.0.0.50\",\"workload\":\"db\",\"host\":\"a\",\"held_ms\":90000,\"announced_ms\":1250},\
             {\"address\":\"fd00::51\",\"workload\":\"web\",\"host\":\"c\",\"held_ms\":null,\"announced_ms\":null}]"
        );
    }

    #[test]
    fn a_host_that_is_still_starting_the_workload_does_not_hold_its_address() {
        let mut status = status_with(&[("web", "10.0.0.51", &["b", "c"], None)]);
        status.workloads[0].transitioning_hosts = vec!["b".to_owned()];
        assert_eq!(address_rows(&status)[0].host, Some("c"));
        status.workloads.clear();
        assert_eq!(format_addresses(&status.host, &address_rows(&status)), "no workload has a virtual IP\n");
    }
}
