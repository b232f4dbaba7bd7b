//! Tests each fence driver against a real or simulated device, which these tests call a peer.
//!
//! All tests are in one binary, because building a test binary takes longer than running most of the tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod actor;
mod agent;
mod common;
mod configured;
mod enforcing;
mod faults;
mod haproxy;
mod haproxy_peers;
mod hypervisor;
mod hypervisor_peers;
mod iscsi;
mod lio;
mod login;
mod lun;
mod network;
mod nft;
mod order;
mod outcome;
mod plug;
mod quirks;
mod redfish;
mod redfish_peers;
mod route;
mod scsi;
mod ssh;
mod switch;
mod switch_peers;
mod wire;
mod wire_faults;
