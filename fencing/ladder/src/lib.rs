//! Decides how a host is *fenced*: cut off from its power, storage or network, so that its workloads can
//! safely start elsewhere.
//!
//! A host can have several fence devices, such as its management controller (BMC) and the outlets of a power
//! strip. The devices are arranged in a *ladder* of levels ([`FencePlan`]), and each level is tried only if
//! the previous level has failed. A [`Fence`] chooses the next command for each device, and produces a
//! [`FenceProof`] once every device of one level has been read back as off.
//!
//! The crate does no I/O and reads no clock. The caller sends the commands, and passes in the answers and the
//! time.
//!
//! Tags that begin with `SAFE` refer to the safety rules in `agent/ARCHITECTURE.md`.
#![forbid(unsafe_code)]

pub mod attempt;
pub mod command;
pub mod fence;
pub mod plan;
pub mod proof;

pub use attempt::{AttemptFailure, LadderOrder};
pub use command::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
pub use fence::{AbandonedFence, ExhaustionReason, Fence, FenceOutcome};
pub use plan::{AfterFence, DeviceId, FenceEffect, FenceLevel, FencePlan, FenceStartMode, PlannedDevice};
pub use proof::{FenceProof, OffReading, ProofEvidence, ProofKind};
