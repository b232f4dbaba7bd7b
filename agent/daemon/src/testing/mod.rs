//! Shared code for the tests of the agent and of the command line.

pub mod agent;
pub mod flight;

pub use palisade_testing::{TempDir, broker, keys, run};
