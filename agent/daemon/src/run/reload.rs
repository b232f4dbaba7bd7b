//! Taking another configuration while everything runs. A bad one is told and recorded, and the old one stays.

use std::sync::Arc;

use palisade_core::EngineInput;
use palisade_core::record;
use palisade_proto::Time;
use tokio::sync::mpsc;

use super::slow::{Brokered, Control};
use super::{Agent, Setup};
use crate::api::OrderResponse;
use crate::api::peers::Membership;
use crate::fences;
use crate::systemd;
use crate::telemetry;
use crate::witness::{self, Access};
use crate::workload;

/// Why the configuration is being read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// An operator has asked for it.
    Asked,
    /// Another host has another configuration. The file is used only if that host has it, and only `[watchdog]` is new.
    OtherHost,
    /// An operator has asked during a reading for another host, as `palisade push` does. That reading may be older than the file.
    AskedMeanwhile,
}

impl Agent {
    /// Has the configuration read again; otherwise why not.
    pub(super) fn begin_reload(&mut self, cause: Cause) -> Result<(), &'static str> {
        if self.leaving {
            return Err("the agent is stopping");
        }
        if (self.reloading, cause) == (Some(Cause::OtherHost), Cause::Asked) {
            self.reloading = Some(Cause::AskedMeanwhile);
            return Ok(());
        }
        if self.reloading.is_some() {
            return Err(
                "another reload is in progress, and may have read the file before your last change. Run the reload again afterwards",
            );
        }
        self.commands
            .control
            .try_send(Control::Reload)
            .map_err(|_| "the agent is busy. Run the reload again")?;
        self.reloading = Some(cause);
        Ok(())
    }

    /// The configuration was read again: the engine judges it first, then every part follows.
    pub(super) fn reload(&mut self, setup: Result<Box<Setup>, String>, now: Time) {
        let is_under_way =
            setup.as_ref().is_ok_and(|setup| self.engine.is_watchdog_change_under_way(&setup.cluster));
        let setup = match self.reloading.take() {
            Some(Cause::OtherHost) if !is_under_way => return systemd::ready("configuration read"),
            Some(Cause::AskedMeanwhile) => match self.begin_reload(Cause::Asked) {
                Ok(()) => return,
                Err(why) => Err(why.to_owned()),
            },
            Some(Cause::OtherHost | Cause::Asked) | None => setup,
        };
        let taken = match setup {
            Ok(setup) => self.take_setup(*setup, now),
            Err(error) => {
                self.refuse(error.lines().next().unwrap_or_default());
                Err(error)
            }
        };
        if let Err(why) = &taken {
            tracing::error!(
                "still using the previous configuration, because the new one was rejected: {why}"
            );
        }
        systemd::ready("configuration read");
        if let Some(asked) = self.reload_asked.take() {
            let outcome = match taken {
                Ok(()) => OrderResponse::Accepted { message: "the new configuration is in use".to_owned() },
                Err(why) => OrderResponse::refused(format!("still using the previous configuration: {why}")),
            };
            // Whoever asked may have gone.
            drop(asked.send(outcome));
        }
    }

    fn refuse(&mut self, why: &str) {
        let outcome =
            format!("still using the previous configuration, because the new one was rejected: {why}");
        self.record(None, Box::new(record::Configuration { outcome }.into()));
    }

    fn take_setup(&mut self, setup: Setup, now: Time) -> Result<(), String> {
        if let Err(why) = setup.check_for_reload() {
            self.refuse(why.lines().next().unwrap_or_default());
            return Err(why);
        }
        // From here on nothing can fail half-way: places in all queues are taken first.
        let commands = &self.commands;
        let (Ok(devices), Ok(workloads), Ok(health)) =
            (commands.devices.try_reserve(), commands.workloads.try_reserve(), commands.health.try_reserve())
        else {
            let why = "the agent is busy. Run the reload again";
            self.refuse(why);
            return Err(why.to_owned());
        };
        if let Err(why) = self.engine.take(EngineInput::ConfigReloaded(setup.written.clone()), now) {
            self.config_watch.reject(&setup.written, &why);
            return Err(why);
        }
        self.accepted.keep(setup.written.clone());
        self.config_watch.accept(setup.written);
        devices.send(fences::Work::Reload(setup.devices));
        workloads
            .send(workload::Work::Reload(setup.cluster.clone(), self.engine.workloads_running_locally()));
        health.send(setup.cluster.clone());
        let me = setup.me;
        let peers = Membership { cluster: setup.cluster.clone(), me, keyring: setup.keyring.clone() };
        self.control(Control::Peers(Arc::new(peers)));
        if let Err(error) = self.links.reload(&setup.cluster, setup.keyring) {
            tracing::error!(
                "packets are still encrypted with the previous keys: {error}. Run `systemctl reload palisade` again"
            );
        }
        self.cluster = setup.cluster;
        self.join_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry);
        Ok(())
    }

    /// Begins the sessions with the brokers; one that nothing changed for goes on.
    pub(super) fn join_brokers(
        &mut self,
        witness: Option<Access>,
        fingerprint: Option<[u8; 32]>,
        telemetry: palisade_broker::BrokerCredentials,
    ) {
        let broker = |cluster: &palisade_core::config::Cluster| {
            cluster.witness.as_ref().map(|witness| witness.broker.clone())
        };
        let same = self.commands.asks.is_some()
            && self.witness_at == broker(&self.cluster)
            && self.witness_fingerprint == fingerprint;
        match witness {
            Some(_) if same => {}
            Some(access) => {
                let (asks, outbox) = mpsc::channel(witness::ASKS_MAX);
                let cluster = self.cluster.clone();
                let brokered = Box::new(Brokered { cluster, access, outbox });
                self.commands.asks = Some(asks);
                self.control(Control::Witness(brokered));
            }
            None => self.commands.asks = None,
        }
        self.witness_at = broker(&self.cluster);
        self.witness_fingerprint = fingerprint;
        self.control(Control::Monitoring(self.cluster.metrics_address));
        self.commands.telemetry = None;
        if let Some(configured) = &self.cluster.telemetry {
            self.commands.spool.set_size(configured.spool_bytes);
            let (tell, outbox) = mpsc::channel(telemetry::QUEUE);
            let access = (telemetry, tell.downgrade());
            let brokered = Box::new(Brokered { cluster: self.cluster.clone(), access, outbox });
            self.commands.telemetry = Some(tell);
            self.control(Control::Telemetry(brokered));
        }
    }

    pub(super) fn control(&self, control: Control) {
        if self.commands.control.try_send(control).is_err() {
            tracing::error!(
                "the new configuration was applied only partly. Run `systemctl reload palisade` again"
            );
        }
    }
}
