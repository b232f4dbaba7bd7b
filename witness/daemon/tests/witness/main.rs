//! Integration tests that run the `palisade-witness` binary against an MQTT broker.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod board;
mod budget;
mod faulty_broker;
mod service;
mod support;
mod tls;
