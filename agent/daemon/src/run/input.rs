//! The inputs of the run loop, in the order in which it serves them: heartbeats first, the clock, then everything else.

use std::io;

use palisade_client::replication::ReplicaDetails;
use palisade_core::action::JournalTicket;
use palisade_proto::WorkloadId;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::slow::ControlReply;
use super::{Agent, STREAK_MAX, Setup};
use crate::api::ApiRequest;
use crate::fences::Reply;
use crate::systemd::StopKind;
use crate::workload::{Doubts, Report};

/// One thing that happened.
pub(super) enum Input {
    /// Something that the engine is told as it is.
    Engine(palisade_core::EngineInput),
    /// Somebody asks on the local socket.
    Request(ApiRequest),
    /// A signal.
    Signal(Asked),
    /// Workloads that may run here and are not installed.
    Absent(Vec<String>),
    /// Why a start of a workload may fail on this host.
    Doubts(WorkloadId, Doubts),
    /// A workload that is about to be reported as failed was last seen to be well at this time.
    LastWell(WorkloadId, palisade_proto::Time),
    /// About this host's copy of a workload's data, for people.
    CopyDetails(WorkloadId, Box<ReplicaDetails>),
    /// The configuration was read again.
    Setup(Result<Box<Setup>, String>),
}

impl Input {
    /// The agent is to end, for a restart or for good.
    pub(super) fn stop(kind: StopKind) -> Self {
        Self::Engine(match kind {
            StopKind::Stop => palisade_core::EngineInput::Leave("the agent is stopped".to_owned()),
            StopKind::Restart => palisade_core::EngineInput::Restart,
        })
    }
}

impl From<palisade_core::EngineInput> for Input {
    fn from(input: palisade_core::EngineInput) -> Self {
        Self::Engine(input)
    }
}

/// The meaning of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// SIGTERM, SIGINT: end, and systemd knows whether for a restart.
    End,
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

    async fn next(&mut self) -> Asked {
        tokio::select! {
            Some(()) = self.terminate.recv() => Asked::End,
            Some(()) = self.interrupt.recv() => Asked::End,
            Some(()) = self.user.recv() => Asked::Restart,
            Some(()) = self.hangup.recv() => Asked::Reload,
        }
    }
}

impl Agent {
    /// The next input. Nothing is lost by not being chosen; every source is bounded where it is filled (SAFE-12).
    pub(super) async fn wait(&mut self) -> Input {
        use palisade_core::EngineInput as Engine;

        if let Some(own) = self.own.pop_front() {
            return own;
        }
        loop {
            let (now_us, wake) = (self.clock.now_us(), self.engine.next_wakeup());
            if now_us / 1000 >= wake.0 {
                self.counters.latest_tick_us.see(now_us.saturating_sub(wake.0.saturating_mul(1000)));
                self.streak = 0;
                return Engine::Tick.into();
            }
            if let Err(error) = self.alarm.set(wake, now_us) {
                tracing::error!("cannot set a timer: {error}");
            }
            let input = tokio::select! {
                biased;
                heartbeat = self.links.recv(), if self.streak < STREAK_MAX => {
                    self.streak += 1;
                    return Engine::Heartbeat(heartbeat).into();
                }
                // Whether it is time is asked again at the top.
                _ = self.alarm.ring() => continue,
                Some(durable) = self.durable.recv() => Engine::RecordDurable(JournalTicket(durable.token)).into(),
                Some(reply) = self.events.devices.recv() => match reply {
                    Reply::Answer(order, result) => Engine::DeviceAnswer(order, result).into(),
                    Reply::Path(device, result) => Engine::FencePathTest(device, result).into(),
                },
                // The actions that have waited for this follow in the next turn.
                () = self.plan_steps.ended() => Engine::Tick.into(),
                Some(heard) = self.events.answers.recv() => heard.into(),
                Some(report) = self.events.workloads.recv() => match report {
                    Report::Workload(id, report) => Engine::WorkloadReport(id, report).into(),
                    Report::Copy(id, report) => Engine::ReplicaReport(id, report).into(),
                    Report::GuestMemory(bytes) => Engine::GuestMemory(bytes).into(),
                    Report::LastWell(id, time) => Input::LastWell(id, time),
                    Report::Doubts(id, doubts) => Input::Doubts(id, doubts),
                    Report::Absent(alarms) => Input::Absent(alarms),
                    Report::Details(id, details) => Input::CopyDetails(id, details),
                },
                Some(finding) = self.events.health.recv() => finding.into(),
                Some(told) = self.events.control.recv() => match told {
                    ControlReply::Stop(kind) => Input::stop(kind),
                    ControlReply::Setup(setup) => Input::Setup(setup),
                    ControlReply::Flushed(asked) => Engine::DisksFlushed(asked).into(),
                },
                asked = self.signals.next() => Input::Signal(asked),
                Some(request) = self.events.requests.recv() => Input::Request(request),
                // Everybody else had a turn and had nothing: heartbeats again.
                () = std::future::ready(()), if self.streak >= STREAK_MAX => {
                    self.streak = 0;
                    continue;
                }
            };
            self.streak = 0;
            return input;
        }
    }
}
