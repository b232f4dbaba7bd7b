//! The decisions of the Palisade agent: quorum, view, electorate, fencing, placement. All of it pure.
//!
//! Decides: everything an agent decides, in [`Engine`]. Never: I/O of any kind, a clock, a thread, global randomness.
#![forbid(unsafe_code)]

pub mod action;
pub mod admin;
mod electorate;
pub mod engine;
pub mod guest;
pub mod health;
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
