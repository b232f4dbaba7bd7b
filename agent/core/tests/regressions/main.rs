//! Rules of PROTOCOL and ARCHITECTURE that the engine has once held only half, each as one engine and the inputs that showed it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks at the variants it is about")]

mod admin_orders;
mod adoption;
mod alarms;
mod answering;
mod autostart;
mod budget;
mod cluster;
mod cold;
mod common;
mod copies;
mod copies_told;
mod counterexamples;
mod disturbances;
mod drills;
mod executing_host;
mod fences;
mod forecast;
mod generations;
mod growth;
mod health;
mod isolation;
mod last_run;
mod leaving;
mod lost_storage;
mod manual_fence;
mod migration;
mod moves;
#[cfg(debug_assertions)]
mod mutants;
mod neighbours;
mod orders_under_way;
mod outside;
mod owed_power_on;
mod packets;
mod parts;
mod peer_checks;
mod power;
mod power_down;
mod quorum;
mod readings;
mod reload;
mod replay;
mod restarts;
mod retries;
mod shop;
mod sites;
mod split_brain;
mod spread;
mod standby_timeout;
mod timing;
mod voters;
mod walls;
mod without_quorum;
mod witness;
mod workloads;
