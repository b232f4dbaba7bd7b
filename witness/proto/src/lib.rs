//! The protocol between the hosts of a cluster and its witness.
//!
//! A cluster must never split into two groups that both act, so a group needs a majority of votes. The
//! *witness* is a program on a machine outside the cluster, whose vote breaks a tie. This crate has the parts
//! that hosts and witness share:
//!
//! - the messages ([`message`]), their encoding ([`wire`]) and their encryption (`seal`)
//! - the rule by which a host or the witness grants a vote ([`voter`]), and the size of a quorum ([`quorum`])
//! - the additional rules of the witness ([`arbiter`])
//!
//! The crate does no I/O, reads no clock, does not allocate, and does not panic on any input.
#![cfg_attr(not(test), no_std)]
#![forbid(unsafe_code)]

pub mod arbiter;
pub mod broker;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod ids;
pub mod message;
pub mod mutant;
pub mod quorum;
pub mod replication;
#[cfg(feature = "seal")]
pub mod seal;
pub mod time;
pub mod vote_history;
pub mod voter;
pub mod wire;

pub use arbiter::{Arbiter, IgnoreReason};
pub use ids::{HostId, Incarnation, IncarnationId, MAX_HOSTS, MAX_WORKLOADS, WorkloadId, WorkloadSet};
pub use message::{
    ColdStartId, Heartbeat, IncarnationSet, Seq, WitnessAnswer, WitnessRequest, WitnessRequestKind,
    WitnessVerdict,
};
pub use quorum::QuorumThreshold;
pub use time::{ClockDrift, Duration, Time};
pub use vote_history::VoteHistory;
pub use voter::{VoteRefusal, Voter};
