//! Converts the configuration of a Pacemaker cluster (its CIB) into one of Palisade, and parses the state of its resources.

mod accepted;
mod cib;
mod constraints;
pub(crate) mod convert;
mod devices;
mod element;
mod file;
mod for_init;
pub(crate) mod input;
mod leftovers;
mod messages;
mod parts;
mod rules;
mod settings;
mod state;
mod topology;
mod units;
mod values;
mod workloads;
mod written;

pub(crate) use self::for_init::{BmcLogin, ForInit, for_init, virtual_ips};
pub(crate) use self::state::{Active, active};
