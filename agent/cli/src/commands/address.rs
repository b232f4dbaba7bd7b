//! `palisade address list`: where the addresses of workloads are, as far as this host knows.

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

/// One address, as `--json` prints it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Row<'a> {
    address: IpAddr,
    workload: &'a str,
    /// The host that has it; absent while none does.
    host: Option<&'a str>,
    /// For how long; absent if that host cannot be asked.
    held_ms: Option<u64>,
    /// How long ago that host last announced it; absent if that host cannot be asked, or if it has not done so yet.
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
    /// Show for each virtual IP which host has it, since when, and when that host last announced it to the network.
    ///
    /// Only the host that has a virtual IP knows the times, so this host asks it.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Command::List { json } = options.command;
    list(json)
}

fn list(json: bool) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    let status = agent_socket::status(socket)?;
    let mut rows = rows(&status);
    for host in others(&rows, &status.host) {
        match agent_socket::status_of_host(socket, host) {
            Ok(there) => complete(&mut rows, &there),
            Err(failure) => eprintln!("warning: the times of {host} are missing: {}", failure.message),
        }
    }
    let text = match json {
        true => serde_json::to_string(&rows).map_err(CommandError::invalid_response)? + "\n",
        false => render(&status.host, &rows),
    };
    print(&text);
    Ok(ExitCode::SUCCESS)
}

fn rows(status: &Status) -> Vec<Row<'_>> {
    let all = status
        .workloads
        .iter()
        .flat_map(|workload| workload.addresses.iter().map(move |address| (workload, address)));
    all.map(|(workload, address)| Row {
        address: address.ip,
        workload: &workload.name,
        host: if address.held_for_ms.is_some() {
            Some(&status.host)
        } else {
            elsewhere(status, workload).filter(|host| status.is_address_used_on(address, host))
        },
        held_ms: address.held_for_ms,
        announced_ms: address.announced_ago_ms,
    })
    .collect()
}

/// The other hosts that have addresses whose times are not known yet.
fn others<'a>(rows: &[Row<'a>], here: &str) -> BTreeSet<&'a str> {
    rows.iter()
        .filter(|row| row.held_ms.is_none())
        .filter_map(|row| row.host)
        .filter(|host| *host != here)
        .collect()
}

/// Adds the times that another host knows.
fn complete(rows: &mut [Row<'_>], there: &Status) {
    let known = there.workloads.iter().flat_map(|workload| &workload.addresses);
    for address in known.filter(|address| address.held_for_ms.is_some()) {
        let its = |row: &&mut Row<'_>| row.address == address.ip && row.host == Some(&there.host);
        if let Some(row) = rows.iter_mut().find(its) {
            (row.held_ms, row.announced_ms) = (address.held_for_ms, address.announced_ago_ms);
        }
    }
}

/// Another host that runs the workload, and so has its addresses.
fn elsewhere<'a>(status: &Status, workload: &'a WorkloadStatus) -> Option<&'a str> {
    let runs = |host: &&String| **host != status.host && !workload.transitioning_hosts.contains(host);
    workload.busy_hosts.iter().find(runs).map(String::as_str)
}

fn render(here: &str, rows: &[Row<'_>]) -> String {
    if rows.is_empty() {
        return "no workload has an address\n".to_owned();
    }
    let mut cells = vec![["ADDRESS", "WORKLOAD", "HOST", "SINCE", "ANNOUNCED"].map(str::to_owned).to_vec()];
    cells.extend(rows.iter().map(|row| {
        let (since, announced) = match row.host {
            Some(host) if host != here && row.held_ms.is_none() => {
                ("not known here".to_owned(), "not known here".to_owned())
            }
            Some(_) => (format_ago(row.held_ms), format_ago(row.announced_ms)),
            None => ("-".to_owned(), "-".to_owned()),
        };
        vec![
            row.address.to_string(),
            row.workload.to_owned(),
            row.host.unwrap_or("none").to_owned(),
            since,
            announced,
        ]
    }));
    let others = others(rows, here);
    let mut text = format_table(&cells);
    if !others.is_empty() {
        let others = others.into_iter().collect::<Vec<_>>().join(", ");
        text.push_str(&format!("\nTo see the missing times, run `palisade address list` on {others}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use palisade_core::status::AddressStatus;

    use super::*;

    /// The address of each workload, the hosts that are busy with it, and for how long this host has had it.
    fn status(workloads: &[(&str, &str, &[&str], Option<u64>)]) -> Status {
        let mut status = palisade_agent::testing::agent::sample_status();
        let first = status.workloads.remove(0);
        status.workloads = workloads
            .iter()
            .map(|(name, ip, on, held_ms)| WorkloadStatus {
                name: (*name).to_owned(),
                busy_hosts: on.iter().map(|host| (*host).to_owned()).collect(),
                addresses: vec![AddressStatus {
                    ip: ip.parse().unwrap(),
                    site: None,
                    held_for_ms: *held_ms,
                    announced_ago_ms: held_ms.map(|_| 1_250),
                }],
                ..first.clone()
            })
            .collect();
        status
    }

    #[test]
    fn times_that_only_another_host_knows_are_said_to_be_missing() {
        let status = status(&[
            ("db", "10.0.0.50", &["a"], Some(90_000)),
            ("web", "fd00::51", &["c"], None),
            ("log", "10.0.0.52", &[], None),
            // Its agent takes the workload to run here, and somebody has removed the address by hand.
            ("vm", "10.0.0.53", &["a"], None),
        ]);
        assert_eq!(
            render(&status.host, &rows(&status)),
            "\
ADDRESS    WORKLOAD  HOST  SINCE           ANNOUNCED
10.0.0.50  db        a     1 min ago       1.2 s ago
fd00::51   web       c     not known here  not known here
10.0.0.52  log       none  -               -
10.0.0.53  vm        none  -               -

To see the missing times, run `palisade address list` on c
"
        );
        let mut apart = status.clone();
        apart.workloads[1].addresses[0].site = Some("north".to_owned());
        assert_eq!(rows(&apart)[1].host, None, "c is not at that site");
        let mut there = status.clone();
        there.host = "c".to_owned();
        there.workloads[0].addresses.clear();
        there.workloads[1].addresses[0].held_for_ms = Some(7_000);
        let mut complete_rows = rows(&status);
        complete(&mut complete_rows, &there);
        let text = render(&status.host, &complete_rows);
        assert!(text.contains("fd00::51   web       c     7.0 s ago") && !text.contains("missing"), "{text}");
        assert_eq!(
            serde_json::to_string(&rows(&status)[..2]).unwrap(),
            "[{\"address\":\"10.0.0.50\",\"workload\":\"db\",\"host\":\"a\",\"held_ms\":90000,\"announced_ms\":1250},\
             {\"address\":\"fd00::51\",\"workload\":\"web\",\"host\":\"c\",\"held_ms\":null,\"announced_ms\":null}]"
        );
    }

    #[test]
    fn a_host_that_only_starts_the_workload_does_not_have_its_address() {
        let mut status = status(&[("web", "10.0.0.51", &["b", "c"], None)]);
        status.workloads[0].transitioning_hosts = vec!["b".to_owned()];
        assert_eq!(rows(&status)[0].host, Some("c"));
        status.workloads.clear();
        assert_eq!(render(&status.host, &rows(&status)), "no workload has an address\n");
    }
}
