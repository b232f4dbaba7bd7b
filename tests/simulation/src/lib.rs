//! Tests whole clusters in virtual time, using the production code of the hosts and the witness.
//!
//! [`sim`] generates random histories from a seed. [`explore`] checks every history of a small cluster,
//! within bounds. Both only model the environment: all decisions are made by the production code.

pub mod explore;
pub mod sim;
