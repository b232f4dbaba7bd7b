//! Regression tests for the engine, which makes all decisions of an agent.
//!
//! Most tests drive one engine on host a with scripted inputs (see `common`). The others connect several
//! engines through a simulated network (see `world`). Neither kind uses a real clock, disk or socket.
//!
//! The prefix of a test's name refers to the rule that the test protects: `safe_4_` to a safety rule in
//! `agent/ARCHITECTURE.md`, and `ce57_` to a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they check")]

mod admin_orders;
mod adoption;
mod alarms;
mod autostart;
mod budget;
mod cluster;
mod cold_start;
mod cold_start_isolated;
mod cold_start_workloads;
mod common;
mod concurrent_orders;
mod counterexamples;
mod disturbances;
mod doubts;
mod drills;
mod executing_host;
mod fences;
mod firewall_blocks;
mod forecast;
mod generations;
mod growth;
mod health;
mod health_checks;
mod isolation;
mod last_run;
mod leaving;
mod lost_storage;
mod maintenance;
mod manual_fence;
mod migration;
mod moves;
#[cfg(debug_assertions)]
mod mutants;
mod neighbours;
mod new_workloads;
mod outside_cluster;
mod owed_power_on;
mod packets;
mod parts;
mod peer_checks;
mod pending_power_offs;
mod power;
mod power_down;
mod quorum;
mod readings;
mod readmission;
mod reload;
mod removed_hosts;
mod replay;
mod replica_status;
mod replica_takeover;
mod replicas;
mod reservations;
mod restarts;
mod restore_notes;
mod retries;
mod self_fencing;
mod shop;
mod sites;
mod split_brain;
mod spread;
mod standby_timeout;
mod timing;
mod voters;
mod without_quorum;
mod witness;
mod workloads;
mod world;
