//! The optional failover test (trial) at the end of `palisade workload add`.
//!
//! The new workload is moved to each of its hosts in turn. If it fails on any host, it is removed from
//! the configuration again, and the services return to their previous states.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_config::{ConfigWithText, OrderKind};

use super::super::{failover_trial, remove};
use super::Options;
use super::plan::WorkloadAddPlan;
use crate::command::{CommandError, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, push_without_asking};
use crate::hosts::{HostConnections, TargetHost, from_cluster, require_all_ok};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::service_hand_back::ServiceStates;
use crate::{agent_socket, orders, remote_tasks, terminal};

const REASON: &str = "palisade workload add: the trial has failed";

/// A failover trial that the operator has agreed to run.
pub(super) struct FailoverTrial<'a> {
    name: &'a str,
    /// The hosts that take part, the preferred one first.
    hosts: Vec<String>,
    /// The state of the services on each host before the cluster took them over.
    services: Vec<(&'a TargetHost, ServiceStates)>,
}

impl<'a> FailoverTrial<'a> {
    /// Decides whether to run a trial, asking the operator if needed, and records the current state of the
    /// services. Returns `None` if there will be no trial. Changes nothing.
    pub(super) fn prepare(
        options: &'a Options,
        plan: &WorkloadAddPlan,
        hosts: &HostConnections,
        chosen: &[&'a TargetHost],
    ) -> Result<Option<Self>, CommandError> {
        let name = &options.name;
        let is_declined = options.yes && !options.trial;
        if is_declined || !options.waiting.should_wait() || plan.hosts.len() < 2 {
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
                Some(reason) => {
                    print(&format!("{name} is not tested on {host}, because that host {reason}.\n"))
                }
                None => available.push(host.clone()),
            }
        }
        let question = format!(
            "To test its failover, {name} can run on each host in turn. Each move interrupts its clients. Type yes to run this trial: "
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

    /// Runs the trial after the new configuration has been pushed, and undoes the addition if the trial
    /// fails.
    pub(super) fn run(
        &self,
        plan: &WorkloadAddPlan,
        previous_config: &ConfigWithText,
    ) -> Result<(), CommandError> {
        let Err(error) = self.run_on_each_host() else { return Ok(()) };
        let outcome = match self.undo(plan, previous_config) {
            Ok(()) => "The configuration and the services are as they were. Fix the cause, then run this command again".to_owned(),
            Err(undo_error) => format!("The previous state could not be restored: {}", undo_error.message),
        };
        Err(CommandError { message: format!("{}\npalisade: {outcome}", error.message), ..error })
    }

    fn run_on_each_host(&self) -> Result<(), CommandError> {
        let Some(preferred) = self.hosts.first() else { return Ok(()) };
        WaitOptions::default()
            .wait_for(OrderEffect::Runs(self.name))
            .map_err(|error| failover_trial::add_cause_from_failed_host(self.name, preferred, error))?;
        failover_trial::move_through_hosts(self.name, &self.hosts, preferred)
    }

    /// Removes the workload again, and restores the previous states of the services.
    ///
    /// The services are restored only after every host has dropped the workload. Otherwise a service
    /// could run twice: once on its own, and once under the cluster.
    fn undo(&self, plan: &WorkloadAddPlan, previous_config: &ConfigWithText) -> Result<(), CommandError> {
        let name = self.name;
        let still_managed_hint = format!(
            "The cluster still manages {name}. To hand it back, run `palisade workload remove {name}` when all hosts are reachable"
        );
        let config = self
            .config_without_workload(plan, previous_config)
            .map_err(|error| error.with_hint_if(true, &still_managed_hint))?;
        // Connect again, because a host may have been lost during the trial.
        let hosts = from_cluster(config.cluster())
            .and_then(HostConnections::connect_all)
            .map_err(|error| error.with_hint_if(true, &still_managed_hint))?;
        if let Err(error) =
            remove::stop(name, REASON).and_then(|()| push_without_asking(&hosts, &config, REASON))
        {
            let restarted = orders::give(OrderKind::Start, name, REASON, true);
            let start_hint = format!("To start it, run `palisade workload start {name}`");
            return Err(error
                .with_hint_if(true, &still_managed_hint)
                .with_hint_if(restarted.is_err(), &start_hint));
        }

        let mut first_error = None;
        for host in hosts.all() {
            let Some((_, states)) = self.services.iter().find(|(trial_host, _)| trial_host.name == host.name)
            else {
                continue;
            };
            if let Err(error) =
                hosts.ask(host, &remote_tasks::return_services(plan.new_config.text(), name, states))
            {
                first_error.get_or_insert(error);
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Returns the configuration that undoes the addition, but keeps all changes that other commands have
    /// pushed during the trial.
    fn config_without_workload(
        &self,
        plan: &WorkloadAddPlan,
        previous_config: &ConfigWithText,
    ) -> Result<ConfigWithText, CommandError> {
        let current_config = load_config_to_push()?;
        if current_config.text() == plan.new_config.text() {
            return Ok(previous_config.clone());
        }
        let (config, _) = edit_config_with_diff(&current_config, |edit| edit.remove_workload(self.name))
            .map_err(CommandError::failed)?;
        Ok(config)
    }
}
