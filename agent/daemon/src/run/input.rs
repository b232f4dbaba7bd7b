//! The inputs of the run loop, in the order in which it serves them: heartbeats first, the clock, then everything else.

use std::io;

use palisade_client::replication::ReplicaDetails;
use palisade_core::action::JournalTicket;
use palisade_proto::WorkloadId;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::io_thread::ControlReply;
use super::{Agent, AgentSetup, MAX_HEARTBEAT_STREAK};
use crate::api::ApiRequest;
use crate::fences::FenceReply;
use crate::systemd::StopKind;
use crate::workload::{ExecutorReport, StartDoubts};

/// One thing that happened.
pub(super) enum LoopInput {
    /// Something that the engine is told as it is.
    Engine(palisade_core::EngineInput),
    /// Somebody asks on the local socket.
    Request(ApiRequest),
    /// A signal.
    Signal(SignalRequest),
    /// Workloads that may run here and are not installed.
    UninstalledWorkloads(Vec<String>),
    /// Why a start of a workload may fail on this host.
    StartDoubts(WorkloadId, StartDoubts),
    /// A workload that is about to be reported as failed was last seen to be well at this time.
    LastHealthyAt(WorkloadId, palisade_proto::Time),
    /// About this host's copy of a workload's data, for people.
    ReplicaDetails(WorkloadId, Box<ReplicaDetails>),
    /// The configuration was read again.
    ConfigReloaded(Result<Box<AgentSetup>, String>),
}

impl LoopInput {
    /// The agent is to end, for a restart or for good.
    pub(super) fn stop(kind: StopKind) -> Self {
        Self::Engine(match kind {
            StopKind::Stop => palisade_core::EngineInput::Leave("the agent is stopped".to_owned()),
            StopKind::Restart => palisade_core::EngineInput::Restart,
        })
    }
}

impl From<palisade_core::EngineInput> for LoopInput {
    fn from(input: palisade_core::EngineInput) -> Self {
        Self::Engine(input)
    }
}

/// The meaning of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalRequest {
    /// SIGTERM, SIGINT: end, and systemd knows whether for a restart.
    Terminate,
    /// SIGUSR2: an announced restart.
    Restart,
    /// SIGHUP: read the configuration again.
    Reload,
}

/// The signals that mean something to the agent.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    user: Signal,
}

impl Signals {
    /// Called within the run loop's runtime.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            user: signal(SignalKind::user_defined2())?,
        })
    }

    async fn next(&mut self) -> SignalRequest {
        tokio::select! {
            Some(()) = self.terminate.recv() => SignalRequest::Terminate,
            Some(()) = self.interrupt.recv() => SignalRequest::Terminate,
            Some(()) = self.user.recv() => SignalRequest::Restart,
            Some(()) = self.hangup.recv() => SignalRequest::Reload,
        }
    }
}

impl Agent {
    /// The next input. Nothing is lost by not being chosen; every source is bounded where it is filled (SAFE-12).
    pub(super) async fn next_input(&mut self) -> LoopInput {
        use palisade_core::EngineInput as Engine;

        if let Some(own) = self.queued_inputs.pop_front() {
            return own;
        }
        loop {
            let (now_us, wake) = (self.clock.now_us(), self.engine.next_wakeup());
            if now_us / 1000 >= wake.0 {
                self.counters.max_tick_delay_us.observe(now_us.saturating_sub(wake.0.saturating_mul(1000)));
                self.heartbeat_streak = 0;
                return Engine::Tick.into();
            }
            if let Err(error) = self.timer.set(wake, now_us) {
                tracing::error!("cannot set a timer: {error}");
            }
            let input = tokio::select! {
                biased;
                heartbeat = self.links.recv(), if self.heartbeat_streak < MAX_HEARTBEAT_STREAK => {
                    self.heartbeat_streak += 1;
                    return Engine::Heartbeat(heartbeat).into();
                }
                // Whether it is time is asked again at the top.
                _ = self.timer.wait() => continue,
                Some(durable) = self.durable_records.recv() => Engine::RecordDurable(JournalTicket(durable.token)).into(),
                Some(reply) = self.io_receivers.devices.recv() => match reply {
                    FenceReply::OrderResult(order, result) => Engine::DeviceAnswer(order, result).into(),
                    FenceReply::PathChecked(device, result) => Engine::FencePathTest(device, result).into(),
                },
                // The actions that have waited for this follow in the next turn.
                () = self.plan_steps.wait_for_steps_to_end() => Engine::Tick.into(),
                Some(heard) = self.io_receivers.witness_answers.recv() => heard.into(),
                Some(report) = self.io_receivers.workloads.recv() => match report {
                    ExecutorReport::Workload(id, report) => Engine::WorkloadReport(id, report).into(),
                    ExecutorReport::Replica(id, report) => Engine::ReplicaReport(id, report).into(),
                    ExecutorReport::GuestMemoryLimit(bytes) => Engine::GuestMemory(bytes).into(),
                    ExecutorReport::LastHealthyAt(id, time) => LoopInput::LastHealthyAt(id, time),
                    ExecutorReport::StartDoubts(id, doubts) => LoopInput::StartDoubts(id, doubts),
                    ExecutorReport::NotInstalledAlarms(alarms) => LoopInput::UninstalledWorkloads(alarms),
                    ExecutorReport::ReplicaDetails(id, details) => LoopInput::ReplicaDetails(id, details),
                },
                Some(finding) = self.io_receivers.probe_results.recv() => finding.into(),
                Some(told) = self.io_receivers.control.recv() => match told {
                    ControlReply::StopKind(kind) => LoopInput::stop(kind),
                    ControlReply::ConfigReloaded(setup) => LoopInput::ConfigReloaded(setup),
                    ControlReply::DisksFlushed(asked) => Engine::DisksFlushed(asked).into(),
                },
                asked = self.signals.next() => LoopInput::Signal(asked),
                Some(request) = self.io_receivers.requests.recv() => LoopInput::Request(request),
                // Everybody else had a turn and had nothing: heartbeats again.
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
