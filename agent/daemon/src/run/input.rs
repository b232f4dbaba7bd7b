//! Waits for the next input of the run loop.
//!
//! Inputs are served by priority: first those that the loop has queued for itself, then a timer that is due,
//! then heartbeats, and then all others. The *engine* is the state machine that makes the agent's decisions.
//! Most inputs are passed straight to it.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;

use palisade_client::replication::ReplicaDetails;
use palisade_core::EngineInput;
use palisade_core::action::JournalTicket;
use palisade_proto::{Time, WorkloadId};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::io_thread::ControlReply;
use super::{Agent, AgentSetup, MAX_HEARTBEAT_STREAK, clock};
use crate::api::ApiRequest;
use crate::fences::FenceReply;
use crate::systemd::StopKind;
use crate::workload::{ExecutorReport, StartDoubts};

/// An event that the run loop has to handle.
pub(super) enum LoopInput {
    /// An input that is passed to the engine unchanged.
    Engine(EngineInput),
    /// A request from the local API.
    Request(ApiRequest),
    /// A Unix signal.
    Signal(SignalRequest),
    /// An alarm message for each workload that may run on this host but is not installed.
    NotInstalledAlarms(Vec<String>),
    /// The warnings that a workload might fail to start on this host.
    StartWarnings(WorkloadId, StartDoubts),
    /// The time at which a workload was last healthy. This input arrives just before the report that the
    /// workload has failed.
    LastHealthyAt(WorkloadId, Time),
    /// Why a workload that is still starting up has failed its latest health check.
    StartupCheckFailed(WorkloadId, String),
    /// Details about the local replica of a workload's data, mainly for the status.
    ReplicaDetails(WorkloadId, Box<ReplicaDetails>),
    /// The result of reading the configuration again.
    ConfigReloaded(Result<Box<AgentSetup>, String>),
}

impl LoopInput {
    /// Returns the input that makes the engine leave the cluster, or prepare for a restart of the agent.
    pub(super) fn stop(kind: StopKind) -> Self {
        Self::Engine(match kind {
            StopKind::Stop => EngineInput::Leave("the agent is stopped".to_owned()),
            StopKind::Restart => EngineInput::Restart,
        })
    }
}

impl From<EngineInput> for LoopInput {
    fn from(input: EngineInput) -> Self {
        Self::Engine(input)
    }
}

impl From<FenceReply> for LoopInput {
    fn from(reply: FenceReply) -> Self {
        Self::Engine(match reply {
            FenceReply::OrderResult(order, result) => EngineInput::DeviceAnswer(order, result),
            FenceReply::PathChecked(device, result) => EngineInput::FencePathTest(device, result),
        })
    }
}

impl From<ExecutorReport> for LoopInput {
    fn from(report: ExecutorReport) -> Self {
        match report {
            ExecutorReport::Workload(id, report) => EngineInput::WorkloadReport(id, report).into(),
            ExecutorReport::Replica(id, report) => EngineInput::ReplicaReport(id, report).into(),
            ExecutorReport::GuestMemoryLimit(bytes) => EngineInput::GuestMemory(bytes).into(),
            ExecutorReport::LastHealthyAt(id, time) => Self::LastHealthyAt(id, time),
            ExecutorReport::StartupCheckFailed(id, failure) => Self::StartupCheckFailed(id, failure),
            ExecutorReport::StartDoubts(id, warnings) => Self::StartWarnings(id, warnings),
            ExecutorReport::NotInstalledAlarms(alarms) => Self::NotInstalledAlarms(alarms),
            ExecutorReport::ReplicaDetails(id, details) => Self::ReplicaDetails(id, details),
        }
    }
}

impl From<ControlReply> for LoopInput {
    fn from(reply: ControlReply) -> Self {
        match reply {
            ControlReply::StopKind(kind) => Self::stop(kind),
            ControlReply::ConfigReloaded(setup) => Self::ConfigReloaded(setup),
            ControlReply::DisksFlushed(requested_at) => EngineInput::DisksFlushed(requested_at).into(),
        }
    }
}

/// What a signal asks the agent to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalRequest {
    /// SIGTERM or SIGINT: exit. The agent asks systemd whether this is a stop or a restart.
    Terminate,
    /// SIGUSR2: restart without leaving the cluster.
    Restart,
    /// SIGHUP: read the configuration again.
    Reload,
}

/// The signals that the agent handles.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    user_defined2: Signal,
}

impl Signals {
    /// Installs the signal handlers. Must be called within the run loop's runtime.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            user_defined2: signal(SignalKind::user_defined2())?,
        })
    }

    async fn next(&mut self) -> SignalRequest {
        tokio::select! {
            Some(()) = self.terminate.recv() => SignalRequest::Terminate,
            Some(()) = self.interrupt.recv() => SignalRequest::Terminate,
            Some(()) = self.user_defined2.recv() => SignalRequest::Restart,
            Some(()) = self.hangup.recv() => SignalRequest::Reload,
        }
    }
}

impl Agent {
    /// Queues an input for a later iteration of the loop. The engine must not get a new input until the
    /// actions from the current one have been executed.
    pub(super) fn queue_engine_input(&mut self, input: EngineInput) {
        self.queued_inputs.push_back(input.into());
    }

    /// Waits for the next input. All branches of the `select!` are cancel safe, so no input is lost.
    ///
    /// SAFE-12: each source is a bounded queue, so low-priority inputs cannot pile up without limit.
    pub(super) async fn next_input(&mut self) -> LoopInput {
        if let Some(input) = self.queued_inputs.pop_front() {
            return input;
        }
        loop {
            let now_us = self.clock.now_us();
            let wake_at = self.engine.next_wakeup();
            if clock::time_from_us(now_us) >= wake_at {
                self.counters.max_tick_delay_us.observe(now_us.saturating_sub(clock::time_to_us(wake_at)));
                self.heartbeat_streak = 0;
                return EngineInput::Tick.into();
            }
            if let Err(error) = self.timer.set(wake_at, now_us) {
                tracing::error!("cannot set a timer: {error}");
            }
            let input = tokio::select! {
                biased;
                heartbeat = self.links.recv(), if self.heartbeat_streak < MAX_HEARTBEAT_STREAK => {
                    self.heartbeat_streak += 1;
                    return EngineInput::Heartbeat(heartbeat).into();
                }
                // The timer may fire early, so the next iteration compares the times again.
                _ = self.timer.wait() => continue,
                Some(durable) = self.durable_records.recv() => EngineInput::RecordDurable(JournalTicket(durable.token)).into(),
                Some(reply) = self.io_receivers.devices.recv() => reply.into(),
                // Wake the loop when the running runbook steps have exited, so that it executes the actions
                // that were waiting for that. The loop does so after any input, so a tick is enough.
                () = self.plan_steps.wait_for_steps_to_end() => EngineInput::Tick.into(),
                Some(answer) = self.io_receivers.witness_answers.recv() => answer.into(),
                Some(report) = self.io_receivers.workloads.recv() => report.into(),
                Some(result) = self.io_receivers.probe_results.recv() => result.into(),
                Some(reply) = self.io_receivers.control.recv() => reply.into(),
                signal = self.signals.next() => LoopInput::Signal(signal),
                Some(request) = self.io_receivers.requests.recv() => LoopInput::Request(request),
                // No other source is ready, so heartbeats may be received again.
                () = std::future::ready(()), if self.heartbeat_streak >= MAX_HEARTBEAT_STREAK => {
                    self.heartbeat_streak = 0;
                    continue;
                }
            };
            self.heartbeat_streak = 0;
            return input;
        }
    }
}
