//! Injects faults into the commands of a fence driver, for tests and failover drills.
//!
//! [`FaultyDevice`] wraps another driver. Like a real driver, it returns by the deadline, and only produces
//! responses that a real device could produce.

use std::collections::VecDeque;
use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse, VerifiedFencePath};
use tokio::time::{self, Instant};

use crate::warrant::no_answer_since;
use crate::{FenceDriver, Warrant};

/// A fault that affects a single command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceFault {
    /// The command reaches the device after this delay.
    Delay(Duration),
    /// The device executes the command, but its response is lost.
    LoseAnswer,
    /// The command never reaches the device.
    LoseCommand,
    /// The command is not executed, and the response is malformed.
    Garbage,
    /// The device refuses the command.
    Refuse,
    /// The device acknowledges off and on commands without executing them, and always reports this reading.
    FakeReading(DeviceReading),
}

/// A driver that passes commands to another driver, and injects the configured faults.
#[derive(Debug)]
pub struct FaultyDevice<D> {
    inner: D,
    queued_faults: VecDeque<Option<DeviceFault>>,
    default_fault: Option<DeviceFault>,
}

impl<D> FaultyDevice<D> {
    /// Wraps `inner`, initially without any faults.
    #[must_use]
    pub fn new(inner: D) -> Self {
        Self { inner, queued_faults: VecDeque::new(), default_fault: None }
    }

    /// Sets the fault for all commands that have no entry from [`Self::with_next_fault`].
    #[must_use]
    pub fn with_default_fault(mut self, fault: DeviceFault) -> Self {
        self.default_fault = Some(fault);
        self
    }

    /// Queues a fault for one command. Each command consumes one entry, and `None` lets its command pass
    /// unaffected.
    #[must_use]
    pub fn with_next_fault(mut self, fault: Option<DeviceFault>) -> Self {
        self.queued_faults.push_back(fault);
        self
    }

    /// Returns the wrapped driver.
    pub fn inner(&self) -> &D {
        &self.inner
    }
}

impl<D: FenceDriver> FenceDriver for FaultyDevice<D> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        let deadline = warrant.deadline;
        let fault = self.queued_faults.pop_front().unwrap_or_else(|| self.default_fault.clone());
        match fault {
            None => self.inner.run(command, warrant).await,
            Some(DeviceFault::Delay(delay)) => {
                if Instant::now() + delay >= deadline {
                    return wait_and_time_out(started, deadline).await;
                }
                time::sleep(delay).await;
                self.inner.run(command, warrant).await
            }
            Some(DeviceFault::LoseAnswer) => {
                let _ = self.inner.run(command, warrant).await;
                wait_and_time_out(started, deadline).await
            }
            Some(DeviceFault::LoseCommand) => wait_and_time_out(started, deadline).await,
            Some(DeviceFault::Garbage) => {
                Err(DeviceError::MalformedResponse { detail: "fault injected".into() })
            }
            Some(DeviceFault::Refuse) => Err(DeviceError::Refused { code: "0xd5 (fault injected)".into() }),
            Some(DeviceFault::FakeReading(reading)) => match command {
                DeviceCommand::Off | DeviceCommand::On => Ok(DeviceResponse::Acknowledged),
                DeviceCommand::Read => Ok(DeviceResponse::Reading(reading)),
                DeviceCommand::VerifyPath => match self.inner.run(command, warrant).await? {
                    DeviceResponse::PathVerified(path) => {
                        Ok(DeviceResponse::PathVerified(VerifiedFencePath { reading, ..path }))
                    }
                    other @ (DeviceResponse::Acknowledged
                    | DeviceResponse::AlreadyInState
                    | DeviceResponse::Reading(_)) => Ok(other),
                },
            },
        }
    }

    async fn close(&mut self, deadline: Instant) {
        self.inner.close(deadline).await;
    }
}

/// Waits until `deadline` and returns a timeout error, as if the device had never answered.
async fn wait_and_time_out(started: Instant, deadline: Instant) -> Result<DeviceResponse, DeviceError> {
    time::sleep_until(deadline).await;
    Err(no_answer_since(started))
}
