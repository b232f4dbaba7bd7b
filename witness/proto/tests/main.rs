//! The protocol from outside: its bytes, its seals and the rules of the witness. One program: most of what a test costs is to build it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

mod arbiter;
mod common;
mod golden;
mod seal;
mod wire;
