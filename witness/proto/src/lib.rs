//! What hosts and witness say to each other and the one rule by which they vote.
//!
//! Decides: who gets a lease (the voter's grant rule, the witness's rules), what bytes mean, whether they are authentic.
//! Never: reads a clock, a socket or a file; allocates; panics on input; knows a host's policy.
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
