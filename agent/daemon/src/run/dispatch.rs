//! Routes each input of the run loop to its handler.
//!
//! Most inputs go to the *engine*, the state machine that makes the agent's decisions. Some of those also
//! have an effect outside the engine, which is applied here. Signals are handled here too.

use std::time::Duration;

use palisade_core::EngineInput;
use palisade_core::action::{ServiceHealth, WorkloadReport};
use palisade_core::guest::GuestReport;
use palisade_proto::{Time, WorkloadId};

use super::input::{LoopInput, SignalRequest};
use super::io_thread::ControlRequest;
use super::reload::ReloadCause;
use super::{Agent, clock};
use crate::systemd::{self, StopKind};

/// The stop timeout that is requested from systemd after each progress report of a live migration, while this
/// host is leaving the cluster. The value equals the unit's `TimeoutStopSec=`, so the time spent on
/// migrations does not shorten the rest of the shutdown.
const STOP_TIMEOUT_AFTER_MIGRATION: Duration = Duration::from_secs(420);

impl Agent {
    /// Handles one input. `now_us` must have been read after the input arrived.
    pub(super) fn handle_input(&mut self, input: LoopInput, now_us: u64) {
        let now = clock::time_from_us(now_us);
        match input {
            LoopInput::Engine(input) => self.handle_engine_input(input, now),
            LoopInput::Request(request) => self.handle_api_request(request, now),
            LoopInput::Signal(signal) => self.handle_signal(signal, now),
            LoopInput::ConfigReloaded(setup) => self.finish_reload(setup, now),
            LoopInput::LastHealthyAt(id, time) => {
                self.last_healthy_at.insert(id, time);
            }
            LoopInput::StartupCheckFailed(id, failure) => {
                self.startup_check_failures.insert(id, failure);
            }
            LoopInput::NotInstalledAlarms(alarms) => {
                for alarm in &alarms {
                    tracing::warn!("{alarm}");
                }
                self.not_installed_alarms = alarms;
            }
            LoopInput::StartWarnings(id, warnings) => {
                self.start_warnings.insert(id, warnings);
            }
            LoopInput::ReplicaDetails(id, details) => self.handle_replica_details(id, *details, now),
        }
    }

    fn handle_engine_input(&mut self, input: EngineInput, now: Time) {
        if let EngineInput::WorkloadReport(id, report) = &input {
            self.observe_workload_report(*id, report, now);
        }
        // Stopping this host can leave workloads without failover or redundancy. `systemctl stop` cannot ask
        // the operator to confirm that, so only log a warning.
        if let EngineInput::Leave(_) = &input {
            for loss in self.engine.protection_losses_of_stop() {
                tracing::warn!("{loss}");
            }
        }
        let carries_mac_addresses =
            matches!(&input, EngineInput::Heartbeat(heartbeat) if !heartbeat.neighbour_info.macs.is_empty());
        self.pass_to_engine(input, now);
        if carries_mac_addresses {
            self.update_peer_macs();
        }
    }

    fn observe_workload_report(&mut self, id: WorkloadId, report: &WorkloadReport, now: Time) {
        tracing::debug!(workload = id.0, ?report, "workload");
        if let WorkloadReport::KilledAfterFailedStop(_) = report {
            self.killed_at.insert(id, now);
        }
        if matches!(
            report,
            WorkloadReport::Started | WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy)
        ) {
            self.io_senders.workload_started.notify_one();
        }
        let is_migrating = matches!(report, WorkloadReport::Guest(GuestReport::Migrating { .. }));
        if is_migrating && self.engine.is_leaving() {
            systemd::extend_stop_timeout(STOP_TIMEOUT_AFTER_MIGRATION);
        }
    }

    /// Passes an input to the engine, and ignores the result. The engine can only refuse an operator's order
    /// or a new configuration, and those do not go through this function.
    pub(super) fn pass_to_engine(&mut self, input: EngineInput, now: Time) {
        drop(self.engine.handle(input, now));
    }

    fn handle_signal(&mut self, signal: SignalRequest, now: Time) {
        tracing::info!(asked = ?signal, "signal");
        match signal {
            // A second signal does not speed up the shutdown. Each workload has its own stop timeout.
            SignalRequest::Terminate | SignalRequest::Restart if self.is_exit_requested => {}
            SignalRequest::Terminate => {
                self.is_exit_requested = true;
                if self.io_senders.control.try_send(ControlRequest::QueryStopKind).is_err() {
                    // We cannot ask systemd whether this is a restart. Assuming a stop is always safe,
                    // although it moves the workloads to other hosts.
                    self.queued_inputs.push_back(LoopInput::stop(StopKind::Stop));
                }
            }
            SignalRequest::Restart => {
                self.is_exit_requested = true;
                self.pass_to_engine(EngineInput::Restart, now);
            }
            SignalRequest::Reload => {
                // There is no way to return an error to the sender of a signal.
                let _ = self.begin_reload(ReloadCause::OperatorRequest);
            }
        }
    }

    /// Updates the list of the other hosts' MAC addresses, which the code for virtual IPs uses to tell a
    /// member of the cluster from a foreign machine.
    pub(super) fn update_peer_macs(&self) {
        self.addresses.neighbours.update_from_reports(&self.cluster, self.engine.neighbours());
    }
}
