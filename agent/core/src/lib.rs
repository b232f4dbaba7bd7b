//! The decision logic of the Palisade agent: cluster membership, quorum, fencing and workload placement.
//!
//! The daemon passes each [`EngineInput`] to the [`Engine`], and carries out the
//! [`EngineAction`](action::EngineAction)s that the engine returns. This crate does no I/O, and uses no
//! clock, thread or global source of randomness. Its decisions are therefore deterministic, so they can be
//! simulated in tests and replayed from a recording.
#![forbid(unsafe_code)]

pub mod action;
pub mod admin;
mod electorate;
pub mod engine;
pub mod guest;
pub mod health;
pub mod host_removal;
pub mod input;
pub mod owed_power_on;
pub mod persisted;
pub mod record;
pub mod replay;
pub mod status;
mod view;
mod view_support;

pub use engine::Engine;
pub use input::EngineInput;
