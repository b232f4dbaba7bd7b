//! The lab ([`lab`]): real agents on hosts made of network namespaces and cgroups, with real BMCs, a real broker and the real witness.
//!
//! Guests ([`guests`]): virtual machines, where a kernel of its own is needed.
//!
//! Nothing here decides anything for the cluster: the lab gives power, links and knobs, and reads what the hosts wrote down.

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

/// What is kept between runs: the logs, and links to the images and earlier releases in the user's cache (`tests/cache.sh`).
fn persistent_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(".lab")
}
