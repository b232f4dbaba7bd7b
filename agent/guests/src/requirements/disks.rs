//! The regular readings of all disks of this host's guests.
//!
//! One thread reads them in turn. While a reading hangs, each other disk gets a thread of its own, so that a disk is judged only by its
//! own answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use palisade_libvirt::definition::GuestDisk;
use palisade_os::sync::lock;

use super::reading::{StorageLocation, StorageReading, failure_of_open_files};
use crate::libvirt;

const READ_INTERVAL: Duration = Duration::from_secs(5);
/// A reading that takes longer holds up the others.
const SLOW: Duration = Duration::from_millis(500);
/// A disk counts as silent after this time.
const SILENT: Duration = Duration::from_secs(10);

/// A place that a guest needs.
#[derive(Clone, Debug)]
pub(crate) struct UsedStorage {
    pub(crate) location: StorageLocation,
    /// `None`: it is the guest's state.
    pub(crate) disk: Option<GuestDisk>,
    pub(crate) is_backing_file: bool,
    /// A hook of libvirt may make it just before the start. Then the other hosts cannot read it in advance.
    pub(crate) is_created_by_hook: bool,
}

#[derive(Default)]
struct Entry {
    /// When the last reading was begun.
    begun: Option<Instant>,
    is_busy: bool,
    /// Since when the readings have had no answer.
    asked: Option<Instant>,
    last: Option<StorageReading>,
    /// The guests that have needed it.
    users: BTreeSet<String>,
    /// Since when its answers have been faults.
    failed: Option<Instant>,
}

impl Entry {
    fn answer(&self) -> Option<StorageReading> {
        let silence = self.asked.map(|asked| asked.elapsed()).filter(|silence| *silence >= SILENT);
        silence.map(StorageReading::NoAnswerFor).or_else(|| self.last.clone())
    }

    fn is_faulty(&self) -> bool {
        self.answer().is_some_and(|answer| answer.fault().is_some())
    }
}

#[derive(Default)]
struct Known {
    /// By the name of the guest.
    used: BTreeMap<String, Vec<UsedStorage>>,
    entries: BTreeMap<StorageLocation, Entry>,
    due: Vec<StorageLocation>,
}

#[derive(Default)]
pub(crate) struct DiskMonitor {
    known: Mutex<Known>,
    /// Whether a thread calls [`Self::schedule_readings`] regularly. Otherwise no answer is used twice.
    is_followed: bool,
}

impl DiskMonitor {
    pub(crate) fn with_polling() -> Self {
        Self { is_followed: true, ..Self::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    /// Replaces the places of a guest that `is_replaced` accepts.
    pub(crate) fn watch(
        &self,
        domain: &str,
        is_replaced: impl Fn(&UsedStorage) -> bool,
        new: Vec<UsedStorage>,
    ) {
        let mut known = self.known();
        for used in &new {
            known.entries.entry(used.location.clone()).or_default().users.insert(domain.to_owned());
        }
        let all = known.used.entry(domain.to_owned()).or_default();
        all.retain(|used| !is_replaced(used));
        all.extend(new);
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(&str) -> bool) {
        self.known().used.retain(|domain, _| is_kept(domain));
    }

    /// The last answer. Without one, the disk is read now.
    pub(crate) fn last_reading(&self, place: &StorageLocation) -> StorageReading {
        let known = self.known().entries.get(place).filter(|_| self.is_followed).and_then(Entry::answer);
        known.unwrap_or_else(|| self.read(place).0)
    }

    /// The places of a guest, each with its last answer. This never waits for a storage.
    pub(crate) fn guest_readings(&self, domain: &str) -> Vec<(UsedStorage, StorageReading)> {
        let known = self.known();
        let all = known.used.get(domain).into_iter().flatten();
        all.filter_map(|used| Some((used.clone(), known.entries.get(&used.location)?.answer()?))).collect()
    }

    /// Whether the other hosts would have noticed by now if this disk failed for them too. They read the disks of a server in turn.
    pub(crate) fn is_long_standing_fault(&self, place: &StorageLocation) -> bool {
        let (known, StorageLocation::Network(remote)) = (self.known(), place) else { return true };
        let is_beside = |other: &StorageLocation| matches!(other, StorageLocation::Network(other) if other.storage_label == remote.storage_label);
        let working = known.entries.iter().filter(|(other, entry)| is_beside(other) && !entry.is_faulty());
        let round = READ_INTERVAL * u32::try_from(working.count()).unwrap_or(0);
        known
            .entries
            .get(place)
            .and_then(|entry| entry.failed.or(entry.asked))
            .is_some_and(|since| since.elapsed() >= round)
    }

    /// Returns the answer, and whether it is another one than before.
    pub(crate) fn read(&self, place: &StorageLocation) -> (StorageReading, bool) {
        let users = {
            let mut known = self.known();
            let (entry, now) = (known.entries.entry(place.clone()).or_default(), Instant::now());
            (entry.begun, entry.is_busy, entry.asked) = (Some(now), true, entry.asked.or(Some(now)));
            entry.users.clone()
        };
        let processes: Vec<u32> = users.iter().filter_map(|domain| libvirt::qemu_pid(domain)).collect();
        let mut answer = place.read(!processes.is_empty());
        if answer == StorageReading::Missing && matches!(place, StorageLocation::Path(_)) {
            answer = processes.into_iter().find_map(failure_of_open_files).unwrap_or(answer);
        }
        let mut known = self.known();
        let entry = known.entries.entry(place.clone()).or_default();
        let is_news = entry.answer().as_ref() != Some(&answer);
        entry.is_busy = false;
        entry.failed = answer.fault().and(entry.failed.or(entry.begun));
        if !matches!(answer, StorageReading::NoAnswerFor(_)) {
            (entry.asked, entry.last) = (None, Some(answer.clone()));
        }
        (answer, is_news)
    }

    /// Notes the readings that are due. Returns how many threads are to call [`Self::read_due`], and the guests with a lost disk.
    pub(crate) fn schedule_readings(&self) -> (usize, Vec<String>) {
        let known = &mut *self.known();
        known.entries.retain(|place, entry| {
            let mut of_users = entry.users.iter().filter_map(|domain| known.used.get(domain)).flatten();
            entry.is_busy || of_users.any(|used| used.location == *place)
        });
        let age = |entry: &Entry| entry.begun.map_or(Duration::MAX, |begun| begun.elapsed());
        // A network disk costs a process. So a server that works is asked for one of its disks at a time.
        let mut servers = BTreeMap::<&str, (Duration, bool)>::new();
        for (place, entry) in &known.entries {
            if let StorageLocation::Network(remote) = place {
                let (youngest, is_faulty) =
                    servers.entry(&remote.storage_label).or_insert((Duration::MAX, false));
                (*youngest, *is_faulty) = (age(entry).min(*youngest), *is_faulty || entry.is_faulty());
            }
        }
        let mut idle: Vec<_> = known.entries.iter().filter(|(_, entry)| !entry.is_busy).collect();
        idle.sort_by_key(|(_, entry)| entry.begun);
        idle.retain(|(place, entry)| match place {
            StorageLocation::Network(remote) => {
                servers.get_mut(remote.storage_label.as_str()).is_some_and(|(youngest, is_faulty)| {
                    age(entry) >= READ_INTERVAL
                        && (*is_faulty || (*youngest >= READ_INTERVAL && !std::mem::take(youngest).is_zero()))
                })
            }
            StorageLocation::Path(_) | StorageLocation::StateFile(_) => {
                age(entry) >= READ_INTERVAL || entry.is_faulty()
            }
        });
        known.due = idle.into_iter().rev().map(|(place, _)| place.clone()).collect();
        let is_held_up = known.entries.values().any(|entry| entry.is_busy && age(entry) >= SLOW);
        let is_lost = |entry: &&Entry| entry.answer().is_some_and(|answer| answer.is_lost());
        let concerned =
            known.entries.values().filter(is_lost).flat_map(|entry| entry.users.clone()).collect();
        (if is_held_up { known.due.len() } else { known.due.len().min(1) }, concerned)
    }

    /// Reads until nothing is due. `changed` gets each guest for which an answer has changed.
    pub(crate) fn read_due(&self, changed: impl Fn(&str)) {
        let next = || self.known().due.pop();
        while let Some(place) = next() {
            if self.read(&place).1 {
                let users = self.known().entries.get(&place).map(|entry| entry.users.clone());
                users.iter().flatten().for_each(|domain| changed(domain));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_libvirt::definition::NetworkDisk;

    use super::*;

    fn with(places: impl IntoIterator<Item = StorageLocation>) -> DiskMonitor {
        let disks = DiskMonitor::with_polling();
        let used = places.into_iter().map(|place| UsedStorage {
            location: place,
            disk: None,
            is_backing_file: false,
            is_created_by_hook: false,
        });
        disks.watch("erp", |_| true, used.collect());
        disks
    }

    #[test]
    fn a_disk_that_hangs_holds_up_no_other_one_and_is_not_asked_twice() {
        let places = ["/a", "/b", "/c"].map(|path| StorageLocation::Path(path.into()));
        let disks = with(places.clone());
        assert_eq!(disks.schedule_readings(), (1, Vec::new()));
        let begun = Some(Instant::now() - SILENT);
        disks.known().entries.insert(
            places[0].clone(),
            Entry {
                begun,
                asked: begun,
                is_busy: true,
                users: ["erp".to_owned()].into(),
                ..Entry::default()
            },
        );
        assert_eq!(disks.schedule_readings(), (2, vec!["erp".to_owned()]));
        assert!(
            matches!(disks.guest_readings("erp").as_slice(), [(used, StorageReading::NoAnswerFor(_))] if used.location == places[0])
        );
    }

    #[test]
    fn a_server_is_asked_for_all_its_disks_only_after_a_failure() {
        let disk = |name: &str| {
            StorageLocation::Network(NetworkDisk {
                storage_label: "nbd://nas".to_owned(),
                servers: Vec::new(),
                image_options: Some(name.to_owned()),
                secret: None,
            })
        };
        let unread = || Entry { users: ["erp".to_owned()].into(), ..Entry::default() };
        let disks = with(["a", "b", "c"].map(disk));
        for (last, due) in [(StorageReading::Readable, 0), (StorageReading::Failed(String::new()), 2)] {
            disks
                .known()
                .entries
                .insert(disk("a"), Entry { begun: Some(Instant::now()), last: Some(last), ..unread() });
            disks.schedule_readings();
            assert_eq!(disks.known().due.len(), due);
        }
        disks.known().entries.get_mut(&disk("a")).unwrap().failed = Some(Instant::now() - READ_INTERVAL);
        assert!(
            !disks.is_long_standing_fault(&disk("a")),
            "the other hosts may be reading the two other disks"
        );
        disks.known().entries.get_mut(&disk("b")).unwrap().last = Some(StorageReading::Missing);
        assert!(disks.is_long_standing_fault(&disk("a")));
        disks.known().entries.insert(disk("b"), unread());
        disks.known().entries.insert(disk("a"), unread());
        disks.schedule_readings();
        assert_eq!(disks.known().due.len(), 1);
    }
}
