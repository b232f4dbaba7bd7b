//! SAFE-1: a guest that ends while its storage is away may leave writes behind, in the page cache, in a queue or in a TCP connection. They
//! would arrive when the storage returns. So the guest does not count as stopped before a reading shows that none is left.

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

/// Where a guest's writes may wait. It is kept in a file, because this program may start again meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingWrites {
    pid: u32,
    files: Vec<PathBuf>,
    /// `None`: the guest has no network disk.
    connections: Option<BTreeSet<TcpConnection>>,
}

impl PendingWrites {
    /// Of a guest that runs on these places.
    pub(super) fn begin<'a>(domain: &str, places: impl Iterator<Item = &'a UsedStorage>) -> Option<Self> {
        let mut new = Self { pid: libvirt::qemu_pid(domain)?, ..Self::default() };
        for used in places
            .filter(|used| used.disk.as_ref().is_some_and(|disk| disk.is_writable) && !used.is_backing_file)
        {
            match &used.location {
                StorageLocation::Path(path) => new.files.push(path.clone()),
                StorageLocation::Network(_) => new.connections = Some(BTreeSet::new()),
                StorageLocation::StateFile(_) => {}
            }
        }
        new.note(domain);
        Some(new)
    }

    /// What an earlier process has left.
    pub(super) fn load(domain: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(pending_writes_file(domain)).ok()?).ok()
    }

    fn note(&mut self, domain: &str) {
        let before = self.clone();
        if let Some(connections) = &mut self.connections {
            connections.extend(connections_of(self.pid));
        }
        if *self != before || !pending_writes_file(domain).exists() {
            let bytes = serde_json::to_vec(self).unwrap_or_default();
            // If /run is full, this is tried again at the next look.
            drop(file::replace(
                &pending_writes_file(domain),
                &bytes,
                FileAccess::Private,
                Durability::ProcessCrash,
            ));
        }
    }

    /// Returns when the guest runs on with its storage, or has ended and left no write behind.
    pub(super) fn wait_until_settled(mut self, domain: &str, has_storage: impl Fn() -> bool) {
        while has_threads(self.pid) {
            if has_storage() && libvirt::is_active(domain) {
                return drop(PrivateFiles.remove(&pending_writes_file(domain)));
            }
            self.note(domain);
            wait::pause(POLL_INTERVAL);
        }
        // Writes that fail now are dropped, and that is enough.
        self.files.iter().for_each(|path| drop(reading::open(path).and_then(|file| file.sync_data())));
        while let Some((local, remote)) = self.connections.as_ref().and_then(find_still_sending) {
            let ends = ["-K", "-tn", "src", &local.to_string(), "dst", &remote.to_string()];
            // Without this, the connection ends by its own time-out.
            drop(program::output(&mut program::command("ss", &ends), TimeLimit::QUICK_QUERY));
            wait::pause(POLL_INTERVAL / 10);
        }
        drop(PrivateFiles.remove(&pending_writes_file(domain)));
    }
}

/// The first thread of a killed process becomes a zombie while others still wait for their I/O.
fn has_threads(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !(status.contains("State:\tZ") && status.contains("Threads:\t1\n")))
}
