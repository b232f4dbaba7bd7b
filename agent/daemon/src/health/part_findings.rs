//! The findings about this host's parts, as the agent shares and stores them. `rounds` brings the readings.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use palisade_client::format_versions::ACCEPTED_FINDINGS;
use palisade_client::health::{FindingTracker, PartAlarm, PartReading};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::sync::lock;
use tokio::sync::watch;

use super::SharedHealth;

const ACCEPTED: &str = "/var/lib/palisade/accepted-findings.json";
/// The state of all parts, for the next agent of this boot.
const OF_THIS_BOOT: &str = "/run/palisade/health/findings.json";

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
    /// Held while the acceptances are written, so that an older list never replaces a newer one.
    writing: Mutex<()>,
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

    /// Accepts the findings at a part, until the agent ends. [`Self::store_accepted`] makes that last.
    pub(crate) fn accept(&self, id: &str) -> Result<Vec<PartReading>, String> {
        let accepted = self.lock().accept(id, SharedHealth::now())?;
        self.notify_changed();
        self.store_for_this_boot();
        Ok(accepted)
    }

    /// Waits for the disk.
    pub(crate) fn store_accepted(&self) -> io::Result<()> {
        let _writing = lock(&self.0.writing);
        let content = ACCEPTED_FINDINGS.encode(self.lock().accepted())?;
        ACCEPTED_FINDINGS.check_file_version(Path::new(ACCEPTED))?;
        file::replace(Path::new(ACCEPTED), &content, FileAccess::Private, Durability::PowerFailure)
    }

    /// /run is in memory. If it is full, the next agent confirms the findings anew.
    pub(super) fn store_for_this_boot(&self) {
        let Ok(content) = serde_json::to_vec(&*self.lock()) else { return };
        drop(file::replace(Path::new(OF_THIS_BOOT), &content, FileAccess::Private, Durability::ProcessCrash));
    }

    /// Takes over what earlier agents have stored. Waits for the disk.
    pub(super) fn load(&self) {
        // Another version may have written it, whose findings are confirmed anew.
        let earlier = file::read_if_exists(Path::new(OF_THIS_BOOT)).ok().flatten();
        if let Some(earlier) = earlier.and_then(|content| serde_json::from_slice(&content).ok()) {
            *self.lock() = earlier;
        }
        match ACCEPTED_FINDINGS.read(Path::new(ACCEPTED)) {
            Ok(accepted) => self.lock().restore_accepted(accepted.unwrap_or_default()),
            Err(error) => tracing::warn!("findings that were accepted raise alarms again: {error}"),
        }
        self.notify_changed();
    }
}
