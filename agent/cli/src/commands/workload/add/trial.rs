//! The trial of a new workload. If a host fails it, the configuration and the services are put back as they were.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_config::{ConfigWithText, OrderKind};

use super::super::{failover_trial, remove};
use super::Options;
use super::plan::WorkloadAddPlan;
use crate::command::{CommandError, print};
use crate::config_change::push_without_asking;
use crate::hosts::{HostConnections, TargetHost, from_cluster, require_all_ok};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::service_hand_back::ServiceStates;
use crate::{agent_socket, orders, remote_tasks, terminal};

const REASON: &str = "palisade workload add: the trial has failed";

/// A trial to which the operator has agreed.
pub(super) struct FailoverTrial<'a> {
    name: &'a str,
    /// The hosts that take part, the preferred one first.
    hosts: Vec<String>,
    /// The states of the services before the cluster has taken them over.
    services: Vec<(&'a TargetHost, ServiceStates)>,
}

impl<'a> FailoverTrial<'a> {
    /// Asks whether the operator wants a trial, or says why there is none. Changes nothing.
    pub(super) fn prepare(
        options: &'a Options,
        plan: &WorkloadAddPlan,
        hosts: &HostConnections,
        chosen: &[&'a TargetHost],
    ) -> Result<Option<Self>, CommandError> {
        let name = &options.name;
        if (options.yes && !options.trial) || !options.waiting.should_wait() || plan.hosts.len() < 2 {
            return Ok(None);
        }
        if !plan.host_local_data.is_empty() {
            print(&format!(
                "The failover of {name} is not tested: {}.\n",
                failover_trial::stale_data_message(&plan.host_local_data)
            ));
            return Ok(None);
        }
        let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
        let mut available = Vec::new();
        for host in &plan.hosts {
            match failover_trial::host_unavailable_reason(&status, host) {
                Some(why) => print(&format!("{name} is not tested on {host}, because that host {why}.\n")),
                None => available.push(host.clone()),
            }
        }
        let question = format!(
            "To test its failover, {name} can run on each host in turn. Each move interrupts its clients. Type yes for this trial: "
        );
        if available.len() < 2 || !(options.trial || terminal::ask_for_yes(&question)?) {
            return Ok(None);
        }
        let states = require_all_ok(
            hosts
                .ask_each(chosen.iter().copied(), &remote_tasks::read_services(plan.new_config.text(), name)),
        )?;
        Ok(Some(Self { name, hosts: available, services: chosen.iter().copied().zip(states).collect() }))
    }

    /// Runs the trial after the new configuration was pushed. `before` is the previous one.
    pub(super) fn run(&self, plan: &WorkloadAddPlan, before: &ConfigWithText) -> Result<(), CommandError> {
        let Err(failure) = self.visit_hosts() else { return Ok(()) };
        let outcome = match self.undo(plan, before) {
            Ok(()) => "The configuration and the services are as they were. Correct the cause, and run this command again".to_owned(),
            Err(undo) => format!("The previous state could not be restored: {}", undo.message),
        };
        Err(CommandError { message: format!("{}\npalisade: {outcome}", failure.message), ..failure })
    }

    fn visit_hosts(&self) -> Result<(), CommandError> {
        let Some(preferred) = self.hosts.first() else { return Ok(()) };
        WaitOptions::default()
            .wait_for(OrderEffect::Runs(self.name))
            .map_err(|failure| failover_trial::add_cause_from_failed_host(self.name, preferred, failure))?;
        failover_trial::move_through_hosts(self.name, &self.hosts, preferred)
    }

    /// A service starts by itself again only after every host has dropped the workload, so it never runs beside the cluster's instance.
    fn undo(&self, plan: &WorkloadAddPlan, before: &ConfigWithText) -> Result<(), CommandError> {
        let name = self.name;
        let stays = format!(
            "The cluster keeps {name}. To hand it back, run `palisade workload remove {name}` when all hosts answer"
        );
        // A host may have been lost during the trial.
        let hosts = from_cluster(before.cluster())
            .and_then(HostConnections::connect_all)
            .map_err(|failure| failure.with_hint_if(true, &stays))?;
        if let Err(failure) =
            remove::stop(name, REASON).and_then(|()| push_without_asking(&hosts, before, REASON))
        {
            let restarted = orders::give(OrderKind::Start, name, REASON, true);
            let remedy = format!("To start it, run `palisade workload start {name}`");
            return Err(failure.with_hint_if(true, &stays).with_hint_if(restarted.is_err(), &remedy));
        }
        let mut first_failure = None;
        for host in hosts.all() {
            let Some((_, states)) = self.services.iter().find(|(known, _)| known.name == host.name) else {
                continue;
            };
            if let Err(failure) =
                hosts.ask(host, &remote_tasks::return_services(plan.new_config.text(), name, states))
            {
                first_failure.get_or_insert(failure);
            }
        }
        first_failure.map_or(Ok(()), Err)
    }
}
