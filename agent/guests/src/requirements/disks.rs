//! Periodically reads the disks of all guests on this host, and remembers the results.
//!
//! Normally one thread reads the disks in turn. While a reading hangs, every other disk gets a thread of its
//! own, so that one hung disk does not make the others appear unresponsive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use palisade_libvirt::definition::GuestDisk;
use palisade_os::sync::lock;

use super::reading::{StorageLocation, StorageReading, Usage, failure_of_open_files};
use crate::libvirt;

const READ_INTERVAL: Duration = Duration::from_secs(5);
/// A reading that takes longer than this is assumed to block the readings that follow it.
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(500);
/// A disk that has not answered for this long is reported as hung.
const NO_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A disk, backing file or state file that a guest needs.
#[derive(Clone, Debug)]
pub(crate) struct UsedStorage {
    pub(crate) location: StorageLocation,
    /// `None` for the guest's state file.
    pub(crate) disk: Option<GuestDisk>,
    pub(crate) is_backing_file: bool,
    /// Whether a libvirt hook may create the device just before the start, so that other hosts cannot check
    /// it in advance.
    pub(crate) is_created_by_hook: bool,
}

#[derive(Default)]
struct MonitoredDisk {
    last_started_at: Option<Instant>,
    is_busy: bool,
    /// The start of the oldest reading that has had no answer.
    waiting_since: Option<Instant>,
    last_reading: Option<StorageReading>,
    /// The guests that have used the disk.
    users: BTreeSet<String>,
    failing_since: Option<Instant>,
}

impl MonitoredDisk {
    fn current_reading(&self) -> Option<StorageReading> {
        match self.waiting_since.map(|since| since.elapsed()) {
            Some(waiting_time) if waiting_time >= NO_ANSWER_TIMEOUT => {
                Some(StorageReading::NoAnswerFor(waiting_time))
            }
            Some(_) | None => self.last_reading.clone(),
        }
    }

    fn time_since_reading(&self) -> Duration {
        self.last_started_at.map_or(Duration::MAX, |started_at| started_at.elapsed())
    }

    fn is_lost(&self) -> bool {
        self.current_reading().is_some_and(|reading| reading.is_lost())
    }

    fn is_faulty(&self) -> bool {
        self.current_reading().is_some_and(|reading| reading.fault().is_some())
    }
}

#[derive(Default)]
struct MonitorState {
    /// The storage that each guest needs, by the guest's name.
    used: BTreeMap<String, Vec<UsedStorage>>,
    entries: BTreeMap<StorageLocation, MonitoredDisk>,
    /// The disks that are waiting to be read. The last one is read first.
    due: Vec<StorageLocation>,
}

/// The condition of all monitored disks on one network server.
struct ServerSummary {
    time_since_reading: Duration,
    is_faulty: bool,
}

impl MonitorState {
    fn forget_unused_disks(&mut self) {
        self.entries.retain(|location, entry| {
            let mut used_storage = entry.users.iter().filter_map(|domain| self.used.get(domain)).flatten();
            entry.is_busy || used_storage.any(|used| used.location == *location)
        });
    }

    fn summarize_servers(&self) -> BTreeMap<&str, ServerSummary> {
        let mut servers = BTreeMap::new();
        for (location, entry) in &self.entries {
            let StorageLocation::Network(disk) = location else { continue };
            let server = servers
                .entry(disk.storage_label.as_str())
                .or_insert(ServerSummary { time_since_reading: Duration::MAX, is_faulty: false });
            server.time_since_reading = server.time_since_reading.min(entry.time_since_reading());
            server.is_faulty |= entry.is_faulty();
        }
        servers
    }

    /// Lists the disks that should be read now, with the one that has waited longest at the end.
    fn find_due_disks(&self) -> Vec<StorageLocation> {
        let mut servers = self.summarize_servers();
        let mut idle: Vec<_> = self.entries.iter().filter(|(_, entry)| !entry.is_busy).collect();
        idle.sort_by_key(|(_, entry)| entry.last_started_at);

        let mut due = Vec::new();
        for (location, entry) in idle {
            let is_outdated = entry.time_since_reading() >= READ_INTERVAL;
            let StorageLocation::Network(disk) = location else {
                if is_outdated || entry.is_faulty() {
                    due.push(location.clone());
                }
                continue;
            };
            // Reading a network disk requires starting a process, so only one disk of a healthy server is
            // read per interval.
            if is_outdated
                && let Some(server) = servers.get_mut(disk.storage_label.as_str())
                && (server.is_faulty || server.time_since_reading >= READ_INTERVAL)
            {
                server.time_since_reading = Duration::ZERO;
                due.push(location.clone());
            }
        }
        due.reverse();
        due
    }
}

#[derive(Default)]
pub(crate) struct DiskMonitor {
    state: Mutex<MonitorState>,
    /// Whether a thread calls [`Self::schedule_readings`] periodically. If not, old readings are never
    /// reused.
    is_polled: bool,
}

impl DiskMonitor {
    pub(crate) fn with_polling() -> Self {
        Self { is_polled: true, ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, MonitorState> {
        lock(&self.state)
    }

    /// Starts monitoring the `new` storage for a guest, in place of the entries that `is_replaced` selects.
    pub(crate) fn watch(
        &self,
        domain: &str,
        is_replaced: impl Fn(&UsedStorage) -> bool,
        new: Vec<UsedStorage>,
    ) {
        let mut state = self.state();
        for used in &new {
            state.entries.entry(used.location.clone()).or_default().users.insert(domain.to_owned());
        }
        let guest_storage = state.used.entry(domain.to_owned()).or_default();
        guest_storage.retain(|used| !is_replaced(used));
        guest_storage.extend(new);
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(&str) -> bool) {
        self.state().used.retain(|domain, _| is_kept(domain));
    }

    /// Returns the latest periodic reading. If there is none, the disk is read now.
    pub(crate) fn last_reading(&self, location: &StorageLocation) -> StorageReading {
        let cached = self.state().entries.get(location).and_then(MonitoredDisk::current_reading);
        match cached {
            Some(reading) if self.is_polled => reading,
            Some(_) | None => self.read(location).0,
        }
    }

    /// Returns the latest reading of each location that a guest uses. This never waits for the storage.
    pub(crate) fn guest_readings(&self, domain: &str) -> Vec<(UsedStorage, StorageReading)> {
        let state = self.state();
        let guest_storage = state.used.get(domain).into_iter().flatten();
        guest_storage
            .filter_map(|used| Some((used.clone(), state.entries.get(&used.location)?.current_reading()?)))
            .collect()
    }

    /// Whether this disk has been failing for long enough that the other hosts would have noticed the same
    /// failure. Each host reads only one disk of a network server per interval, so for a network disk this
    /// takes one interval for each healthy disk on that server.
    pub(crate) fn is_long_standing_fault(&self, location: &StorageLocation) -> bool {
        let state = self.state();
        let StorageLocation::Network(disk) = location else { return true };
        let is_on_same_server = |other: &StorageLocation| matches!(other, StorageLocation::Network(other) if other.storage_label == disk.storage_label);
        let healthy_disks =
            state.entries.iter().filter(|(other, entry)| is_on_same_server(other) && !entry.is_faulty());
        let time_to_read_all = READ_INTERVAL * u32::try_from(healthy_disks.count()).unwrap_or(0);
        let fault_began_at =
            state.entries.get(location).and_then(|entry| entry.failing_since.or(entry.waiting_since));
        fault_began_at.is_some_and(|since| since.elapsed() >= time_to_read_all)
    }

    /// Reads a disk now. Returns the reading, and whether it differs from the previous one.
    pub(crate) fn read(&self, location: &StorageLocation) -> (StorageReading, bool) {
        let users = {
            let mut state = self.state();
            let entry = state.entries.entry(location.clone()).or_default();
            let now = Instant::now();
            entry.last_started_at = Some(now);
            entry.is_busy = true;
            entry.waiting_since.get_or_insert(now);
            entry.users.clone()
        };

        let qemu_pids: Vec<u32> = users.iter().filter_map(|domain| libvirt::qemu_pid(domain)).collect();
        let mut reading = location.read(if qemu_pids.is_empty() { Usage::Idle } else { Usage::InUse });
        // A path can disappear because its storage has failed. The guest's open files reveal that.
        if reading == StorageReading::Missing && matches!(location, StorageLocation::Path(_)) {
            reading = qemu_pids.into_iter().find_map(failure_of_open_files).unwrap_or(reading);
        }

        let mut state = self.state();
        let entry = state.entries.entry(location.clone()).or_default();
        let has_changed = entry.current_reading().as_ref() != Some(&reading);
        entry.is_busy = false;
        entry.failing_since =
            if reading.fault().is_some() { entry.failing_since.or(entry.last_started_at) } else { None };
        if !matches!(reading, StorageReading::NoAnswerFor(_)) {
            entry.waiting_since = None;
            entry.last_reading = Some(reading.clone());
        }
        (reading, has_changed)
    }

    /// Queues the readings that are due. Returns how many threads should call [`Self::read_due`], and the
    /// guests that have lost a disk.
    pub(crate) fn schedule_readings(&self) -> (usize, Vec<String>) {
        let mut state = self.state();
        state.forget_unused_disks();
        state.due = state.find_due_disks();

        let is_blocked = state
            .entries
            .values()
            .any(|entry| entry.is_busy && entry.time_since_reading() >= SLOW_READ_THRESHOLD);
        let thread_count = if is_blocked { state.due.len() } else { state.due.len().min(1) };
        let lost_disks = state.entries.values().filter(|entry| entry.is_lost());
        (thread_count, lost_disks.flat_map(|entry| entry.users.clone()).collect())
    }

    /// Reads disks until the queue is empty, and calls `on_change` for each guest whose disk has a new
    /// result.
    pub(crate) fn read_due(&self, on_change: impl Fn(&str)) {
        // The closure releases the lock before the disk is read.
        let next_due = || self.state().due.pop();
        while let Some(location) = next_due() {
            let (_, has_changed) = self.read(&location);
            if has_changed {
                let users = self.state().entries.get(&location).map(|entry| entry.users.clone());
                for domain in users.unwrap_or_default() {
                    on_change(&domain);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_libvirt::definition::NetworkDisk;

    use super::*;

    fn monitor_for(locations: impl IntoIterator<Item = StorageLocation>) -> DiskMonitor {
        let disks = DiskMonitor::with_polling();
        let used = locations.into_iter().map(|location| UsedStorage {
            location,
            disk: None,
            is_backing_file: false,
            is_created_by_hook: false,
        });
        disks.watch("erp", |_| true, used.collect());
        disks
    }

    #[test]
    fn hung_disk_blocks_no_other_disk_and_is_not_read_twice() {
        let locations = ["/a", "/b", "/c"].map(|path| StorageLocation::Path(path.into()));
        let disks = monitor_for(locations.clone());
        assert_eq!(disks.schedule_readings(), (1, Vec::new()));
        let last_started_at = Some(Instant::now() - NO_ANSWER_TIMEOUT);
        disks.state().entries.insert(
            locations[0].clone(),
            MonitoredDisk {
                last_started_at,
                waiting_since: last_started_at,
                is_busy: true,
                users: ["erp".to_owned()].into(),
                ..MonitoredDisk::default()
            },
        );
        assert_eq!(disks.schedule_readings(), (2, vec!["erp".to_owned()]));
        assert!(
            matches!(disks.guest_readings("erp").as_slice(), [(used, StorageReading::NoAnswerFor(_))] if used.location == locations[0])
        );
    }

    #[test]
    fn failure_triggers_reads_of_all_disks_on_the_server() {
        let disk = |name: &str| {
            StorageLocation::Network(NetworkDisk {
                storage_label: "nbd://nas".to_owned(),
                servers: Vec::new(),
                image_options: Some(name.to_owned()),
                secret: None,
            })
        };
        let unread = || MonitoredDisk { users: ["erp".to_owned()].into(), ..MonitoredDisk::default() };
        let disks = monitor_for(["a", "b", "c"].map(disk));
        for (last_reading, due) in [(StorageReading::Readable, 0), (StorageReading::Failed(String::new()), 2)]
        {
            disks.state().entries.insert(
                disk("a"),
                MonitoredDisk {
                    last_started_at: Some(Instant::now()),
                    last_reading: Some(last_reading),
                    ..unread()
                },
            );
            disks.schedule_readings();
            assert_eq!(disks.state().due.len(), due);
        }
        disks.state().entries.get_mut(&disk("a")).unwrap().failing_since =
            Some(Instant::now() - READ_INTERVAL);
        assert!(
            !disks.is_long_standing_fault(&disk("a")),
            "the other hosts may be reading the two other disks"
        );
        disks.state().entries.get_mut(&disk("b")).unwrap().last_reading = Some(StorageReading::Missing);
        assert!(disks.is_long_standing_fault(&disk("a")));
        disks.state().entries.insert(disk("b"), unread());
        disks.state().entries.insert(disk("a"), unread());
        disks.schedule_readings();
        assert_eq!(disks.state().due.len(), 1);
    }
}
