//! Drivers for fence devices, with one module for each kind of device. A fence device powers a failed host
//! off, or cuts it off from its storage or network, so that another host can safely take over its workloads.
//!
//! A driver executes one [`DeviceCommand`] and returns the device's response. A driver never decides whether
//! a fence has succeeded, and never repeats a command that could do harm if it took effect twice.
//!
//! [`spawn`] runs a driver in its own task, which regularly checks the *fence path*: that the device is
//! reachable, accepts the login and belongs to the right host. [`fault`] injects failures for tests and
//! drills.
//!
//! Tags that begin with `SAFE` refer to the safety rules in `agent/ARCHITECTURE.md`.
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

/// How many times [`FenceDriver::check_path`] extends the timeout for a slow device.
const MAX_PATH_CHECK_EXTENSIONS: u32 = 3;

/// The driver for one device, which can fence one host.
pub trait FenceDriver: Send {
    /// Executes `command`. The `warrant` holds the command's deadline, and the time-limited permission to
    /// fence. The future completes by that deadline even if the device does not answer.
    ///
    /// SAFE-2: the driver calls [`Warrant::permit_send`] immediately before each transmission of an off or on
    /// command, and fails with [`DeviceError::Cancelled`] if permission is denied.
    ///
    /// Dropping the future cancels the command. The device may already have received the command by then, and
    /// the driver takes that into account in later commands.
    fn run(
        &mut self,
        command: DeviceCommand,
        warrant: Warrant,
    ) -> impl Future<Output = Result<DeviceResponse, DeviceError>> + Send;

    /// Returns the number of login and discovery steps completed so far. Later commands do not repeat these
    /// steps. An increase shows that a slow device is making progress.
    fn completed_steps(&self) -> u64 {
        0
    }

    /// Checks the fence path. The check takes several round trips, so if it times out after making progress,
    /// it is retried with a new `timeout`, up to three times.
    fn check_path(
        &mut self,
        timeout: Duration,
    ) -> impl Future<Output = Result<DeviceResponse, DeviceError>> + Send {
        async move {
            let mut extensions = 0;
            loop {
                let steps_before = self.completed_steps();
                let result = self.run(DeviceCommand::VerifyPath, (Instant::now() + timeout).into()).await;
                let timed_out = matches!(result, Err(DeviceError::NoAnswer { .. }));
                let is_slow_but_progressing = timed_out && self.completed_steps() > steps_before;
                if !is_slow_but_progressing || extensions == MAX_PATH_CHECK_EXTENSIONS {
                    return result;
                }
                extensions += 1;
            }
        }
    }

    /// Logs out of the device, and gives up at the deadline. The default does nothing, which suits a driver
    /// that keeps no session between commands.
    fn close(&mut self, _deadline: Instant) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}
