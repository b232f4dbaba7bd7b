//! Finds the name that a protected guest has in this host's libvirt now.
//!
//! The setting `domain` is the name that the guest had when it was added. Its saved state and its backups stay under that name. libvirt
//! names all its files after the present name, which `virsh domrename` changes. So each host records the UUID from the guest's saved state,
//! and looks that UUID up in libvirt's files. This needs no answer of libvirt, which may hang.
//!
//! A guest without a record, such as one with the setting `xml`, is known by its name alone.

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

/// This host keeps a folder for each guest here, named after the setting `domain`.
pub const LOCAL_STATE_FOLDER: &str = "/var/lib/palisade/guests";
const RECORD_FILE: &str = "identity.json";
/// Two changes of a folder within one tick of the kernel's clock leave the same time on it. So a younger time proves nothing.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(100);

static THIS_HOST: LazyLock<Mutex<GuestLookup>> = LazyLock::new(|| {
    Mutex::new(GuestLookup::new(
        LOCAL_STATE_FOLDER.as_ref(),
        [STATUS_FOLDER, DEFINITIONS_FOLDER].map(Path::new),
    ))
});

/// What the saved state of a guest says about its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestIdentity {
    /// Its UUID.
    pub uuid: String,
    /// Its name in the saved definition.
    pub name: String,
    /// Whether this host has run it last. Only there can an administrator replace it with a new guest of the same name.
    pub is_last_host: bool,
}

/// The name in libvirt of the guest with this setting `domain`. If libvirt does not have the guest, it has no guest with the returned name.
#[must_use]
pub fn libvirt_name(domain: &str) -> String {
    lock(&THIS_HOST).libvirt_name(domain)
}

/// The UUID of the guest that has this name in this host's libvirt.
#[must_use]
pub fn uuid_of(libvirt_name: &str) -> Option<String> {
    let mut lookup = lock(&THIS_HOST);
    lookup.refresh();
    lookup.uuid_of(libvirt_name).map(str::to_owned)
}

/// Records the identity of a guest whose folder below [`LOCAL_STATE_FOLDER`] exists.
///
/// # Errors
/// This host's disk takes no file.
pub fn record(domain: &str, identity: &GuestIdentity) -> Result<(), String> {
    let path = record_path(LOCAL_STATE_FOLDER.as_ref(), domain);
    if GUEST_STATE.read(&path).ok().flatten().as_ref() == Some(identity) {
        return Ok(());
    }
    let bytes = GUEST_STATE.encode(identity).map_err(|error| error.to_string())?;
    // After a power failure, the record is written again before the guest starts.
    file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash)
        .map_err(file::with_path(&path))
}

/// Removes the record of a guest, which is known by its name from now on.
///
/// # Errors
/// The file cannot be removed.
pub fn forget(domain: &str) -> Result<(), String> {
    let path = record_path(LOCAL_STATE_FOLDER.as_ref(), domain);
    PrivateFiles.remove(&path).map_err(file::with_path(&path))
}

fn record_path(folder: &Path, domain: &str) -> PathBuf {
    folder.join(domain).join(RECORD_FILE)
}

/// SAFE-1: what was read last stays in use while a file cannot be read, because a guest that is not found counts as stopped.
struct GuestLookup {
    records_folder: PathBuf,
    records: BTreeMap<String, GuestIdentity>,
    /// The running guests, and then the defined ones.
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
            Ok(Some(identity)) => drop(self.records.insert(domain.to_owned(), identity)),
            Ok(None) => drop(self.records.remove(domain)),
            Err(_) => {}
        }
        let Some(identity) = self.records.get(domain).cloned() else { return domain.to_owned() };
        self.refresh();
        let mut guests = self.folders.iter().flat_map(|folder| &folder.guests);
        if let Some((name, _)) = guests.find(|(_, guest)| guest.uuid == identity.uuid) {
            return name.clone();
        }
        if self.uuid_of(&identity.name).is_some() && !identity.is_last_host {
            // Another guest has its name here. The UUID serves as a name that no guest has.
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

/// A folder in which libvirt has a file NAME.xml for each guest. libvirt replaces a file to change it, which also changes the folder.
struct LibvirtFolder {
    path: PathBuf,
    /// The time of the folder's last change, if `guests` is known to include that change.
    modified: Option<SystemTime>,
    guests: BTreeMap<String, GuestFile>,
}

#[derive(Clone)]
struct GuestFile {
    /// The inode, and the time of its last change.
    stamp: (u64, i64, i64),
    uuid: String,
}

impl LibvirtFolder {
    fn refresh(&mut self) {
        let modified = fs::metadata(&self.path).and_then(|folder| folder.modified()).ok();
        if modified.is_some() && modified == self.modified {
            return;
        }
        let is_settled =
            modified.is_some_and(|time| time.elapsed().is_ok_and(|age| age > TIMESTAMP_RESOLUTION));
        let Ok(files) = file::list_names(&self.path) else { return };
        let names = files.iter().filter_map(|file| file.strip_suffix(".xml"));
        self.guests = names.filter_map(|name| Some((name.to_owned(), self.read_file(name)?))).collect();
        self.modified = if is_settled { modified } else { None };
    }

    fn read_file(&self, name: &str) -> Option<GuestFile> {
        let path = self.path.join(format!("{name}.xml"));
        let known = self.guests.get(name);
        let read = || {
            let found = fs::metadata(&path).ok()?;
            let stamp = (found.ino(), found.ctime(), found.ctime_nsec());
            if known.is_some_and(|known| known.stamp == stamp) {
                return None;
            }
            let uuid = palisade_libvirt::uuid_in_file(&fs::read_to_string(&path).ok()?)?.to_owned();
            Some(GuestFile { stamp, uuid })
        };
        read().or_else(|| known.cloned())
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
