//! Preserves everything that a virtual machine (a *guest*) needs for a failover, apart from its disks.
//!
//! A guest's *state* consists of its libvirt definition, UEFI variables, TPM and list of snapshots. The state
//! is saved in one file next to the disks, so every host that can reach the disks can also reach the state.
//!
//! One host holds the *claim* on the state: the host that runs the guest, or that ran it last. That host's
//! libvirt is authoritative, and every change there is saved. Any other host replaces its local copy with the
//! saved state before it starts the guest. This crate never decides where a guest runs. That is the job of
//! the *agent*, Palisade's main daemon.

pub mod adoption;
pub mod backup;
mod block_jobs;
pub mod cpu_compatibility;
mod custody;
pub mod deletion;
mod disk_identity;
pub mod disk_replication;
mod image_staleness;
mod keeper;
mod libvirt;
mod memory;
mod requirements;
mod state;
mod trial_start;

pub use keeper::run;
use palisade_os::file::with_path;

/// Returns a random token that is unique across hosts.
fn unique_token() -> Result<String, String> {
    let bytes = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new());
    Ok(hex::encode(bytes.map_err(|_| "cannot get random numbers from the kernel")?.expose()))
}

/// Returns the path of a temporary file for passing input to another program.
fn scratch_file(extension: &str) -> std::path::PathBuf {
    format!("/run/.palisade-guest-{}.{extension}", std::process::id()).into()
}
