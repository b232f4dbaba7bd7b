//! `palisade workload add`: puts a service under the control of the cluster, with its virtual IP and its
//! health check.
//!
//! The command inspects the service on all hosts, plans the change to `cluster.toml` ([`plan`]), and asks for
//! confirmation. It then stops the service and pushes the new configuration, so that the cluster starts the
//! service on one host. Optionally, it tests the failover ([`trial`]).

mod containers;
mod plan;
mod trial;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use palisade_client::AGENT_SOCKET;
use palisade_client::status::HostHealth;
use plan::{HealthCheckOption, WorkloadAddPlan};
use trial::FailoverTrial;

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{load_config_to_push, outdated_hosts, push_with_files};
use crate::config_files::CONFIG_PATH;
use crate::containers::{ContainerPresence, ContainerSource};
use crate::host_facts::{HostFacts, gather};
use crate::hosts::{HostConnections, TargetHost, combine_errors, from_cluster, require_all_ok};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::service_release::real_name_of_alias;
use crate::terminal::require_confirmation;
use crate::{agent_socket, remote_tasks};

/// Protect a service, container or Compose project, with a virtual IP and a health check.
///
/// Install the service on its hosts first. The command shows the new lines for cluster.toml, and asks for
/// confirmation. It then stops and disables the service on those hosts, pushes the configuration, and waits
/// until the cluster has started the service on one of them. The service's data is not replicated.
///
/// If you agree to a trial, the service then runs on each host in turn, ending on the preferred one. If it
/// fails on any host, all changes are rolled back.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("parts").required(true).multiple(true))]
#[command(after_help = examples!(
    "workload add web --unit nginx --address 10.0.0.50/24 --check http://10.0.0.50/",
    "workload add wiki --compose /opt/wiki/compose.yaml --hosts b,a --check 127.0.0.1:8080",
))]
pub(crate) struct Options {
    /// A name for the new workload.
    name: String,
    /// A systemd unit, such as nginx. May be repeated: the units start in this order.
    #[arg(long, group = "parts", value_parser = |name: &str| Ok::<_, String>(plan::full_unit_name(name)))]
    unit: Vec<String>,
    /// A Docker or Podman container that exists on each host. It starts after the units. May be repeated.
    #[arg(long, group = "parts", value_name = "NAME")]
    container: Vec<String>,
    /// A Compose file that exists on each host, for Docker or Podman. Its project starts last. The file is not changed.
    #[arg(long, group = "parts", value_name = "FILE", value_parser = |file: &str| std::path::absolute(file))]
    compose: Option<PathBuf>,
    /// A virtual IP, such as 10.0.0.50/24. It is added first, so that the service can bind to it. May be repeated.
    #[arg(long, group = "parts", value_name = "IP/PREFIX")]
    address: Vec<String>,
    /// The health check: a URL that must answer with a status of 2xx or 3xx, or a TCP port that must accept connections.
    #[arg(long, value_name = "URL|IP:PORT")]
    check: Option<HealthCheckOption>,
    /// The hosts that may run the workload, in order of preference. Defaults to all hosts, starting with one
    /// that already runs the service.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Do not ask for confirmation. The trial is skipped unless you add --trial.
    #[arg(long)]
    yes: bool,
    /// Test failover by running the workload on each of its hosts in turn, without asking.
    #[arg(long, conflicts_with = "no_wait")]
    trial: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

impl Options {
    /// Returns the containers and the Compose project, in the order in which they start.
    fn container_sources(&self) -> Vec<ContainerSource> {
        let containers = self.container.iter().cloned().map(ContainerSource::Container);
        containers.chain(self.compose.clone().map(ContainerSource::ComposeFile)).collect()
    }

    /// Returns the options with each alias of a unit, such as `redis.service`, replaced by the unit's real
    /// name. Disabling a unit removes its aliases, and an alias would hide that another workload has the unit.
    fn with_real_unit_names(&self) -> Result<Self, String> {
        let mut options = self.clone();
        for unit in &mut options.unit {
            if let Some(real_name) = real_name_of_alias(unit)? {
                *unit = real_name;
            }
        }
        Ok(options)
    }
}

pub(super) fn run(options: &Options) -> CommandResult {
    let options = &options.with_real_unit_names().map_err(CommandError::failed)?;
    let name = &options.name;
    let current_config = load_config_to_push()?;
    // Plan once without the facts of the hosts, to reject invalid options before connecting to any host.
    WorkloadAddPlan::new(options, &current_config, &[])?;

    let hosts = HostConnections::connect_available(from_cluster(current_config.cluster())?)?;
    let facts = inspect_services(&hosts, options)?;
    let is_cluster_running = facts.iter().any(|host| host.is_agent_running);
    if is_cluster_running && !agent_socket::status(Path::new(AGENT_SOCKET))?.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }

    let facts: Vec<_> = hosts.all().iter().map(|host| host.name.as_str()).zip(&facts).collect();
    let plan = WorkloadAddPlan::new(options, &current_config, &facts)?;
    let chosen_hosts: Vec<&TargetHost> =
        hosts.all().iter().filter(|host| plan.hosts.contains(&host.name)).collect();
    for host in &plan.hosts {
        let hint = "The service may start there at boot. Start that host first. Exclude it with --hosts only if the service is not installed there";
        hosts.require_host(host).map_err(|error| error.with_hint_if(true, hint))?;
    }
    crate::pacemaker::reject_shared_workloads(&hosts, plan.new_config.cluster())?;
    reject_service_on_other_hosts(&facts, &chosen_hosts)?;
    check_hosts_can_run(&hosts, &chosen_hosts, &plan, name)?;
    if is_cluster_running {
        check_first_host_accepts(&plan, name)?;
    }

    print(&plan.describe(is_cluster_running));
    require_confirmation(options.yes)?;
    let trial = if is_cluster_running {
        FailoverTrial::prepare(options, &plan, &hosts, &chosen_hosts)?
    } else {
        None
    };

    // If the cluster is not running, the service keeps running until `palisade start` takes it over.
    release_service_and_push(&hosts, if is_cluster_running { &chosen_hosts } else { &[] }, &plan, name)?;
    outdated_hosts::report_absent_hosts(&hosts);

    if !is_cluster_running {
        print(&format!("To start the cluster with {name}, run `palisade start`\n"));
        if options.trial {
            print(&format!(
                "The trial needs a running cluster. Afterwards, run `palisade workload trial {name}`\n"
            ));
        }
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(trial) = trial {
        return trial.run(&plan, &current_config).map(|()| ExitCode::SUCCESS);
    }
    let hint = format!(
        "The workload stays in {CONFIG_PATH}. To correct it, run `palisade workload stop {name}`, edit that file, and run `palisade push` and \
         `palisade workload start {name}`"
    );
    options
        .waiting
        .wait_for(OrderEffect::Runs(name))
        .map_err(|error| error.with_hint_if(true, &hint))
        .map(|()| ExitCode::SUCCESS)
}

/// Asks each host about the units and the containers of the new workload.
fn inspect_services(hosts: &HostConnections, options: &Options) -> Result<Vec<HostFacts>, CommandError> {
    let mut facts = gather(hosts, options.unit.iter().map(String::as_str))?;
    let surveys =
        hosts.ask_all(&remote_tasks::survey_containers(&options.container_sources(), &options.unit))?;
    for (host, survey) in facts.iter_mut().zip(surveys) {
        let running = survey.findings.iter().filter(|finding| finding.presence == ContainerPresence::Running);
        host.running_units.extend(running.map(|finding| finding.source.to_string()));
        host.containers = survey;
    }
    Ok(facts)
}

/// Fails if the service runs on a host that was not chosen. The cluster would not stop it there, so it would
/// run twice.
fn reject_service_on_other_hosts(
    facts: &[(&str, &HostFacts)],
    chosen_hosts: &[&TargetHost],
) -> Result<(), CommandError> {
    for (host, facts) in facts {
        let is_chosen = chosen_hosts.iter().any(|chosen_host| chosen_host.name == *host);
        if !is_chosen && let Some(unit) = facts.running_units.first() {
            return Err(CommandError::failed(format!(
                "{unit} runs on {host}, which --hosts leaves out. Stop and disable it there, or add that host"
            )));
        }
    }
    Ok(())
}

/// Fails if any chosen host could not start the workload, and lists all reasons.
fn check_hosts_can_run(
    hosts: &HostConnections,
    chosen_hosts: &[&TargetHost],
    plan: &WorkloadAddPlan,
    name: &str,
) -> Result<(), CommandError> {
    let answers = require_all_ok(hosts.ask_each(
        chosen_hosts.iter().copied(),
        &remote_tasks::unrunnable_workloads(plan.new_config.text()),
    ))?;
    let mut obstacles = Vec::new();
    for (host, unrunnable) in chosen_hosts.iter().zip(answers) {
        let reasons = unrunnable.iter().filter(|(workload, _)| workload == name);
        obstacles.extend(reasons.map(|(_, reason)| format!("{name} cannot run on {}: {reason}", host.name)));
    }
    fail_on_obstacles(obstacles)
}

/// Fails if the service has local data, and would not start on the first of its hosts, which has that data.
fn check_first_host_accepts(plan: &WorkloadAddPlan, name: &str) -> Result<(), CommandError> {
    let [first_host, _, ..] = plan.hosts.as_slice() else { return Ok(()) };
    if plan.host_local_data.is_empty() {
        return Ok(());
    }
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let host = status.host_named(first_host);
    let obstacle = if !status.view.contains(first_host) {
        "is not a member"
    } else if host.is_some_and(|host| host.drained) {
        "is drained"
    } else if host.is_some_and(|host| host.health == Some(HostHealth::Failed)) {
        "has a failed probe"
    } else {
        return Ok(());
    };
    Err(CommandError::failed(format!(
        "{first_host} {obstacle}, so {name} would start on another host, where its data may be stale or missing. Nothing was changed. Repeat this command when {first_host} takes workloads again"
    )))
}

/// Fails if there are any `obstacles`, which are reasons why a host cannot run the workload.
fn fail_on_obstacles(mut obstacles: Vec<String>) -> Result<(), CommandError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    obstacles.push("nothing was changed. Fix the causes, or choose other hosts with --hosts".to_owned());
    Err(combine_errors(&obstacles))
}

/// Pushes the new configuration, and stops and disables the service on `hosts_to_release`.
///
/// The service is stopped after all hosts have validated the file, and before any agent loads it. An agent
/// that found the service already running would kill it.
fn release_service_and_push(
    hosts: &HostConnections,
    hosts_to_release: &[&TargetHost],
    plan: &WorkloadAddPlan,
    name: &str,
) -> Result<(), CommandError> {
    hosts.lock_config()?;
    let text = plan.new_config.text();
    let service_may_be_stopped = Cell::new(false);
    let push_result = push_with_files(
        hosts,
        plan.new_config.cluster(),
        text.as_bytes(),
        &[],
        Some("palisade workload add"),
        &|_| {
            service_may_be_stopped.set(!hosts_to_release.is_empty());
            require_all_ok(
                hosts.ask_each(hosts_to_release.iter().copied(), &remote_tasks::release_workload(text, name)),
            )
            .map(drop)
        },
    );
    push_result.map_err(|error| {
        error.with_hint_if(
            service_may_be_stopped.get(),
            "The service may be stopped and disabled until this command succeeds",
        )
    })
}
