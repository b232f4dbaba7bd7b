//! The lab ([`lab`]): real agents on hosts made of network namespaces and cgroups, with real BMCs, a real broker and the real witness.
//!
//! Guests ([`guests`]): virtual machines, where a kernel of its own is needed.
//!
//! Nothing here decides anything for the cluster: the lab gives power, links and knobs, and reads what the hosts wrote down.

use std::path::{Path, PathBuf};

pub mod guests;
pub mod lab;
pub mod machines;
pub mod measure;
#[cfg(test)]
mod packages;
pub mod scenario;
pub mod side_by_side;

/// What is kept between runs, beside the packages: images, the previous agent, the logs of failures.
fn kept() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(".lab")
}
