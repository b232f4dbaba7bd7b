//! Shares the findings about this host's parts within the agent, and stores them across restarts.
//!
//! A *part* is a component such as a drive, a fan or a file system, and a *finding* is a problem that a check
//! has detected in a part. An operator can *accept* a finding to silence its alarm. The readings come from
//! [`super::rounds`].
//!
//! The findings are stored in two files. The accepted ones have their own file, for compatibility with
//! release 0.5. Each file is written only when its content changes.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use palisade_client::format_versions::{ACCEPTED_FINDINGS, Format, HOST_PARTS};
use palisade_client::health::{AcceptedFindings, FindingTracker, PartAlarm, PartReading, RememberedParts};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::sync::lock;
use palisade_proto::{Duration, Time};
use tokio::sync::watch;

use super::SharedHealth;
use crate::identity::machine_uuid;

const ACCEPTED_FINDINGS_PATH: &str = "/var/lib/palisade/accepted-findings.json";
const HOST_PARTS_PATH: &str = "/var/lib/palisade/host-parts.json";
/// Failback (moving workloads back to this host) waits at most this long for the BMC's event log to be read.
/// This is enough for a second attempt to reach a BMC over the network.
const EVENT_LOG_WAIT: Duration = Duration::secs(6 * 60);
/// How many changes of the read position in the BMC's event log are stored immediately. After that, the
/// position is stored at most once per [`POSITION_WRITE_INTERVAL`].
///
/// Some BMCs log every login, so the position changes constantly, and storing each change would wear the
/// disk. A stale position only causes some harmless log entries to be read again.
const MAX_IMMEDIATE_POSITION_WRITES: u32 = 8;
const POSITION_WRITE_INTERVAL: Duration = Duration::secs(6 * 3600);

/// A shared handle to the findings about this host's parts.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartFindings(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    findings: Mutex<FindingTracker>,
    host: Mutex<HostSettings>,
    /// The current alarms, published here so that the agent's main loop can read them without locking
    /// `findings`.
    alarms: watch::Sender<Vec<PartAlarm>>,
    /// `None` until the files have been read. The lock is held during a write, so that an older state never
    /// replaces a newer one.
    stored: Mutex<Option<StoredState>>,
    event_log_deadline: Mutex<Time>,
}

/// The settings that the text of an alarm depends on.
#[derive(Clone, Debug, Default)]
struct HostSettings {
    name: String,
    /// Whether workloads are moved away automatically when the host is about to fail.
    drains_when_failing: bool,
}

/// The content of the files, as last read or written.
#[derive(Debug)]
struct StoredState {
    /// The UUID of this machine.
    machine: String,
    accepted: AcceptedFindings,
    parts: RememberedParts,
    parts_written_at: Time,
    /// The number of writes that have changed only the position in the BMC's event log.
    position_writes: u32,
    has_write_failed: bool,
}

impl StoredState {
    fn needs_write(&self, parts: &RememberedParts) -> bool {
        let is_position_due = self.position_writes < MAX_IMMEDIATE_POSITION_WRITES
            || SharedHealth::now() >= self.parts_written_at.after(POSITION_WRITE_INTERVAL);
        !self.parts.has_same_parts(parts) || (is_position_due && self.parts.bmc_memory != parts.bmc_memory)
    }
}

impl PartFindings {
    /// Locks the findings. The caller must release the lock promptly.
    pub(crate) fn lock(&self) -> MutexGuard<'_, FindingTracker> {
        lock(&self.0.findings)
    }

    /// Subscribes to the alarms. The receiver is notified of every check result, even if the alarms stay the
    /// same.
    pub(crate) fn alarms(&self) -> watch::Receiver<Vec<PartAlarm>> {
        self.0.alarms.subscribe()
    }

    /// Applies a new configuration, and schedules all checks to run immediately.
    pub(super) fn configure(&self, host_name: String, drains_when_failing: bool) {
        *lock(&self.0.host) = HostSettings { name: host_name, drains_when_failing };
        self.lock().make_all_due();
        self.notify_changed();
    }

    /// Recomputes the alarms, and notifies their subscribers.
    pub(super) fn notify_changed(&self) {
        let host = lock(&self.0.host).clone();
        let alarms = self.lock().alarms(&host.name, host.drains_when_failing, SharedHealth::now());
        self.0.alarms.send_replace(alarms);
    }

    /// Accepts the findings about the part `id`, in memory only. Call [`Self::store`] to make this permanent.
    pub(crate) fn accept(&self, id: &str) -> Result<Vec<PartReading>, String> {
        let accepted = self.lock().accept(id, SharedHealth::now())?;
        self.notify_changed();
        Ok(accepted)
    }

    pub(super) fn begin_wait_for_event_log(&self) {
        *lock(&self.0.event_log_deadline) = SharedHealth::now().after(EVENT_LOG_WAIT);
    }

    /// Whether failback to this host should wait for a first reading of the BMC's event log.
    pub(super) fn awaits_event_log(&self) -> bool {
        SharedHealth::now() < *lock(&self.0.event_log_deadline) && !self.lock().has_read_event_log()
    }

    /// Writes any changes to the disk, and blocks until they are durable.
    pub(crate) fn store(&self) -> io::Result<()> {
        match lock(&self.0.stored).as_mut() {
            Some(stored) => self.write_changes(stored),
            None => Err(io::Error::other(format!("{ACCEPTED_FINDINGS_PATH} has not been read yet"))),
        }
    }

    /// Writes any changes on another thread. No thread is started while an earlier write is still in
    /// progress, so a hung disk blocks only one thread. A failed write is retried by the next call.
    pub(super) fn store_in_background(&self) {
        let Ok(guard) = self.0.stored.try_lock() else { return };
        if !guard.as_ref().is_some_and(|stored| self.has_changes(stored)) {
            return;
        }
        drop(guard);
        let findings = self.clone();
        tokio::task::spawn_blocking(move || {
            let Ok(mut guard) = findings.0.stored.try_lock() else { return };
            let Some(stored) = guard.as_mut() else { return };
            // The second write stores any result that has arrived during the first one.
            let written = findings.write_changes(stored).and_then(|()| findings.write_changes(stored));
            if let Err(error) = &written
                && !stored.has_write_failed
            {
                tracing::warn!("the findings about this host's parts will be lost at a restart: {error}");
            }
            stored.has_write_failed = written.is_err();
        });
    }

    fn has_changes(&self, stored: &StoredState) -> bool {
        let tracker = self.lock();
        *tracker.accepted() != stored.accepted || stored.needs_write(&tracker.remembered(&stored.machine))
    }

    fn write_changes(&self, stored: &mut StoredState) -> io::Result<()> {
        let tracker = self.lock();
        let accepted = tracker.accepted().clone();
        let parts = tracker.remembered(&stored.machine);
        drop(tracker);
        if accepted != stored.accepted {
            write(ACCEPTED_FINDINGS, ACCEPTED_FINDINGS_PATH, &ACCEPTED_FINDINGS.encode(&accepted)?)?;
            stored.accepted = accepted;
        }
        if stored.needs_write(&parts) {
            write(HOST_PARTS, HOST_PARTS_PATH, &HOST_PARTS.encode(&parts)?)?;
            if stored.parts.has_same_parts(&parts) {
                stored.position_writes = stored.position_writes.saturating_add(1);
            }
            stored.parts = parts;
            stored.parts_written_at = SharedHealth::now();
        }
        Ok(())
    }

    /// Restores the findings that earlier runs of the agent have stored. This blocks on the disk.
    pub(super) fn load(&self) {
        let accepted: AcceptedFindings = content_or_default(
            ACCEPTED_FINDINGS.read(Path::new(ACCEPTED_FINDINGS_PATH)),
            "previously accepted findings will raise alarms again",
        );
        let remembered: RememberedParts = content_or_default(
            HOST_PARTS.read(Path::new(HOST_PARTS_PATH)),
            "earlier findings about this host's parts are lost",
        );
        let machine = machine_uuid().unwrap_or_else(|_| remembered.machine.clone());
        let stored_machine =
            if remembered.machine.is_empty() { machine.clone() } else { remembered.machine.clone() };
        let now = SharedHealth::now();
        if stored_machine == machine {
            self.lock().restore_accepted(accepted.clone());
            self.lock().restore(remembered, now);
        } else {
            tracing::info!(
                "this host now runs on different hardware, so its earlier parts and findings were discarded"
            );
        }
        let parts = self.lock().remembered(&stored_machine);
        *lock(&self.0.stored) = Some(StoredState {
            machine,
            accepted,
            parts,
            parts_written_at: now,
            position_writes: 0,
            has_write_failed: false,
        });
        self.notify_changed();
    }
}

/// Returns the content of a file, or the default if the file is missing or unreadable. The latter is logged.
fn content_or_default<T: Default>(content: io::Result<Option<T>>, consequence: &str) -> T {
    match content {
        Ok(content) => content.unwrap_or_default(),
        Err(error) => {
            tracing::warn!("{consequence}: {error}");
            T::default()
        }
    }
}

fn write(format: Format, path: &str, content: &[u8]) -> io::Result<()> {
    format.check_file_version(Path::new(path))?;
    file::replace(Path::new(path), content, FileAccess::Private, Durability::PowerFailure)
}
