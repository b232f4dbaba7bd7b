//! How a host is fenced: which devices, in which order, and when what they read amounts to a proof.
//!
//! Decides: the next command of a fence, whether a reading proves anything. Never: touches a device, reads a clock.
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
