//! Tracks the writes that a guest may leave behind when it exits while its storage is unavailable.
//!
//! Such writes wait in the page cache, in a device queue or in a TCP connection, and would arrive when the
//! storage returns, possibly after another host has started the guest. So the guest does not count as stopped
//! until none is left (SAFE-1).

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use palisade_client::guests::pending_writes_file;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::program::{self, TimeLimit};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use super::connections::{TcpConnection, connections_of, find_still_sending};
use crate::libvirt;
use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::{self, StorageLocation};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The files and connections in which a guest's writes may be waiting. This is stored in a file, so that it
/// survives a restart of the keeper.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingWrites {
    pid: u32,
    files: Vec<PathBuf>,
    /// `None` if the guest has no network disk.
    connections: Option<BTreeSet<TcpConnection>>,
}

impl PendingWrites {
    /// Starts tracking a guest that uses this `storage`. Returns `None` if the guest is not running.
    pub(super) fn begin<'a>(domain: &str, storage: impl Iterator<Item = &'a UsedStorage>) -> Option<Self> {
        let mut pending = Self { pid: libvirt::qemu_pid(domain)?, ..Self::default() };
        for used in storage
            .filter(|used| used.disk.as_ref().is_some_and(|disk| disk.is_writable) && !used.is_backing_file)
        {
            match &used.location {
                StorageLocation::Path(path) => pending.files.push(path.clone()),
                StorageLocation::Network(_) => pending.connections = Some(BTreeSet::new()),
                StorageLocation::StateFile(_) => {}
            }
        }
        pending.update_record(domain);
        Some(pending)
    }

    /// Loads the record that an earlier keeper process has left.
    pub(super) fn load(domain: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(pending_writes_file(domain)).ok()?).ok()
    }

    fn update_record(&mut self, domain: &str) {
        let before = self.clone();
        if let Some(connections) = &mut self.connections {
            connections.extend(connections_of(self.pid));
        }
        if *self != before || !pending_writes_file(domain).exists() {
            let bytes = serde_json::to_vec(self).unwrap_or_default();
            // If `/run` is full, the next call tries again.
            drop(file::replace(
                &pending_writes_file(domain),
                &bytes,
                FileAccess::Private,
                Durability::ProcessCrash,
            ));
        }
    }

    /// Blocks until the guest is running with working storage again, or has exited and left no writes behind.
    pub(super) fn wait_until_settled(mut self, domain: &str, has_storage: impl Fn() -> bool) {
        while has_threads(self.pid) {
            if has_storage() && libvirt::is_active(domain) {
                drop(PrivateFiles.remove(&pending_writes_file(domain)));
                return;
            }
            self.update_record(domain);
            wait::pause(POLL_INTERVAL);
        }

        // Errors are ignored, because the kernel discards the writes that fail, so those cannot reach the
        // storage later either.
        for path in &self.files {
            drop(reading::open(path).and_then(|file| file.sync_data()));
        }
        while let Some((local, remote)) = self.connections.as_ref().and_then(find_still_sending) {
            let kill_args = ["-K", "-tn", "src", &local.to_string(), "dst", &remote.to_string()];
            // If `ss` fails, the connection eventually times out by itself.
            drop(program::output(&mut program::command("ss", &kill_args), TimeLimit::QUICK_QUERY));
            wait::pause(POLL_INTERVAL / 10);
        }
        drop(PrivateFiles.remove(&pending_writes_file(domain)));
    }
}

/// Whether a process still has live threads. The main thread of a killed process becomes a zombie while
/// others still wait for their I/O.
fn has_threads(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !(status.contains("State:\tZ") && status.contains("Threads:\t1\n")))
}
