//! The state of virtual machines besides their disks: the definition, the UEFI variables, the TPM and the list of snapshots.
//!
//! The state is one file beside the disks, so a host that has the disks has the state. One host holds the claim on it: the host that runs the
//! guest, or has run it last. That host's libvirt is the truth, and every change there is saved. Any other host replaces what it has with the
//! saved state before it starts the guest. Which host starts a guest is decided by the agent alone.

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

/// A text that no other host makes.
fn unique_token() -> Result<String, String> {
    let bytes = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new());
    Ok(hex::encode(bytes.map_err(|_| "the kernel gives no random numbers")?.expose()))
}

/// A file by which another program gets a text from this process.
fn scratch_file(extension: &str) -> std::path::PathBuf {
    format!("/run/.palisade-guest-{}.{extension}", std::process::id()).into()
}
