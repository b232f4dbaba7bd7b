//! The trial of a new workload. If a host fails it, the configuration and the services are put back as they were.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_core::config::{ConfigWithText, OrderKind};

use super::super::{remove, trial};
use super::Options;
use super::plan::Plan;
use crate::command::{Failure, print};
use crate::config_change::push_confirmed;
use crate::effect::{OrderEffect, Waiting};
use crate::hosts::{Host, Hosts, all_succeed, of_cluster};
use crate::services::ServiceStates;
use crate::{orders, socket, tasks, terminal};

const REASON: &str = "palisade workload add: the trial has failed";

/// A trial to which the operator has agreed.
pub(super) struct Trial<'a> {
    name: &'a str,
    /// The hosts that take part, the preferred one first.
    hosts: Vec<String>,
    /// The states of the services before the cluster has taken them over.
    services: Vec<(&'a Host, ServiceStates)>,
}

impl<'a> Trial<'a> {
    /// Asks whether the operator wants a trial, or says why there is none. Changes nothing.
    pub(super) fn prepare(
        options: &'a Options,
        plan: &Plan,
        hosts: &Hosts,
        chosen: &[&'a Host],
    ) -> Result<Option<Self>, Failure> {
        let name = &options.name;
        if (options.yes && !options.trial) || !options.waiting.waits() || plan.hosts.len() < 2 {
            return Ok(None);
        }
        if !plan.data_left_behind.is_empty() {
            print(&format!(
                "The failover of {name} is not tested: {}.\n",
                trial::stale_data(&plan.data_left_behind)
            ));
            return Ok(None);
        }
        let status = socket::status(Path::new(AGENT_SOCKET))?;
        let mut available = Vec::new();
        for host in &plan.hosts {
            match trial::why_unavailable(&status, host) {
                Some(why) => print(&format!("{name} is not tested on {host}, because that host {why}.\n")),
                None => available.push(host.clone()),
            }
        }
        let question = format!(
            "To test its failover, {name} can run on each host in turn. Each move interrupts its clients. Type yes for this trial: "
        );
        if available.len() < 2 || !(options.trial || terminal::agrees(&question)?) {
            return Ok(None);
        }
        let states = all_succeed(
            hosts.ask_each(chosen.iter().copied(), &tasks::read_services(plan.new.text(), name)),
        )?;
        Ok(Some(Self { name, hosts: available, services: chosen.iter().copied().zip(states).collect() }))
    }

    /// Runs the trial after the new configuration was pushed. `before` is the previous one.
    pub(super) fn run(&self, plan: &Plan, before: &ConfigWithText) -> Result<(), Failure> {
        let Err(failure) = self.visit_hosts() else { return Ok(()) };
        let outcome = match self.undo(plan, before) {
            Ok(()) => "The configuration and the services are as they were. Correct the cause, and run this command again".to_owned(),
            Err(undo) => format!("The previous state could not be restored: {}", undo.message),
        };
        Err(Failure { message: format!("{}\npalisade: {outcome}", failure.message), ..failure })
    }

    fn visit_hosts(&self) -> Result<(), Failure> {
        let Some(preferred) = self.hosts.first() else { return Ok(()) };
        Waiting::default()
            .until(OrderEffect::Runs(self.name))
            .map_err(|failure| trial::failed_on(self.name, preferred, failure))?;
        trial::visit_hosts(self.name, &self.hosts, preferred)
    }

    /// A service starts by itself again only after every host has dropped the workload, so it never runs beside the cluster's instance.
    fn undo(&self, plan: &Plan, before: &ConfigWithText) -> Result<(), Failure> {
        let name = self.name;
        let stays = format!(
            "The cluster keeps {name}. To hand it back, run `palisade workload remove {name}` when all hosts answer"
        );
        // A host may have been lost during the trial.
        let hosts = of_cluster(before.cluster())
            .and_then(Hosts::reach)
            .map_err(|failure| failure.with(true, &stays))?;
        if let Err(failure) = remove::stop(name, REASON).and_then(|()| push_confirmed(&hosts, before, REASON))
        {
            let restarted = orders::give(OrderKind::Start, name, REASON, true);
            let remedy = format!("To start it, run `palisade workload start {name}`");
            return Err(failure.with(true, &stays).with(restarted.is_err(), &remedy));
        }
        let mut first_failure = None;
        for host in hosts.all() {
            let Some((_, states)) = self.services.iter().find(|(known, _)| known.name == host.name) else {
                continue;
            };
            if let Err(failure) = hosts.ask(host, &tasks::return_services(plan.new.text(), name, states)) {
                first_failure.get_or_insert(failure);
            }
        }
        first_failure.map_or(Ok(()), Err)
    }
}
