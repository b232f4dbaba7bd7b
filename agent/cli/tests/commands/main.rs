//! Integration tests that run the `palisade` program.
//!
//! All tests are modules of one binary, because building and linking a test binary takes longer than running
//! most tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod arguments;
mod backup;
mod backup_damage;
mod backup_host;
mod backup_loss;
mod backup_retention;
#[path = "../../../../fencing/devices/tests/peers/common/mod.rs"]
mod bmc;
mod check_fences;
mod common;
mod completions;
#[path = "../../../../fencing/devices/tests/peers/configured.rs"]
mod configured;
mod fence_direct;
mod help;
mod keep_drbd;
mod restore;
mod watch;
