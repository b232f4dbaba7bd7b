//! The witness's fuzz targets, which `tests/fuzz` runs. Each takes arbitrary bytes, and panics if an
//! invariant is violated.

pub use crate::config::fuzz::fuzz_witness_config;
pub use crate::witness::fuzz::fuzz_witness_request;
