//! Removes a host or a whole site from the cluster.
//!
//! The leaving hosts are drained and their agents stopped before the remaining hosts install the new
//! configuration. The leaving hosts then lose their root SSH access to the cluster, and the cluster loses its
//! access to them.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::{ClusterConcern, DepartureKind, Forecast, HostStatus, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody, Status};
use palisade_config::{Cluster, ConfigWithText, FencingMode, Host as ConfiguredHost, OrderKind, Site};
use palisade_os::config_file::accepted;
use palisade_os::systemd::systemctl_argv;
use palisade_proto::HostId;

use super::await_status;
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{confirm_changes, edit_or_advise_manual_push, outdated_hosts, push_with_files};
use crate::host_facts::gather;
use crate::hosts::root_keys::{self, KeyRevocation};
use crate::hosts::{HostConnections, TargetHost, combine_errors, from_cluster};
use crate::{agent_socket, file_bundle, orders, remote_tasks};

/// The reason that is written to the audit log.
const REASON: &str = "the host is removed from the cluster";
/// How long to wait for a drain. Workloads may have long stop timeouts, or migrate live.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the other hosts may take to notice that a stopped agent has left.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Removes `removed_hosts`, which are the hosts that `target` refers to. If that empties a site, the cluster
/// no longer has sites.
pub(crate) fn remove(
    before: &ConfigWithText,
    target: HostsToLose<'_>,
    removed_hosts: &[&ConfiguredHost],
    assume_yes: bool,
) -> CommandResult {
    let cluster = before.cluster();
    let names: Vec<&str> = removed_hosts.iter().map(|host| host.name.as_str()).collect();
    let (leaving, others): (Vec<TargetHost>, Vec<TargetHost>) =
        from_cluster(cluster)?.into_iter().partition(|host| names.contains(&host.name.as_str()));
    if let Some(local_host) = leaving.iter().find(|host| host.ssh_destination.is_none()) {
        return Err(CommandError::usage(format!(
            "{} is this host. Run the same command on a host that stays in the cluster",
            local_host.name
        )));
    }
    check_hosts_are_dispensable(cluster, removed_hosts)?;
    let hosts = HostConnections::connect_available(others)?;
    let host_facts = gather(&hosts, [])?;
    // The push checks this too, but only after the revision may have been raised below.
    outdated_hosts::check_no_missed_change(&hosts, &host_facts, cluster)?;
    let status = super::cluster_status(&host_facts)?;
    let leaving = leaving
        .into_iter()
        .map(|host| LeavingHost::examine(host, &hosts, status.as_ref()))
        .collect::<Result<Vec<_>, _>>()?;
    if status.is_none() {
        leaving.iter().try_for_each(|leaving_host| leaving_host.check_agent_stopped(&hosts, cluster))?;
    }

    let is_emptied = |site: &&Site| cluster.hosts_at(site).all(|host| names.contains(&host.name.as_str()));
    let emptied_site = cluster.sites.iter().find(is_emptied);
    let changed = edit_or_advise_manual_push(before, |edit| {
        edit.remove_hosts(&names);
        // Without a running cluster, no agent sees the hosts leave. The higher revision shows that this
        // removal has been checked. An unreachable host needs a higher revision too, or it could send its own
        // files back when it boots.
        let is_any_unreachable = leaving.iter().any(|leaving_host| leaving_host.connection_error.is_some());
        if is_any_unreachable || status.as_ref().is_none_or(|status| !status.quorate) {
            edit.set_revision(outdated_hosts::raise_revision(cluster.revision));
        }
        if let Some(site) = emptied_site {
            edit.remove_sites(&site.name);
        }
    })?;
    let has_member = leaving.iter().any(|leaving_host| leaving_host.state == Membership::Member);
    let mut effects = if has_member { describe_moves(target)? } else { Vec::new() };
    effects.extend(emptied_site.map(|site| {
        format!("Site {} will have no hosts left, so the cluster will no longer have sites", site.name)
    }));

    let reason = format!("{} was removed", describe_target(target));
    let text = changed.config.text().as_bytes();
    let reachable = || leaving.iter().filter(|leaving_host| leaving_host.connection_error.is_none());
    push_with_files(&hosts, changed.config.cluster(), text, &[], Some(&reason), &|reports| {
        confirm_changes(before, &changed.diff, &effects, reports, assume_yes)?;
        hosts.lock_config()?;
        if let Some(status) = &status {
            drain(&leaving)?;
            reachable().try_for_each(|leaving_host| stop_agent(&hosts, &leaving_host.host))?;
            leaving.iter().try_for_each(|leaving_host| {
                clear_drain_and_maintenance(status, &leaving_host.host.name, leaving_host.state)
            })?;
        }
        leaving.iter().try_for_each(|leaving_host| leaving_host.lock_out(&hosts))
    })?;

    // Revoke the cluster's access to the leaving hosts last, because a rerun after an error needs that
    // access.
    let revocations = root_keys::revocations_for_all(&hosts, Some(cluster))?;
    for leaving_host in reachable() {
        if let Err(failure) =
            hosts.ask(&leaving_host.host, &remote_tasks::revoke_all_root_logins(&revocations))
        {
            print(&format!("warning: the cluster may still log in as root on {}\n", failure.message));
        }
    }

    for name in &names {
        print(&format!("{name} is no longer in the cluster\n"));
    }
    print_remaining_steps(&leaving, &unused_files(cluster, changed.config.cluster()));
    outdated_hosts::report_absent_hosts(&hosts);
    Ok(ExitCode::SUCCESS)
}

fn print_remaining_steps(leaving: &[LeavingHost], unused_files: &[String]) {
    let mut steps: Vec<String> = leaving.iter().flat_map(LeavingHost::remaining_steps).collect();
    if !unused_files.is_empty() {
        steps.push(format!(
            "the other hosts no longer need {}. You can delete these files on those hosts",
            unused_files.join(", ")
        ));
    }
    for step in steps {
        print(&format!("note: {step}\n"));
    }
}

fn describe_target(target: HostsToLose<'_>) -> String {
    match target {
        HostsToLose::Host(name) => format!("host {name}"),
        HostsToLose::Site(name) => format!("site {name}"),
    }
}

/// Fails if the removal would leave the cluster or one of its workloads without a host.
fn check_hosts_are_dispensable(
    cluster: &Cluster,
    removed_hosts: &[&ConfiguredHost],
) -> Result<(), CommandError> {
    let is_removed = |id: &HostId| removed_hosts.iter().any(|host| host.id == *id);
    let stranded = cluster.workloads.iter().filter(|workload| workload.hosts.iter().all(is_removed));
    let stranded: Vec<&str> = stranded.map(|workload| workload.name.as_str()).collect();
    if cluster.hosts.len() == 1 {
        return Err(CommandError::usage(
            "this is the only host in the cluster. To remove the cluster, run `palisade destroy`",
        ));
    }
    if stranded.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "these workloads may run only on {}: {}. Add another host to their `hosts` in cluster.toml, or stop and remove them, and run `palisade push`. Then run the same command again",
        removed_hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(", "),
        stranded.join(", ")
    )))
}

/// A host that is being removed.
struct LeavingHost {
    host: TargetHost,
    state: Membership,
    /// The error from connecting to the host, if it is unreachable.
    connection_error: Option<String>,
}

impl LeavingHost {
    /// Checks that `host` may be removed. A member must be reachable, because its agent has to be stopped.
    fn examine(
        host: TargetHost,
        hosts: &HostConnections,
        status: Option<&Status>,
    ) -> Result<Self, CommandError> {
        let state = match status {
            Some(status) => check_may_leave(status, &host.name)?,
            None => Membership::Out,
        };
        match (state, hosts.open_connection(&host, &["true"]).err()) {
            (Membership::Member, Some(error)) => Err(CommandError::failed(format!("{}: {error}", host.name))),
            (state, connection_error) => Ok(Self { host, state, connection_error }),
        }
    }

    /// Fails if the host's agent may be running, although the agents of all remaining hosts are stopped.
    ///
    /// SAFE-1 (no workload may run twice): that agent would keep running the workloads, and the remaining hosts
    /// would start them again.
    fn check_agent_stopped(&self, hosts: &HostConnections, cluster: &Cluster) -> Result<(), CommandError> {
        let name = &self.host.name;
        let facts = match &self.connection_error {
            None => hosts.ask(&self.host, &remote_tasks::read_facts(&[])).map_err(|failure| failure.message),
            Some(error) => Err(format!("{name}: {error}")),
        };
        match facts {
            Ok(facts) if facts.is_agent_running => Err(CommandError::failed(format!(
                "only {name} has a running agent, so its workloads cannot move. Run `systemctl start palisade` on the other hosts, then run the same command again"
            ))),
            Ok(_) => Ok(()),
            // A new cluster is in shadow mode until `palisade start` has finished.
            Err(_) if cluster.fencing.mode == FencingMode::Shadow => Ok(()),
            Err(error) => Err(CommandError::failed(format!(
                "{error}\npalisade: {name} may still run workloads, and no other host has a running agent. Run `systemctl start palisade` on the other hosts. When {name} is confirmed off, run the same command again"
            ))),
        }
    }

    /// Revokes the host's root login on the remaining hosts. Also deletes its last accepted configuration,
    /// which its agent would otherwise fall back to if its `cluster.toml` became invalid.
    fn lock_out(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let mut revocation = KeyRevocation { host: self.host.name.clone(), ..KeyRevocation::default() };
        if self.connection_error.is_none() {
            // A failure is only a warning. A different version or a broken disk on that host must not prevent
            // its removal.
            let result = hosts
                .ask(&self.host, &remote_tasks::delete_accepted_configuration())
                .and_then(|()| hosts.ask(&self.host, &remote_tasks::root_public_key()));
            match result {
                Ok(key) => revocation.public_key = key,
                Err(failure) => print(&format!(
                    "warning: {}. Delete {} there\n",
                    failure.message,
                    accepted::ACCEPTED_CONFIG_PATH
                )),
            }
        }
        root_keys::revoke(hosts, &revocation)
    }

    /// Returns the steps that are left to the operator.
    fn remaining_steps(&self) -> Vec<String> {
        let name = &self.host.name;
        let connection_error = self.connection_error.iter().map(|reason| {
            format!(
                "{name} was not changed, because it cannot be reached: {reason}. Its agent still has the old configuration. Unplug its network before you boot it, then run `systemctl disable palisade` there"
            )
        });
        let common_steps = [
            format!(
                "{name} still has the keys and passwords of the cluster. To delete them, run `palisade destroy --local` or `apt purge palisade` on {name}"
            ),
            format!(
                "the services of the workloads stay disabled on {name}, because they run on the other hosts"
            ),
        ];
        connection_error.chain(common_steps).collect()
    }
}

/// Whether a host still takes part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Membership {
    Member,
    /// The host has left, is in maintenance or is confirmed off, or the cluster is not running.
    Out,
}

/// Returns the host's membership. Fails if the host is unreachable but may still run workloads, or if the
/// others would lose quorum without it.
fn check_may_leave(status: &Status, name: &str) -> Result<Membership, CommandError> {
    if status.host_named(name).is_none_or(HostStatus::is_out_of_cluster) {
        return Ok(Membership::Out);
    }
    let prediction = forecast(HostsToLose::Host(name), DepartureKind::Leave)?;
    let mut objections: Vec<String> = prediction.quorum_objection().into_iter().collect();
    let unknown_state =
        prediction.describe_concerns(|concern| matches!(concern, ClusterConcern::NotMember(_)));
    objections.extend(unknown_state.map(|reason| {
        format!("{reason}. Remove the host when its state is `member`, `left` or `dead`. If you have checked that it is off, first run `palisade confirm`")
    }));
    if objections.is_empty() { Ok(Membership::Member) } else { Err(combine_errors(&objections)) }
}

/// Returns a line about the workloads that will move, if there are any. Fails if one of them has no other
/// host to go to.
fn describe_moves(target: HostsToLose<'_>) -> Result<Vec<String>, CommandError> {
    let prediction = forecast(target, DepartureKind::Drain)?;
    let objections = prediction.workload_objections();
    if !objections.is_empty() {
        return Err(combine_errors(&objections));
    }
    let moving_workloads: Vec<&str> =
        prediction.workloads.iter().map(|workload| workload.name.as_str()).collect();
    let (HostsToLose::Host(name) | HostsToLose::Site(name)) = target;
    let description =
        format!("These workloads will move from {name} to other hosts: {}", moving_workloads.join(", "));
    Ok(if moving_workloads.is_empty() { Vec::new() } else { vec![description] })
}

fn forecast(target: HostsToLose<'_>, departure: DepartureKind) -> Result<Forecast, CommandError> {
    Ok(request_forecast(Path::new(AGENT_SOCKET), target, departure)?)
}

fn order(kind: OrderKind, name: &str) -> Result<String, CommandError> {
    agent_socket::give_order(
        Path::new(AGENT_SOCKET),
        kind,
        &OrderBody::new(name, REASON),
        orders::unknown_host_error,
    )
}

/// Moves all workloads off the leaving members. Cancels the drain if that times out.
fn drain(leaving: &[LeavingHost]) -> Result<(), CommandError> {
    let members = leaving.iter().filter(|leaving_host| leaving_host.state == Membership::Member);
    let names: Vec<&String> = members.map(|leaving_host| &leaving_host.host.name).collect();
    let order_all = |kind| names.iter().try_for_each(|name| order(kind, name).map(drop));
    order_all(OrderKind::Drain)?;
    for name in &names {
        let runs = |workload: &WorkloadStatus| workload.busy_hosts.contains(name);
        if await_status(DRAIN_TIMEOUT, |status| !status.workloads.iter().any(runs)).is_err() {
            order_all(OrderKind::Undrain)?;
            return Err(CommandError::failed(format!(
                "{name}: its workloads have not moved. Run `palisade status` to see why"
            )));
        }
        print(&format!("{name} no longer runs any workloads\n"));
    }
    Ok(())
}

/// Stops and disables the host's agent, and waits until the other hosts know that it has left.
fn stop_agent(hosts: &HostConnections, host: &TargetHost) -> Result<(), CommandError> {
    let name = host.name.as_str();
    let failed = |reason: String| CommandError::failed(format!("{name}: {reason}"));
    hosts.run(host, &systemctl_argv(&["disable", "--quiet", "--now", "palisade"]), b"").map_err(failed)?;
    let is_out = |status: &Status| {
        let mut hosts = status.hosts.iter().filter(|host| host.name == name);
        hosts.any(|host| host.is_out_of_cluster())
    };
    await_status(LEAVE_TIMEOUT, is_out).map_err(|states| {
        failed(format!("its agent has stopped, but the other hosts have not noticed: {states}"))
    })
}

/// Ends the host's drain and maintenance. The agents store these by host id, so a future host with the same
/// id would inherit them.
fn clear_drain_and_maintenance(status: &Status, name: &str, state: Membership) -> Result<(), CommandError> {
    let Some(host) = status.hosts.iter().find(|host| host.name == name) else { return Ok(()) };
    if state == Membership::Member || host.drained {
        order(OrderKind::Undrain, name)?;
    }
    if host.maintenance_remaining_ms.is_some() {
        order(OrderKind::MaintenanceOff, name)?;
    }
    Ok(())
}

/// Returns the files that only the old configuration refers to.
fn unused_files(before: &Cluster, after: &Cluster) -> Vec<String> {
    let still_required = file_bundle::required_files(after);
    let files = file_bundle::required_files(before).into_iter().filter(|file| !still_required.contains(file));
    files.map(|(path, _)| path.display().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_workload_is_left_without_a_host() {
        let host = |id: u8, name: &str| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.{id}:7411\"]\n"
            )
        };
        let head = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n";
        let workload = |hosts: &str| {
            format!(
                "[[workload]]\nid = 1\nname = \"db\"\nhosts = [{hosts}]\nsystemd = {{ unit = \"db.service\" }}\n"
            )
        };
        for (hosts, workload, expected) in [
            (host(1, "a") + &host(2, "b"), workload("\"a\", \"b\""), None),
            (host(1, "a") + &host(2, "b"), workload("\"b\""), Some("only on b: db")),
            (host(2, "b"), String::new(), Some("the only host")),
        ] {
            let cluster = Cluster::parse(&format!("{head}{hosts}{workload}"), "x")
                .unwrap_or_else(|error| panic!("{error}"));
            let error = check_hosts_are_dispensable(&cluster, &[cluster.host_named("b").unwrap()])
                .err()
                .map(|failure| failure.message);
            assert_eq!(error.is_some(), expected.is_some(), "{error:?}");
            assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }
}
