//! System tests for Palisade. The [`lab`] runs real agents, a real broker and the real witness on one
//! machine, with hosts made of network namespaces and cgroups, and with simulated BMCs.
//!
//! Tests that need a separate kernel run in virtual machines instead: see [`guests`].
//!
//! This crate treats the cluster as a black box. It controls power, links and faults, and reads what the
//! hosts report.

use std::path::{Path, PathBuf};

pub mod guests;
pub mod how_to;
pub mod lab;
pub mod machines;
pub mod measure;
#[cfg(test)]
mod packages;
pub mod scenario;
pub mod suite;

/// Returns the directory that is kept between runs. It holds the logs, and links to the images and earlier
/// releases in the user's cache (`tests/cache.sh`).
fn persistent_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(".lab")
}
