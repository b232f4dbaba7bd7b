//! Drivers for the devices that fence a host: one module a device kind.
//!
//! A driver carries out one [`DeviceCommand`] and hands back what the device said. It never judges whether a fence succeeded, and it
//! never repeats by itself what a second time could harm. [`spawn`] gives a device its own task, which keeps its fence
//! path proven between orders; [`fault`] wraps a device for tests and drills.
#![deny(unsafe_code)]

mod access;
mod actor;
pub mod agent;
#[cfg(any(test, feature = "fuzz"))]
#[path = "../tests/peers/configured.rs"]
mod configured;
pub mod fault;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod haproxy;
pub mod hypervisor;
pub mod ipmi;
pub mod lun;
pub mod nft;
pub mod plug;
mod process;
mod recent_reading;
pub mod redfish;
pub mod route;
pub mod scsi;
mod secret;
pub mod sensors;
pub mod ssh;
pub mod survey;
pub mod switch;
mod tcp;
mod text;
pub mod unverified_tls;
mod warrant;

use std::future::Future;

use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse};
use tokio::time::Instant;

pub use access::{DeviceAccess, DriverContext};
pub use actor::{DeviceHandle, FencePathHealth, PathCheckSchedule, spawn};
pub use secret::Secret;
pub use warrant::{SendDeadline, Warrant};

/// One device that can fence one host.
pub trait FenceDriver: Send {
    /// Carries out `command` and ends by the warrant's deadline, whatever the device does. Each copy of a power order is sent
    /// only if [`Warrant::permit_send`] right before it (SAFE-2); without it the end is [`DeviceError::Cancelled`]. Dropping the future
    /// cancels it: the device may or may not have taken the command then, and the driver remembers that it might have.
    fn run(
        &mut self,
        command: DeviceCommand,
        warrant: Warrant,
    ) -> impl Future<Output = Result<DeviceResponse, DeviceError>> + Send;

    /// Counts the steps of a login, or of a search, that a later command need not repeat.
    fn completed_steps(&self) -> u64 {
        0
    }

    /// Proves the path. That takes several answers, so a device that gets ahead has the time `within` again, up to three more times.
    fn check_path(
        &mut self,
        within: Duration,
    ) -> impl Future<Output = Result<DeviceResponse, DeviceError>> + Send {
        async move {
            let mut extensions = 0..3;
            loop {
                let before = self.completed_steps();
                let answer = self.run(DeviceCommand::VerifyPath, (Instant::now() + within).into()).await;
                let is_slow =
                    matches!(answer, Err(DeviceError::NoAnswer { .. })) && self.completed_steps() > before;
                if !is_slow || extensions.next().is_none() {
                    return answer;
                }
            }
        }
    }

    /// Takes leave of the device, as far as it answers by `deadline`. Nothing to do for a driver that holds no session between commands.
    fn close(&mut self, _deadline: Instant) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}
