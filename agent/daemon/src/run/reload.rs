//! Taking another configuration while everything runs. A bad one is told and recorded, and the old one stays.

use std::sync::Arc;

use palisade_core::EngineInput;
use palisade_core::record;
use palisade_proto::Time;
use tokio::sync::mpsc;

use super::io_thread::{BrokerSessionArgs, ControlRequest};
use super::{Agent, AgentSetup};
use crate::api::OrderResponse;
use crate::api::peers::PeerConfig;
use crate::fences;
use crate::systemd;
use crate::telemetry;
use crate::witness::{self, WitnessAccess};
use crate::workload;

/// Why the configuration is being read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReloadCause {
    /// An operator has asked for it.
    OperatorRequest,
    /// Another host has another configuration. The file is used only if that host has it, and only `[watchdog]` is new.
    PeerConfigDiffers,
    /// An operator has asked during a reading for another host, as `palisade push` does. That reading may be older than the file.
    AskedMeanwhile,
}

impl Agent {
    /// Has the configuration read again; otherwise why not.
    pub(super) fn begin_reload(&mut self, cause: ReloadCause) -> Result<(), &'static str> {
        if self.is_leaving {
            return Err("the agent is stopping");
        }
        if (self.reload_cause, cause) == (Some(ReloadCause::PeerConfigDiffers), ReloadCause::OperatorRequest)
        {
            self.reload_cause = Some(ReloadCause::AskedMeanwhile);
            return Ok(());
        }
        if self.reload_cause.is_some() {
            return Err(
                "another reload is in progress, and may have read the file before your last change. Run the reload again afterwards",
            );
        }
        self.io_senders
            .control
            .try_send(ControlRequest::Reload)
            .map_err(|_| "the agent is busy. Run the reload again")?;
        self.reload_cause = Some(cause);
        Ok(())
    }

    /// The configuration was read again: the engine judges it first, then every part follows.
    pub(super) fn finish_reload(&mut self, setup: Result<Box<AgentSetup>, String>, now: Time) {
        let is_under_way =
            setup.as_ref().is_ok_and(|setup| self.engine.is_watchdog_change_under_way(&setup.cluster));
        let setup = match self.reload_cause.take() {
            Some(ReloadCause::PeerConfigDiffers) if !is_under_way => {
                return systemd::notify_ready("configuration read");
            }
            Some(ReloadCause::AskedMeanwhile) => match self.begin_reload(ReloadCause::OperatorRequest) {
                Ok(()) => return,
                Err(why) => Err(why.to_owned()),
            },
            Some(ReloadCause::PeerConfigDiffers | ReloadCause::OperatorRequest) | None => setup,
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
        systemd::notify_ready("configuration read");
        if let Some(asked) = self.reload_reply.take() {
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
        self.record_event(None, Box::new(record::Configuration { outcome }.into()));
    }

    fn take_setup(&mut self, setup: AgentSetup, now: Time) -> Result<(), String> {
        if let Err(why) = setup.check_for_reload() {
            self.refuse(why.lines().next().unwrap_or_default());
            return Err(why);
        }
        // From here on nothing can fail half-way: places in all queues are taken first.
        let commands = &self.io_senders;
        let (Ok(devices), Ok(workloads), Ok(health)) = (
            commands.devices.try_reserve(),
            commands.workloads.try_reserve(),
            commands.health_reloads.try_reserve(),
        ) else {
            let why = "the agent is busy. Run the reload again";
            self.refuse(why);
            return Err(why.to_owned());
        };
        if let Err(why) = self.engine.handle(EngineInput::ConfigReloaded(setup.config.clone()), now) {
            self.config_watch.reject(&setup.config, &why);
            return Err(why);
        }
        self.accepted_config.store(setup.config.clone());
        self.config_watch.accept(setup.config);
        devices.send(fences::FenceWork::Reload(setup.devices));
        workloads.send(workload::ExecutorMessage::Reload(
            setup.cluster.clone(),
            self.engine.workloads_running_locally(),
        ));
        health.send(setup.cluster.clone());
        let me = setup.me;
        let peers = PeerConfig { cluster: setup.cluster.clone(), me, keyring: setup.keyring.clone() };
        self.send_control(ControlRequest::SetPeerConfig(Arc::new(peers)));
        if let Err(error) = self.links.reload(&setup.cluster, setup.keyring) {
            tracing::error!(
                "packets are still encrypted with the previous keys: {error}. Run `systemctl reload palisade` again"
            );
        }
        self.cluster = setup.cluster;
        self.connect_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry_credentials);
        Ok(())
    }

    /// Begins the sessions with the brokers; one that nothing changed for goes on.
    pub(super) fn connect_brokers(
        &mut self,
        witness: Option<WitnessAccess>,
        fingerprint: Option<[u8; 32]>,
        telemetry: palisade_broker::BrokerCredentials,
    ) {
        let broker = |cluster: &palisade_config::Cluster| {
            cluster.witness.as_ref().map(|witness| witness.broker.clone())
        };
        let same = self.io_senders.witness.is_some()
            && self.witness_broker == broker(&self.cluster)
            && self.witness_fingerprint == fingerprint;
        match witness {
            Some(_) if same => {}
            Some(access) => {
                let (asks, outbox) = mpsc::channel(witness::QUEUED_REQUESTS_MAX);
                let cluster = self.cluster.clone();
                let brokered = Box::new(BrokerSessionArgs { cluster, access, outbox });
                self.io_senders.witness = Some(asks);
                self.send_control(ControlRequest::ConnectWitness(brokered));
            }
            None => self.io_senders.witness = None,
        }
        self.witness_broker = broker(&self.cluster);
        self.witness_fingerprint = fingerprint;
        self.send_control(ControlRequest::SetMonitoringAddress(self.cluster.metrics_address));
        self.io_senders.telemetry = None;
        if let Some(configured) = &self.cluster.telemetry {
            self.io_senders.spool.set_max_disk_bytes(configured.spool_bytes);
            let (tell, outbox) = mpsc::channel(telemetry::MAX_QUEUED_MESSAGES);
            let access = (telemetry, tell.downgrade());
            let brokered = Box::new(BrokerSessionArgs { cluster: self.cluster.clone(), access, outbox });
            self.io_senders.telemetry = Some(tell);
            self.send_control(ControlRequest::ConnectTelemetry(brokered));
        }
    }

    pub(super) fn send_control(&self, control: ControlRequest) {
        if self.io_senders.control.try_send(control).is_err() {
            tracing::error!(
                "the new configuration was applied only partly. Run `systemctl reload palisade` again"
            );
        }
    }
}
