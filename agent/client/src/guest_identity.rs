//! Finds the current libvirt name of a guest (a virtual machine), even if the guest has been renamed.
//!
//! The setting `domain` is the name that the guest had when it was added to the cluster. Palisade keeps the
//! guest's saved state and backups under that name. libvirt, however, names its files after the current name,
//! which `virsh domrename` changes. Each host therefore records the UUID from the guest's saved state, and
//! searches libvirt's files for that UUID. Reading the files works even if libvirt hangs.
//!
//! A guest without a recorded UUID, such as one with the setting `xml`, is identified by its name alone.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, SystemTime};

use palisade_libvirt::{DEFINITIONS_FOLDER, STATUS_FOLDER};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::sync::lock;
use serde::{Deserialize, Serialize};

use crate::format_versions::GUEST_STATE;

/// The parent of this host's per-guest folders, each of which is named after the setting `domain`.
pub const LOCAL_STATE_FOLDER: &str = "/var/lib/palisade/guests";
const RECORD_FILE: &str = "identity.json";
/// The age that a folder's modification time must have before it can be used to detect changes. Two changes
/// within one tick of the kernel's clock get the same modification time, so a very recent time could hide a
/// second change.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(100);

static LOCAL_LOOKUP: LazyLock<Mutex<GuestLookup>> = LazyLock::new(|| {
    Mutex::new(GuestLookup::new(
        LOCAL_STATE_FOLDER.as_ref(),
        [STATUS_FOLDER, DEFINITIONS_FOLDER].map(Path::new),
    ))
});

/// The identity of a guest, according to its saved state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestIdentity {
    /// The guest's UUID.
    pub uuid: String,
    /// The guest's name in the saved definition.
    pub name: String,
    /// Whether this host was the last to run the guest. An administrator may replace the guest with a new one
    /// of the same name only on that host.
    pub is_last_host: bool,
}

/// Returns the current libvirt name of the guest that is configured as `domain`.
///
/// If libvirt does not have the guest, the result is its recorded name. If an unrelated guest has taken that
/// name, the result is the UUID instead, which matches no guest's name.
#[must_use]
pub fn libvirt_name(domain: &str) -> String {
    lock(&LOCAL_LOOKUP).libvirt_name(domain)
}

/// Returns the UUID of the guest with this name in the local libvirt.
#[must_use]
pub fn uuid_of(libvirt_name: &str) -> Option<String> {
    let mut lookup = lock(&LOCAL_LOOKUP);
    lookup.refresh();
    lookup.uuid_of(libvirt_name).map(str::to_owned)
}

/// Records the identity of a guest. The guest's folder in [`LOCAL_STATE_FOLDER`] must exist.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn record(domain: &str, identity: &GuestIdentity) -> Result<(), String> {
    let path = record_path(LOCAL_STATE_FOLDER.as_ref(), domain);
    if GUEST_STATE.read(&path).ok().flatten().as_ref() == Some(identity) {
        return Ok(());
    }
    let bytes = GUEST_STATE.encode(identity).map_err(|error| error.to_string())?;
    // The record need not survive a power failure, because it is written again before the guest starts.
    file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash)
        .map_err(file::with_path(&path))
}

/// Removes the record of a guest, which is then identified by its name alone.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn forget(domain: &str) -> Result<(), String> {
    let path = record_path(LOCAL_STATE_FOLDER.as_ref(), domain);
    PrivateFiles.remove(&path).map_err(file::with_path(&path))
}

fn record_path(folder: &Path, domain: &str) -> PathBuf {
    folder.join(domain).join(RECORD_FILE)
}

/// A cache of the recorded identities and of libvirt's files.
///
/// SAFE-1 (no workload may run twice): a guest that is not found counts as stopped, and could be started
/// elsewhere. So the cached content stays in use while a file cannot be read.
struct GuestLookup {
    records_folder: PathBuf,
    records: BTreeMap<String, GuestIdentity>,
    /// libvirt's folder of running guests, followed by its folder of defined guests.
    folders: [LibvirtFolder; 2],
}

impl GuestLookup {
    fn new(records_folder: &Path, folders: [&Path; 2]) -> Self {
        Self {
            records_folder: records_folder.to_owned(),
            records: BTreeMap::new(),
            folders: folders.map(|path| LibvirtFolder {
                path: path.to_owned(),
                modified: None,
                guests: BTreeMap::new(),
            }),
        }
    }

    fn libvirt_name(&mut self, domain: &str) -> String {
        match GUEST_STATE.read(&record_path(&self.records_folder, domain)) {
            Ok(Some(identity)) => {
                self.records.insert(domain.to_owned(), identity);
            }
            Ok(None) => {
                self.records.remove(domain);
            }
            // Keep the cached record.
            Err(_) => {}
        }
        let Some(identity) = self.records.get(domain).cloned() else { return domain.to_owned() };

        self.refresh();
        let mut guests = self.folders.iter().flat_map(|folder| &folder.guests);
        if let Some((name, _)) = guests.find(|(_, guest)| guest.uuid == identity.uuid) {
            return name.clone();
        }
        if self.uuid_of(&identity.name).is_some() && !identity.is_last_host {
            // An unrelated guest uses the name on this host. Return the UUID, which is no guest's name.
            return identity.uuid;
        }
        identity.name
    }

    fn uuid_of(&self, name: &str) -> Option<&str> {
        self.folders.iter().find_map(|folder| Some(folder.guests.get(name)?.uuid.as_str()))
    }

    fn refresh(&mut self) {
        for folder in &mut self.folders {
            folder.refresh();
        }
    }
}

/// A folder in which libvirt keeps a file NAME.xml for each guest. libvirt changes a file by replacing it,
/// which also updates the folder's modification time.
struct LibvirtFolder {
    path: PathBuf,
    /// The folder's modification time, if `guests` is known to be up to date as of that time.
    modified: Option<SystemTime>,
    guests: BTreeMap<String, GuestFile>,
}

#[derive(Clone)]
struct GuestFile {
    stamp: FileStamp,
    uuid: String,
}

/// Identifies one version of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    ctime: i64,
    ctime_nsec: i64,
}

impl LibvirtFolder {
    fn refresh(&mut self) {
        let modified = fs::metadata(&self.path).and_then(|folder| folder.modified()).ok();
        if modified.is_some() && modified == self.modified {
            return;
        }
        let is_timestamp_reliable =
            modified.is_some_and(|time| time.elapsed().is_ok_and(|age| age > TIMESTAMP_RESOLUTION));
        let Ok(files) = file::list_names(&self.path) else { return };
        let names = files.iter().filter_map(|file| file.strip_suffix(".xml"));
        self.guests = names.filter_map(|name| Some((name.to_owned(), self.read_file(name)?))).collect();
        self.modified = if is_timestamp_reliable { modified } else { None };
    }

    /// Reads the file of the guest `name`. Returns the cached content if the file is unchanged or unreadable.
    fn read_file(&self, name: &str) -> Option<GuestFile> {
        let cached = self.guests.get(name);
        self.read_if_changed(name, cached).or_else(|| cached.cloned())
    }

    fn read_if_changed(&self, name: &str, cached: Option<&GuestFile>) -> Option<GuestFile> {
        let path = self.path.join(format!("{name}.xml"));
        let metadata = fs::metadata(&path).ok()?;
        let stamp =
            FileStamp { inode: metadata.ino(), ctime: metadata.ctime(), ctime_nsec: metadata.ctime_nsec() };
        if cached.is_some_and(|cached| cached.stamp == stamp) {
            return None;
        }
        let xml = fs::read_to_string(&path).ok()?;
        let uuid = palisade_libvirt::uuid_in_file(&xml)?.to_owned();
        Some(GuestFile { stamp, uuid })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_1_a_guest_is_found_by_its_uuid_under_any_name() {
        for (defined, is_last_host, expected) in [
            (&[("old", "ours")][..], true, "old"),
            (&[("new", "ours")], true, "new"),
            (&[("new", "ours"), ("old", "other")], true, "new"),
            (&[], false, "old"),
            // An administrator has replaced the guest on its host.
            (&[("old", "other")], true, "old"),
            (&[("old", "other")], false, "ours"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let [records, running, definitions] =
                ["records", "run", "etc"].map(|name| root.path().join(name));
            fs::create_dir_all(records.join("erp")).unwrap();
            fs::create_dir(&definitions).unwrap();
            let mut lookup = GuestLookup::new(&records, [&running, &definitions]);
            assert_eq!(lookup.libvirt_name("erp"), "erp");

            let identity = GuestIdentity { uuid: "ours".to_owned(), name: "old".to_owned(), is_last_host };
            fs::write(record_path(&records, "erp"), GUEST_STATE.encode(&identity).unwrap()).unwrap();
            assert_eq!(lookup.libvirt_name("erp"), "old");
            for (name, uuid) in defined {
                let xml = format!("<domain type='kvm'><name>{name}</name><uuid>{uuid}</uuid></domain>");
                fs::write(definitions.join(format!("{name}.xml")), xml).unwrap();
            }
            assert_eq!(lookup.libvirt_name("erp"), expected, "{defined:?}");

            fs::write(record_path(&records, "erp"), "damaged").unwrap();
            assert_eq!(lookup.libvirt_name("erp"), expected, "{defined:?}");
        }
    }
}
