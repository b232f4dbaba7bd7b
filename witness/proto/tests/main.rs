//! Integration tests for the wire format, the encryption of messages, and the witness's voting rules.
//!
//! All tests are in one binary, because building a binary takes longer than running its tests.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

mod arbiter;
mod common;
mod golden;
mod seal;
mod wire;
