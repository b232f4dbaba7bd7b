//! Removes a host or a whole site: moves the workloads away, and takes the hosts out of the cluster.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::{ClusterConcern, DepartureKind, Forecast, HostStatus, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody, Status};
use palisade_config::{Cluster, ConfigWithText, Host as ConfiguredHost, OrderKind, Site};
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

/// For the journal.
const REASON: &str = "the host is removed from the cluster";
/// The workloads may have long stop time-outs, or move with their memory.
const MOVE_LIMIT: Duration = Duration::from_secs(600);
/// How soon the others hear that a host has left, once its agent has stopped.
const LEAVE_LIMIT: Duration = Duration::from_secs(30);

/// Removes the hosts `gone`, which are one host or a whole site. With the last host of a site, the cluster has no sites any more.
pub(crate) fn remove(
    before: &ConfigWithText,
    going: HostsToLose<'_>,
    gone: &[&ConfiguredHost],
    yes: bool,
) -> CommandResult {
    let cluster = before.cluster();
    let names: Vec<&str> = gone.iter().map(|host| host.name.as_str()).collect();
    let (leaving, others): (Vec<TargetHost>, Vec<TargetHost>) =
        from_cluster(cluster)?.into_iter().partition(|host| names.contains(&host.name.as_str()));
    if let Some(own) = leaving.iter().find(|host| host.ssh_destination.is_none()) {
        return Err(CommandError::usage(format!(
            "{} is this host. Run the same command on another host of the cluster, which stays",
            own.name
        )));
    }
    needed(cluster, gone)?;
    let hosts = HostConnections::connect_available(others)?;
    let status = super::cluster_status(&gather(&hosts, [])?)?;
    let see = |host: TargetHost| {
        let state =
            status.as_ref().map(|status| may_go(status, &host.name)).transpose()?.unwrap_or(State::Out);
        match (state, hosts.open_connection(&host, &["true"]).err()) {
            (State::Member, Some(why)) => Err(CommandError::failed(format!("{}: {why}", host.name))),
            (state, unreached) => Ok(Leaving { host, state, unreached }),
        }
    };
    let leaving = leaving.into_iter().map(see).collect::<Result<Vec<_>, _>>()?;
    let is_emptied = |site: &&Site| cluster.hosts_at(site).all(|host| names.contains(&host.name.as_str()));
    let emptied = cluster.sites.iter().find(is_emptied);
    let changed = edit_or_advise_manual_push(before, |edit| {
        edit.remove_hosts(&names);
        emptied.iter().for_each(|site| edit.remove_sites(&site.name));
    })?;
    let has_member = leaving.iter().any(|one| one.state == State::Member);
    let mut effects = if has_member { moving(going)? } else { Vec::new() };
    effects
        .extend(emptied.map(|site| {
            format!("Site {} has no host then, so the cluster has no sites any more", site.name)
        }));
    let reason = format!("{} was removed", in_words(going));
    let text = changed.config.text().as_bytes();
    let reached = || leaving.iter().filter(|one| one.unreached.is_none());
    push_with_files(&hosts, changed.config.cluster(), text, &[], Some(&reason), &|reports| {
        confirm_changes(before, &changed.diff, &effects, reports, yes)?;
        if let Some(status) = &status {
            drain(&leaving)?;
            reached().try_for_each(|one| stop_agent(&hosts, &one.host))?;
            leaving.iter().try_for_each(|one| forget_orders(status, &one.host.name, one.state))?;
        }
        leaving.iter().try_for_each(|one| one.lock_out(&hosts))
    })?;
    // This comes last, because a repeated command has to log in to these hosts.
    let logins = root_keys::revocations_for_all(&hosts, Some(cluster))?;
    for one in reached() {
        if let Err(failure) = hosts.ask(&one.host, &remote_tasks::revoke_all_root_logins(&logins)) {
            print(&format!("warning: the cluster may still log in as root on {}\n", failure.message));
        }
    }
    names.iter().for_each(|name| print(&format!("{name} is no longer in the cluster\n")));
    let mut left: Vec<String> = leaving.iter().flat_map(Leaving::left_to_do).collect();
    let unused = unused(cluster, changed.config.cluster());
    if !unused.is_empty() {
        left.push(format!("the other hosts no longer need {}. You can delete this there", unused.join(", ")));
    }
    left.iter().for_each(|left| print(&format!("note: {left}\n")));
    outdated_hosts::report_absent_hosts(&hosts);
    Ok(ExitCode::SUCCESS)
}

fn in_words(going: HostsToLose<'_>) -> String {
    match going {
        HostsToLose::Host(name) => format!("host {name}"),
        HostsToLose::Site(name) => format!("site {name}"),
    }
}

/// Fails if a workload can run only on these hosts.
fn needed(cluster: &Cluster, gone: &[&ConfiguredHost]) -> Result<(), CommandError> {
    let goes = |id: &HostId| gone.iter().any(|host| host.id == *id);
    let only = cluster.workloads.iter().filter(|workload| workload.hosts.iter().all(goes));
    let only: Vec<&str> = only.map(|workload| workload.name.as_str()).collect();
    if cluster.hosts.len() == 1 {
        return Err(CommandError::usage(
            "this is the only host of the cluster. To end the cluster, run `palisade destroy`",
        ));
    }
    if only.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "these workloads may run only on {}: {}. Add another host to their `hosts` in cluster.toml, or stop and remove them, and run `palisade push`. Then run the same command again",
        gone.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(", "),
        only.join(", ")
    )))
}

/// A host that is being removed.
struct Leaving {
    host: TargetHost,
    state: State,
    /// Why ssh does not reach it.
    unreached: Option<String>,
}

impl Leaving {
    /// Takes the host's root login away, and deletes the copy with which it could start after a mistake in its `cluster.toml`.
    fn lock_out(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let mut revocation = KeyRevocation { host: self.host.name.clone(), ..KeyRevocation::default() };
        if self.unreached.is_none() {
            // The host may have another release or a broken disk, which must not keep it in the cluster.
            let asked = hosts
                .ask(&self.host, &remote_tasks::delete_accepted_configuration())
                .and_then(|()| hosts.ask(&self.host, &remote_tasks::root_public_key()));
            match asked {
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

    /// The work that this command leaves to the operator.
    fn left_to_do(&self) -> Vec<String> {
        let name = &self.host.name;
        let unreached = self.unreached.iter().map(|why| {
            format!(
                "{name} was not changed, because it cannot be reached: {why}. Its agent still has the old configuration. Unplug its network before you boot it, then run `systemctl disable palisade` there"
            )
        });
        let always = [
            format!(
                "{name} still has the keys and passwords of the cluster. To delete them, run `palisade destroy --local` or `apt purge palisade` on {name}"
            ),
            format!(
                "the services of the workloads stay disabled on {name}, because they run on the other hosts"
            ),
        ];
        unreached.chain(always).collect()
    }
}

/// Whether a host still takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Member,
    /// It has left, or is confirmed off.
    Out,
}

/// Fails if the host may still run workloads unseen, or if the others would have no quorum without it.
fn may_go(status: &Status, name: &str) -> Result<State, CommandError> {
    if status.host_named(name).is_none_or(HostStatus::is_out_of_cluster) {
        return Ok(State::Out);
    }
    let prediction = forecast(HostsToLose::Host(name), DepartureKind::Leave)?;
    let mut told: Vec<String> = prediction.quorum_objection().into_iter().collect();
    let unseen = prediction.describe_concerns(|concern| matches!(concern, ClusterConcern::NotMember(_)));
    told.extend(unseen.map(|why| {
        format!("{why}. Remove the host when its state is `member`, `left` or `dead`. If you have checked that it is off, first run `palisade confirm`")
    }));
    if told.is_empty() { Ok(State::Member) } else { Err(combine_errors(&told)) }
}

/// The workloads that members give away. Fails if no other host can take one of them now.
fn moving(going: HostsToLose<'_>) -> Result<Vec<String>, CommandError> {
    let prediction = forecast(going, DepartureKind::Drain)?;
    let staying = prediction.workload_objections();
    if !staying.is_empty() {
        return Err(combine_errors(&staying));
    }
    let there: Vec<&str> = prediction.workloads.iter().map(|workload| workload.name.as_str()).collect();
    let (HostsToLose::Host(name) | HostsToLose::Site(name)) = going;
    let moved = format!("These workloads move from {name} to other hosts: {}", there.join(", "));
    Ok(Some(moved).filter(|_| !there.is_empty()).into_iter().collect())
}

fn forecast(going: HostsToLose<'_>, departure: DepartureKind) -> Result<Forecast, CommandError> {
    Ok(request_forecast(Path::new(AGENT_SOCKET), going, departure)?)
}

fn order(verb: OrderKind, name: &str) -> Result<String, CommandError> {
    agent_socket::give_order(
        Path::new(AGENT_SOCKET),
        verb,
        &OrderBody::new(name, REASON),
        orders::unknown_host_error,
    )
}

/// Moves the workloads away from the members.
fn drain(leaving: &[Leaving]) -> Result<(), CommandError> {
    let members = leaving.iter().filter(|one| one.state == State::Member);
    let names: Vec<&String> = members.map(|one| &one.host.name).collect();
    let order_all = |verb| names.iter().try_for_each(|name| order(verb, name).map(drop));
    order_all(OrderKind::Drain)?;
    for name in &names {
        let runs = |workload: &WorkloadStatus| workload.busy_hosts.contains(name);
        if await_status(MOVE_LIMIT, |status| !status.workloads.iter().any(runs)).is_err() {
            order_all(OrderKind::Undrain)?;
            return Err(CommandError::failed(format!(
                "{name}: its workloads have not moved away. `palisade status` shows why they stay"
            )));
        }
        print(&format!("{name} runs no workloads any more\n"));
    }
    Ok(())
}

/// Ends the part that the host takes in the cluster.
fn stop_agent(hosts: &HostConnections, host: &TargetHost) -> Result<(), CommandError> {
    let name = host.name.as_str();
    let failed = |why: String| CommandError::failed(format!("{name}: {why}"));
    hosts.run(host, &systemctl_argv(&["disable", "--quiet", "--now", "palisade"]), b"").map_err(failed)?;
    let is_out = |status: &Status| {
        let mut hosts = status.hosts.iter().filter(|host| host.name == name);
        hosts.any(|host| host.is_out_of_cluster())
    };
    await_status(LEAVE_LIMIT, is_out).map_err(|states| {
        failed(format!("its agent has stopped, but the other hosts have not heard this: {states}"))
    })
}

/// Ends the drain and the maintenance of the host, since the agents would remember them for its id.
fn forget_orders(status: &Status, name: &str, state: State) -> Result<(), CommandError> {
    let Some(host) = status.hosts.iter().find(|host| host.name == name) else { return Ok(()) };
    if state == State::Member || host.drained {
        order(OrderKind::Undrain, name)?;
    }
    if host.maintenance_remaining_ms.is_some() {
        order(OrderKind::MaintenanceOff, name)?;
    }
    Ok(())
}

/// The files that only the removed host's devices needed.
fn unused(before: &Cluster, after: &Cluster) -> Vec<String> {
    let needed = file_bundle::required_files(after);
    let files = file_bundle::required_files(before).into_iter().filter(|file| !needed.contains(file));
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
        for (hosts, workload, told) in [
            (host(1, "a") + &host(2, "b"), workload("\"a\", \"b\""), None),
            (host(1, "a") + &host(2, "b"), workload("\"b\""), Some("only on b: db")),
            (host(2, "b"), String::new(), Some("the only host")),
        ] {
            let cluster = Cluster::parse(&format!("{head}{hosts}{workload}"), "x")
                .unwrap_or_else(|error| panic!("{error}"));
            let answer =
                needed(&cluster, &[cluster.host_named("b").unwrap()]).err().map(|failure| failure.message);
            assert_eq!(answer.is_some(), told.is_some(), "{answer:?}");
            assert!(answer.unwrap_or_default().contains(told.unwrap_or_default()));
        }
    }
}
