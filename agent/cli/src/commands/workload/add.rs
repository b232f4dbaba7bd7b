//! `palisade workload add`: brings a service under protection, with its virtual IP and its health check.

mod containers;
mod plan;
mod trial;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use palisade_client::AGENT_SOCKET;
use plan::{Check, Plan};
use trial::Trial;

use crate::command::{Ended, Failure, print};
use crate::config_change::{file_to_push, outdated, push_with};
use crate::containers::{Presence, Subject};
use crate::effect::{OrderEffect, Waiting};
use crate::facts::{HostFacts, look_at};
use crate::files::CONFIG_PATH;
use crate::hosts::{Host, Hosts, all_succeed, of_cluster, together};
use crate::terminal::ask;
use crate::{socket, tasks};

/// Protect a service, a container or a Compose project, with its virtual IP and its health check.
///
/// Install the service on its hosts first. The command shows the new lines of cluster.toml, and asks. It then stops and disables the
/// service on these hosts, pushes the file, and waits until the cluster has started the service on one of them. Its data is not replicated.
///
/// If you agree, the service then runs on each host in turn, and ends on the preferred one. If a host fails this trial, everything is put back.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("parts").required(true).multiple(true))]
#[command(after_help = examples!(
    "workload add web --unit nginx --address 10.0.0.50/24 --check http://10.0.0.50/",
    "workload add wiki --compose /opt/wiki/compose.yaml --hosts b,a --check 127.0.0.1:8080",
))]
pub(crate) struct Options {
    /// A name for the new workload.
    name: String,
    /// A systemd unit, such as nginx. May be repeated: the units start in this order.
    #[arg(long, group = "parts", value_parser = |name: &str| Ok::<_, String>(plan::unit(name)))]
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
    check: Option<Check>,
    /// The hosts that may run the workload, the preferred one first. By default all, beginning with one that runs the service now.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Do not ask for confirmation. The trial then needs --trial.
    #[arg(long)]
    yes: bool,
    /// Run the workload on each of its hosts in turn, without a question.
    #[arg(long, conflicts_with = "no_wait")]
    trial: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl Options {
    /// The containers and the Compose project, in the order of their start.
    fn container_subjects(&self) -> Vec<Subject> {
        let containers = self.container.iter().cloned().map(Subject::Container);
        containers.chain(self.compose.clone().map(Subject::ComposeFile)).collect()
    }
}

pub(super) fn run(options: &Options) -> Ended {
    let name = &options.name;
    let before = file_to_push()?;
    // A mistyped option is found before any host gets it.
    Plan::new(options, &before, &[])?;
    let hosts = Hosts::reach_living(of_cluster(before.cluster())?)?;
    let facts = look_at_services(&hosts, options)?;
    let is_started = facts.iter().any(|host| host.agent);
    if is_started && !socket::status(Path::new(AGENT_SOCKET))?.quorate {
        return Err(Failure::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let facts: Vec<_> = hosts.all().iter().map(|host| host.name.as_str()).zip(&facts).collect();
    let plan = Plan::new(options, &before, &facts)?;
    let chosen: Vec<&Host> = hosts.all().iter().filter(|host| plan.hosts.contains(&host.name)).collect();
    for host in &plan.hosts {
        let way_out = "The service may start there at boot. Start that host first. Only if it lacks the service, leave it out with --hosts";
        hosts.needs(host).map_err(|failure| failure.with(true, way_out))?;
    }
    crate::pacemaker::refuse_shared(&hosts, plan.new.cluster())?;
    let mut others = facts.iter().filter(|(host, _)| chosen.iter().all(|one| one.name != *host));
    if let Some((host, unit)) = others.find_map(|(host, facts)| Some((host, facts.running.first()?))) {
        return Err(Failure::failed(format!(
            "{unit} runs on {host}, which --hosts leaves out. Stop and disable it there, or add that host"
        )));
    }
    check_hosts(&hosts, &chosen, &plan, name)?;
    print(&plan.in_words(is_started));
    ask(options.yes)?;
    let trial = if is_started { Trial::prepare(options, &plan, &hosts, &chosen)? } else { None };
    // `palisade start` takes the service over by itself.
    push(&hosts, if is_started { &chosen } else { &[] }, &plan, name)?;
    outdated::tell(&hosts);
    if !is_started {
        print(&format!("To start the cluster with {name}, run `palisade start`\n"));
        if options.trial {
            print(&format!(
                "The trial needs a running cluster. Afterwards, run `palisade workload trial {name}`\n"
            ));
        }
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(trial) = trial {
        return trial.run(&plan, &before).map(|()| ExitCode::SUCCESS);
    }
    let way_out = format!(
        "The workload stays in {CONFIG_PATH}. To correct it, run `palisade workload stop {name}`, edit that file, and run `palisade push` and \
         `palisade workload start {name}`"
    );
    options.waiting.until(OrderEffect::Runs(name)).map_err(|failure| failure.with(true, &way_out))
}

/// Asks each host about the units and the containers of the new workload.
fn look_at_services(hosts: &Hosts, options: &Options) -> Result<Vec<HostFacts>, Failure> {
    let mut facts = look_at(hosts, options.unit.iter().map(String::as_str))?;
    let surveys = hosts.ask_all(&tasks::survey_containers(&options.container_subjects(), &options.unit))?;
    for (host, survey) in facts.iter_mut().zip(surveys) {
        let running = survey.findings.iter().filter(|finding| finding.presence == Presence::Running);
        host.running.extend(running.map(|finding| finding.subject.to_string()));
        host.containers = survey;
    }
    Ok(facts)
}

/// Fails with each chosen host that could not start the workload.
fn check_hosts(hosts: &Hosts, chosen: &[&Host], plan: &Plan, name: &str) -> Result<(), Failure> {
    let answers = all_succeed(hosts.ask_each(chosen.iter().copied(), &tasks::unable(plan.new.text())))?;
    let mut faults = Vec::new();
    for (host, unable) in chosen.iter().zip(answers) {
        let reasons = unable.iter().filter(|(workload, _)| workload == name);
        faults.extend(reasons.map(|(_, why)| format!("{name} cannot run on {}: {why}", host.name)));
    }
    refuse_if_any(faults)
}

/// Fails with these reasons why hosts cannot run the workload, if there are any.
fn refuse_if_any(mut faults: Vec<String>) -> Result<(), Failure> {
    if faults.is_empty() {
        return Ok(());
    }
    faults.push("nothing was changed. Correct the causes, or choose other hosts with --hosts".to_owned());
    Err(together(&faults))
}

/// The service stops on the `releasing` hosts after all have accepted the file, and before an agent reads it, which would kill the service.
fn push(hosts: &Hosts, releasing: &[&Host], plan: &Plan, name: &str) -> Result<(), Failure> {
    let text = plan.new.text();
    let may_be_stopped = Cell::new(false);
    let pushed =
        push_with(hosts, plan.new.cluster(), text.as_bytes(), &[], Some("palisade workload add"), &|_| {
            may_be_stopped.set(!releasing.is_empty());
            all_succeed(hosts.ask_each(releasing.iter().copied(), &tasks::release_workload(text, name)))
                .map(drop)
        });
    pushed.map_err(|failure| {
        failure
            .with(may_be_stopped.get(), "The service may be stopped and disabled until this command succeeds")
    })
}
