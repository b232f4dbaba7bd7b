//! The agent's program as it is called. One program: most of what a test costs is to build it.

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
mod keep_drbd;
mod restore;
mod watch;
