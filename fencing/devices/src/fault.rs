//! A device that wraps another and fails on purpose, for tests and drills. It keeps to the rules of a device: it ends by
//! the deadline, and says nothing that a real device could not say.

use std::collections::VecDeque;
use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::{self, Instant};

use crate::warrant::no_answer_since;
use crate::{FenceDriver, Warrant};

/// One thing that goes wrong with one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceFault {
    /// The command goes through, late.
    Delay(Duration),
    /// The command is carried out, and its answer is lost.
    LoseAnswer,
    /// The command never reaches the device.
    LoseCommand,
    /// What comes back makes no sense.
    Garbage,
    /// The device refuses, and does nothing.
    Refuse,
    /// The device acknowledges and does nothing; asked for power, it says so.
    FakeReading(DeviceReading),
}

/// `inner`, failing as told.
#[derive(Debug)]
pub struct FaultyDevice<D> {
    inner: D,
    next: VecDeque<Option<DeviceFault>>,
    always: Option<DeviceFault>,
}

impl<D> FaultyDevice<D> {
    /// Fails never, until told.
    #[must_use]
    pub fn new(inner: D) -> Self {
        Self { inner, next: VecDeque::new(), always: None }
    }

    /// Fails so with every command that no [`Self::with_next_fault`] speaks of.
    #[must_use]
    pub fn with_default_fault(mut self, fault: DeviceFault) -> Self {
        self.always = Some(fault);
        self
    }

    /// Fails so (or not) with the next command, then with the one after it, and so on.
    #[must_use]
    pub fn with_next_fault(mut self, fault: Option<DeviceFault>) -> Self {
        self.next.push_back(fault);
        self
    }

    /// The wrapped device.
    pub fn inner(&self) -> &D {
        &self.inner
    }
}

impl<D: FenceDriver> FenceDriver for FaultyDevice<D> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let (started, deadline) = (Instant::now(), warrant.deadline);
        let fault = self.next.pop_front().unwrap_or_else(|| self.always.clone());
        match fault {
            None => self.inner.run(command, warrant).await,
            Some(DeviceFault::Delay(by)) => {
                if Instant::now() + by >= deadline {
                    return silence(started, deadline).await;
                }
                time::sleep(by).await;
                self.inner.run(command, warrant).await
            }
            Some(DeviceFault::LoseAnswer) => {
                let _ = self.inner.run(command, warrant).await;
                silence(started, deadline).await
            }
            Some(DeviceFault::LoseCommand) => silence(started, deadline).await,
            Some(DeviceFault::Garbage) => {
                Err(DeviceError::MalformedResponse { detail: "fault injected".into() })
            }
            Some(DeviceFault::Refuse) => Err(DeviceError::Refused { code: "0xd5 (fault injected)".into() }),
            Some(DeviceFault::FakeReading(power)) => match command {
                DeviceCommand::Off | DeviceCommand::On => Ok(DeviceResponse::Acknowledged),
                DeviceCommand::Read => Ok(DeviceResponse::Reading(power)),
                DeviceCommand::VerifyPath => match self.inner.run(command, warrant).await? {
                    DeviceResponse::PathVerified(proven) => {
                        Ok(DeviceResponse::PathVerified(palisade_ladder::VerifiedFencePath {
                            reading: power,
                            ..proven
                        }))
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

async fn silence(started: Instant, deadline: Instant) -> Result<DeviceResponse, DeviceError> {
    time::sleep_until(deadline).await;
    Err(no_answer_since(started))
}
