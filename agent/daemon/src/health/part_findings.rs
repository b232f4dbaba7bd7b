//! The findings about this host's parts, as the agent shares and stores them. `rounds` brings the readings.
//!
//! The acceptances have a file of their own, which release 0.5 reads and writes too. Each file is written only when its content changes.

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

const ACCEPTED: &str = "/var/lib/palisade/accepted-findings.json";
const PARTS: &str = "/var/lib/palisade/host-parts.json";
/// Failback waits at most so long for the BMC's event log. That is enough for a second attempt at a remote BMC.
const EVENT_LOG_WAIT: Duration = Duration::secs(6 * 60);
/// Some BMCs log each login, so the position in their log changes all the time. Each agent stores only so many positions at once, and later
/// ones after [`POSITION_WRITE_PAUSE`]. An older position only means that harmless entries are read twice.
const PROMPT_POSITION_WRITES: u32 = 8;
const POSITION_WRITE_PAUSE: Duration = Duration::secs(6 * 3600);

/// The findings, for everything in the agent that shows them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartFindings(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    findings: Mutex<FindingTracker>,
    /// The name of this host, and whether its workloads leave by themselves.
    host: Mutex<(String, bool)>,
    /// The run loop reads them without the lock of the findings.
    alarms: watch::Sender<Vec<PartAlarm>>,
    /// Held while the files are written, so that an older state never replaces a newer one. `None` until the files have been read.
    stored: Mutex<Option<StoredState>>,
    event_log_deadline: Mutex<Time>,
}

/// What the files contain.
#[derive(Debug)]
struct StoredState {
    /// The UUID of this machine.
    machine: String,
    accepted: AcceptedFindings,
    parts: RememberedParts,
    parts_written_at: Time,
    position_writes: u32,
    has_write_failed: bool,
}

impl StoredState {
    fn needs_write(&self, parts: &RememberedParts) -> bool {
        let is_position_due = self.position_writes < PROMPT_POSITION_WRITES
            || SharedHealth::now() >= self.parts_written_at.after(POSITION_WRITE_PAUSE);
        !self.parts.has_same_parts(parts) || (is_position_due && self.parts.bmc_memory != parts.bmc_memory)
    }
}

impl PartFindings {
    /// Locks the findings. The caller must drop the guard at once.
    pub(crate) fn lock(&self) -> MutexGuard<'_, FindingTracker> {
        lock(&self.0.findings)
    }

    /// It changes with each result, also if the alarms stay the same.
    pub(crate) fn alarms(&self) -> watch::Receiver<Vec<PartAlarm>> {
        self.0.alarms.subscribe()
    }

    pub(super) fn configure(&self, host: String, drains: bool) {
        *lock(&self.0.host) = (host, drains);
        self.lock().make_all_due();
        self.notify_changed();
    }

    /// Tells the rest of the agent that the findings have changed.
    pub(super) fn notify_changed(&self) {
        let (host, drains) = lock(&self.0.host).clone();
        let alarms = self.lock().alarms(&host, drains, SharedHealth::now());
        self.0.alarms.send_replace(alarms);
    }

    /// Accepts the findings at a part, until the agent ends. [`Self::store`] makes that last.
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

    /// Writes what has changed. Waits for the disk.
    pub(crate) fn store(&self) -> io::Result<()> {
        match lock(&self.0.stored).as_mut() {
            Some(stored) => self.write_changes(stored),
            None => Err(io::Error::other(format!("{ACCEPTED} has not been read yet"))),
        }
    }

    /// Writes what has changed, in another thread. A disk that hangs keeps only one thread, and a failed write is repeated at the next call.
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
            // A result may arrive during the first write.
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
            write(ACCEPTED_FINDINGS, ACCEPTED, &ACCEPTED_FINDINGS.encode(&accepted)?)?;
            stored.accepted = accepted;
        }
        if stored.needs_write(&parts) {
            write(HOST_PARTS, PARTS, &HOST_PARTS.encode(&parts)?)?;
            if stored.parts.has_same_parts(&parts) {
                stored.position_writes = stored.position_writes.saturating_add(1);
            }
            stored.parts = parts;
            stored.parts_written_at = SharedHealth::now();
        }
        Ok(())
    }

    /// Takes over what earlier agents have stored. Waits for the disk.
    pub(super) fn load(&self) {
        let accepted: AcceptedFindings = or_warn(
            ACCEPTED_FINDINGS.read(Path::new(ACCEPTED)),
            "findings that were accepted raise alarms again",
        );
        let remembered: RememberedParts =
            or_warn(HOST_PARTS.read(Path::new(PARTS)), "earlier findings about this host's parts are lost");
        let machine = machine_uuid().unwrap_or_else(|_| remembered.machine.clone());
        let stored_machine =
            if remembered.machine.is_empty() { machine.clone() } else { remembered.machine.clone() };
        let now = SharedHealth::now();
        if stored_machine == machine {
            self.lock().restore_accepted(accepted.clone());
            self.lock().restore(remembered, now);
        } else {
            tracing::info!(
                "this host runs on another machine now, so its earlier parts and findings are forgotten"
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

fn or_warn<T: Default>(read: io::Result<Option<T>>, consequence: &str) -> T {
    read.inspect_err(|error| tracing::warn!("{consequence}: {error}")).ok().flatten().unwrap_or_default()
}

fn write(format: Format, path: &str, content: &[u8]) -> io::Result<()> {
    format.check_file_version(Path::new(path))?;
    file::replace(Path::new(path), content, FileAccess::Private, Durability::PowerFailure)
}
