//! Applies a new configuration to the running agent.
//!
//! The I/O thread reads the file. The *engine*, which makes the agent's decisions, then accepts or rejects
//! the change, and only after that is it passed to the other components. A rejected configuration is logged
//! and recorded, and the previous one stays in use.

use std::sync::Arc;

use palisade_config::Host;
use palisade_core::EngineInput;
use palisade_core::record;
use palisade_proto::Time;
use tokio::sync::mpsc;

use super::io_thread::{BrokerSessionArgs, ControlRequest, TelemetryAccess};
use super::{Agent, AgentSetup, accepted_config};
use crate::api::OrderResponse;
use crate::api::peers::PeerConfig;
use crate::contact;
use crate::fences;
use crate::systemd;
use crate::telemetry;
use crate::witness::{self, WitnessAccess};
use crate::workload;

/// The reason why the configuration is being reloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReloadCause {
    /// An operator has requested the reload.
    OperatorRequest,
    /// Another host uses a different configuration, so the agent rereads its file without being asked. This
    /// lets a change to `[watchdog]` spread to all hosts. The file is applied only if it matches the other
    /// host's configuration, and if `[watchdog]` is the only section that has changed, or this host has
    /// missed the removal of another one.
    PeerConfigDiffers,
    /// An operator has requested a reload while one for `PeerConfigDiffers` was in progress, as happens
    /// during `palisade push`. The running reload may have read the file before the operator changed it, so
    /// the file is read again.
    OperatorRequestQueued,
    /// No cluster can form, because this host has started with an edit that the other hosts do not have. The
    /// agent returns to the last accepted configuration, which they use.
    UnpushedEdit,
}

impl Agent {
    /// Chooses the reload that may resolve a difference between the configurations of this host and a peer.
    pub(super) fn cause_for_config_mismatch(&self) -> ReloadCause {
        match &self.untried_edit {
            Some(edit) if self.engine.is_cold_start_waiting_for(edit.last_accepted.cluster()) => {
                ReloadCause::UnpushedEdit
            }
            Some(_) | None => ReloadCause::PeerConfigDiffers,
        }
    }

    /// Asks the I/O thread to read the configuration. [`Self::finish_reload`] handles the result.
    pub(super) fn begin_reload(&mut self, cause: ReloadCause) -> Result<(), &'static str> {
        if self.is_exit_requested {
            return Err("the agent is stopping");
        }
        if self.reload_cause == Some(ReloadCause::PeerConfigDiffers) && cause == ReloadCause::OperatorRequest
        {
            self.reload_cause = Some(ReloadCause::OperatorRequestQueued);
            return Ok(());
        }
        if self.reload_cause.is_some() {
            return Err(
                "another reload is in progress, and may have read the file before your last change. Run the reload again afterwards",
            );
        }
        let request = match &self.untried_edit {
            Some(edit) if cause == ReloadCause::UnpushedEdit => {
                ControlRequest::ReloadFrom(edit.last_accepted.clone())
            }
            Some(_) | None => ControlRequest::Reload,
        };
        self.io_senders.control.try_send(request).map_err(|_| "the agent is busy. Run the reload again")?;
        self.reload_cause = Some(cause);
        Ok(())
    }

    /// Applies the configuration that the I/O thread has read, and reports the outcome.
    pub(super) fn finish_reload(&mut self, setup: Result<Box<AgentSetup>, String>, now: Time) {
        let should_follow_peer = setup.as_ref().is_ok_and(|setup| {
            self.engine.is_watchdog_change_under_way(&setup.cluster)
                || self.engine.has_missed_host_removal(&setup.cluster)
        });
        let cause = self.reload_cause.take();
        let unpushed_text = match &self.untried_edit {
            Some(edit) if cause == Some(ReloadCause::UnpushedEdit) => Some(edit.file_text.clone()),
            Some(_) | None => None,
        };
        let setup = match cause {
            Some(ReloadCause::PeerConfigDiffers) if !should_follow_peer => {
                systemd::notify_ready("configuration read");
                return;
            }
            Some(ReloadCause::OperatorRequestQueued) => match self.begin_reload(ReloadCause::OperatorRequest)
            {
                Ok(()) => return,
                Err(reason) => Err(reason.to_owned()),
            },
            Some(
                ReloadCause::PeerConfigDiffers | ReloadCause::OperatorRequest | ReloadCause::UnpushedEdit,
            )
            | None => setup,
        };
        let result = match setup {
            Ok(setup) => self.apply_setup(*setup, now),
            Err(error) => {
                self.record_rejection(error.lines().next().unwrap_or_default());
                Err(error)
            }
        };
        if let (Ok(()), Some(text)) = (&result, unpushed_text) {
            accepted_config::mark_rejected(&text);
            self.config_watch.report_unpushed(text);
        }
        if let Err(reason) = &result {
            tracing::error!(
                "still using the previous configuration, because the new one was rejected: {reason}"
            );
        }
        systemd::notify_ready("configuration read");
        if let Some(reply) = self.reload_reply.take() {
            let response = match result {
                Ok(()) => OrderResponse::Accepted { message: "the new configuration is in use".to_owned() },
                Err(reason) => {
                    OrderResponse::refused(format!("still using the previous configuration: {reason}"))
                }
            };
            // The client may have disconnected.
            drop(reply.send(response));
        }
    }

    fn record_rejection(&mut self, reason: &str) {
        let outcome =
            format!("still using the previous configuration, because the new one was rejected: {reason}");
        self.record_event(None, Box::new(record::Configuration { outcome }.into()));
    }

    fn apply_setup(&mut self, setup: AgentSetup, now: Time) -> Result<(), String> {
        if let Err(reason) = setup.check_for_reload() {
            self.record_rejection(reason.lines().next().unwrap_or_default());
            return Err(reason);
        }
        let is_connected = |host: &Host| self.engine.view().iter().any(|member| member.host == host.id);
        if let Err(reason) = contact::check_change(&self.cluster, &setup.cluster, setup.me, is_connected) {
            self.record_rejection(&reason);
            self.config_watch.reject(&setup.config, &reason);
            return Err(reason);
        }
        // Reserve space in all queues first, so that a full queue cannot leave some components with the old
        // configuration.
        let senders = &self.io_senders;
        let (Ok(devices), Ok(workloads), Ok(health)) = (
            senders.devices.try_reserve(),
            senders.workloads.try_reserve(),
            senders.health_reloads.try_reserve(),
        ) else {
            let reason = "the agent is busy. Run the reload again";
            self.record_rejection(reason);
            return Err(reason.to_owned());
        };
        if let Err(reason) = self.engine.handle(EngineInput::ConfigReloaded(setup.config.clone()), now) {
            self.config_watch.reject(&setup.config, &reason);
            return Err(reason);
        }
        self.untried_edit = None;
        self.accepted_config.store(setup.config.clone());
        self.config_watch.accept(setup.config);
        devices.send(fences::FenceWork::Reload(setup.devices));
        workloads.send(workload::ExecutorMessage::Reload(
            setup.cluster.clone(),
            self.engine.workloads_running_locally(),
        ));
        health.send(setup.cluster.clone());
        let peer_config =
            PeerConfig { cluster: setup.cluster.clone(), me: setup.me, keyring: setup.keyring.clone() };
        self.send_control(ControlRequest::SetPeerConfig(Arc::new(peer_config)));
        if let Err(error) = self.links.reload(&setup.cluster, setup.keyring) {
            tracing::error!(
                "packets are still encrypted with the previous keys: {error}. Run `systemctl reload palisade` again"
            );
        }
        self.cluster = setup.cluster;
        self.connect_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry_credentials);
        Ok(())
    }

    /// Starts or ends the MQTT sessions as the current configuration requires. The session with the witness
    /// (the cluster's tie-breaker) is kept if neither its broker nor its secrets have changed.
    pub(super) fn connect_brokers(
        &mut self,
        witness: Option<WitnessAccess>,
        fingerprint: Option<[u8; 32]>,
        telemetry: palisade_broker::BrokerCredentials,
    ) {
        self.connect_witness(witness, fingerprint);
        self.send_control(ControlRequest::SetMonitoringAddress(self.cluster.metrics_address));
        self.connect_telemetry(telemetry);
    }

    fn connect_witness(&mut self, access: Option<WitnessAccess>, fingerprint: Option<[u8; 32]>) {
        let broker = self.cluster.witness.as_ref().map(|witness| witness.broker.clone());
        let is_unchanged = self.io_senders.witness.is_some()
            && self.witness_broker == broker
            && self.witness_fingerprint == fingerprint;
        match access {
            Some(_) if is_unchanged => {}
            Some(access) => {
                let (sender, outbox) = mpsc::channel(witness::MAX_QUEUED_REQUESTS);
                let cluster = self.cluster.clone();
                let args = Box::new(BrokerSessionArgs { cluster, access, outbox });
                self.io_senders.witness = Some(sender);
                self.send_control(ControlRequest::ConnectWitness(args));
            }
            None => self.io_senders.witness = None,
        }
        self.witness_broker = broker;
        self.witness_fingerprint = fingerprint;
    }

    fn connect_telemetry(&mut self, credentials: palisade_broker::BrokerCredentials) {
        // Dropping the sender ends the previous session.
        self.io_senders.telemetry = None;
        if let Some(settings) = &self.cluster.telemetry {
            self.io_senders.spool.set_max_disk_bytes(settings.spool_bytes);
            let (sender, outbox) = mpsc::channel(telemetry::MAX_QUEUED_MESSAGES);
            let access = TelemetryAccess { credentials, outbox_sender: sender.downgrade() };
            let args = Box::new(BrokerSessionArgs { cluster: self.cluster.clone(), access, outbox });
            self.io_senders.telemetry = Some(sender);
            self.send_control(ControlRequest::ConnectTelemetry(args));
        }
    }

    pub(super) fn send_control(&self, request: ControlRequest) {
        if self.io_senders.control.try_send(request).is_err() {
            tracing::error!(
                "the new configuration was only partly applied. Run `systemctl reload palisade` again"
            );
        }
    }
}
