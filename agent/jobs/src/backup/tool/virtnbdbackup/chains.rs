//! The layout of a virtnbdbackup repository, and the rules for changing it.
//!
//! Each *chain* (a full backup with its increments) is a folder. Next to virtnbdbackup's own files, it has a
//! *manifest* `palisade-N.json` for each complete backup, and the file `palisade-maker`, which names the
//! cluster that owns the chain. Palisade never changes the chain of another cluster.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use palisade_client::format_versions::GUEST_REPOSITORY;
use palisade_libvirt::backup_xml;
use palisade_os::destroy::{self, OwnershipCheck as _, remove_empty_folder};
use palisade_os::file::{self, Durability, FileAccess, ReadError};
use serde::{Deserialize, Serialize};

use super::manifest::{BackupManifest, is_contained_path};
use super::{blocks, names};
use crate::backup::tool::RepositoryIdentity;
use crate::backup::{BackupOrigin, SnapshotOwner};
use crate::failure::JobFailure;
use crate::{time, with_path};

/// Holds the id of the repository.
const IDENTITY_FILE: &str = "palisade-repository";
const ORIGIN_FILE: &str = "palisade-maker";
/// Release 0.3.0 may have left an incomplete manifest under this name.
const LEGACY_PENDING_MANIFEST_FILE: &str = "palisade-new";
/// Release 0.3.0 used this file to decide whether it could continue a chain.
const LEGACY_GUEST_FILE: &str = "palisade-guest";
/// The subfolder of a chain in which virtnbdbackup keeps the libvirt checkpoints.
const CHECKPOINTS_FOLDER: &str = "checkpoints";

/// All chains of one backup in one repository.
pub(super) struct ChainRepository<'a> {
    pub(super) root: PathBuf,
    pub(super) backup_name: &'a str,
    pub(super) domain: &'a str,
    /// This cluster and host.
    pub(super) local_origin: &'a BackupOrigin,
    /// The machine ids of this cluster's hosts.
    pub(super) machine_ids: &'a BTreeSet<String>,
}

/// The content of [`ORIGIN_FILE`].
#[derive(Serialize, Deserialize)]
struct ChainOrigin {
    #[serde(flatten)]
    origin: BackupOrigin,
    /// The name of the chain's folder. If an administrator copies the chain under another name, this no
    /// longer matches, so the copy is never deleted.
    chain: String,
}

impl ChainRepository<'_> {
    pub(super) fn identity(&self) -> Result<RepositoryIdentity, String> {
        let path = self.root.join(IDENTITY_FILE);
        check_format(&path)?;
        let id = match fs::read_to_string(&path) {
            Ok(text) => text.trim().to_owned(),
            Err(error) if [ErrorKind::NotFound, ErrorKind::InvalidData].contains(&error.kind()) => {
                String::new()
            }
            Err(error) => return Err(with_path(&path)(error)),
        };
        if !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(RepositoryIdentity::Id(id));
        }

        // A directory without backups counts as missing, because it may be a mount point with nothing
        // mounted.
        for chain in file::list_names(&self.root)? {
            if !self.backup_numbers(&chain)?.is_empty() {
                return Ok(RepositoryIdentity::WithoutId);
            }
        }
        Ok(RepositoryIdentity::Missing)
    }

    /// Creates the repository, or gives an id to one that has none.
    pub(super) fn create(&self) -> Result<(), String> {
        if let RepositoryIdentity::Id(_) = self.identity()? {
            return Ok(());
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.root)
            .map_err(with_path(&self.root))?;
        write_durably(&self.root, IDENTITY_FILE, format!("{:032x}\n", random_u128()?).as_bytes())
    }

    pub(super) fn folder(&self, chain: &str) -> PathBuf {
        self.root.join(chain)
    }

    /// Returns the names of all entries in the repository. Not all of them have to be chains.
    pub(super) fn chain_names(&self) -> Result<Vec<String>, String> {
        if self.identity()? == RepositoryIdentity::Missing {
            return Err(format!(
                "the repository {} is missing. If it is new, run `palisade backup run {} --init`. Otherwise mount it: all hosts need the same directory",
                self.root.display(),
                self.backup_name
            ));
        }
        list_existing_folder(&self.root)
    }

    pub(super) fn origin(&self, chain: &str) -> Option<BackupOrigin> {
        let record: ChainOrigin = GUEST_REPOSITORY.read(&self.folder(chain).join(ORIGIN_FILE)).ok()??;
        if record.chain == chain { Some(record.origin) } else { None }
    }

    /// Fails if the chain has files in the format of a newer Palisade release.
    pub(super) fn check_formats(&self, chain: &str) -> Result<(), String> {
        let names = self
            .backup_numbers(chain)?
            .into_iter()
            .map(manifest_file_name)
            .chain([ORIGIN_FILE, super::blocks::BLOCK_MAP_FILE].map(str::to_owned));
        names.map(|name| self.folder(chain).join(name)).try_for_each(|path| check_format(&path))
    }

    /// Whether a current host of this cluster started the chain. The name of the cluster is not enough,
    /// because a clone of the cluster may be writing to the same repository.
    pub(super) fn is_own(&self, chain: &str) -> bool {
        self.origin(chain).is_some_and(|origin| {
            origin.owner(&self.local_origin.cluster, self.machine_ids) == SnapshotOwner::Own
        })
    }

    pub(super) fn write_origin(&self, chain: &str) -> Result<(), String> {
        let record = ChainOrigin { origin: self.local_origin.clone(), chain: chain.to_owned() };
        write_durably(
            &self.folder(chain),
            ORIGIN_FILE,
            serde_json::json!(GUEST_REPOSITORY.versioned(&record)).to_string().as_bytes(),
        )
    }

    /// Returns a name for a new chain. A random suffix keeps it unique even if a clock is wrong.
    pub(super) fn new_chain_name(started_at: SystemTime) -> Result<String, String> {
        Ok(format!("{}-{:08x}", time::format_utc(started_at).replace(':', ""), random_u128()? as u32))
    }

    /// Creates the folder of a chain, unless this cluster has already done so.
    pub(super) fn create_chain(&self, chain: &str) -> Result<(), String> {
        let folder = self.folder(chain);
        if self.is_own(chain) {
            return Ok(());
        }
        fs::DirBuilder::new().mode(0o700).create(&folder).map_err(with_path(&folder))?;
        self.write_origin(chain).inspect_err(|_| drop(remove_empty_folder(&folder)))
    }

    /// Returns the numbers of a chain's manifests in ascending order.
    pub(super) fn backup_numbers(&self, chain: &str) -> Result<Vec<u32>, String> {
        // The entry may be a plain file, or another user's folder such as `lost+found`.
        let names = file::list_names(&self.folder(chain))
            .or_else(ReadError::default_if_not_folder)
            .or_else(ReadError::default_if_denied)?;
        Ok(manifest_numbers(&names))
    }

    pub(super) fn read_manifest(&self, chain: &str, number: u32) -> Result<BackupManifest, JobFailure> {
        BackupManifest::load(&self.folder(chain).join(manifest_file_name(number)))
    }

    /// Derives the time and the disks of a backup from its copy of the guest's libvirt XML, if the manifest
    /// is damaged.
    pub(super) fn recover_metadata(&self, chain: &str, number: u32) -> Option<(SystemTime, Vec<PathBuf>)> {
        let paths =
            [Some(number), None].map(|number| self.folder(chain).join(names::domain_xml_file(number)));
        let path = paths.iter().find(|path| path.exists())?;
        let disks = backup_xml::file_disks_to_save(&fs::read_to_string(path).ok()?).ok()?.0;
        let files: Vec<_> = disks.into_iter().map(|disk| disk.file).collect();
        if files.is_empty() || !files.iter().all(|file| is_contained_path(file)) {
            return None;
        }
        let time = fs::metadata(path).ok()?.modified().ok()?;
        Some((time, files))
    }

    /// Returns the folder and the manifest of the backup with an id such as `CHAIN/2`.
    pub(super) fn find_backup(&self, id: &str) -> Result<(PathBuf, BackupManifest), JobFailure> {
        let (chain, number) =
            split_backup_id(id).ok_or_else(|| format!("{id} is not the name of a backup"))?;
        Ok((self.folder(chain), self.read_manifest(chain, number)?))
    }

    /// Marks a backup as complete by writing its manifest. The backup's files are flushed to disk first.
    pub(super) fn add_manifest(
        &self,
        chain: &str,
        number: u32,
        manifest: &BackupManifest,
    ) -> Result<(), String> {
        let folder = self.folder(chain);
        for path in manifest.files.iter().map(|name| folder.join(name)) {
            File::open(&path).and_then(|file| file.sync_all()).map_err(with_path(&path))?;
        }
        write_durably(
            &folder,
            &manifest_file_name(number),
            &GUEST_REPOSITORY.encode(manifest).map_err(|error| error.to_string())?,
        )?;
        File::open(&self.root).and_then(|root| root.sync_all()).map_err(with_path(&self.root))
    }

    /// SAFE-14: returns permission to delete the chain's files. Fails unless the chain names this cluster as
    /// its origin.
    pub(super) fn verify_ownership(&self, chain: &str) -> Result<OwnChain, String> {
        let folder = self.folder(chain);
        if self.origin(chain).is_some_and(|origin| origin.cluster == self.local_origin.cluster) {
            Ok(OwnChain(folder))
        } else {
            Err(format!(
                "{} is not marked as belonging to this cluster, so it was not deleted",
                folder.display()
            ))
        }
    }

    /// Removes a chain of this cluster, but keeps any files that an administrator has put into its folder.
    ///
    /// The manifests are removed first, newest first, and the origin file last. So after an interruption,
    /// either the older backups are still complete, or [`Self::remove_unfinished`] removes the rest.
    pub(super) fn remove(&self, chain: &str) -> Result<(), String> {
        let folder = self.folder(chain);
        self.check_formats(chain)?;
        let own_chain = self.verify_ownership(chain)?;
        let names = list_existing_folder(&folder)?;

        let xml_files: Vec<_> =
            names.iter().filter(|name| names::is_domain_xml_file(name)).cloned().collect();
        // The names of the saved firmware and kernel files are only known from the libvirt XML. If the XML is
        // unreadable, those files are kept.
        let boot_files_in =
            |name| backup_xml::boot_files(&fs::read_to_string(folder.join(name)).unwrap_or_default());
        let mut boot_files: Vec<String> = xml_files.iter().flat_map(boot_files_in).collect();
        boot_files.dedup();

        let manifests = manifest_numbers(&names).into_iter().rev().map(manifest_file_name);
        let data_files = names.iter().filter(|name| {
            names::is_backup_file(name, self.domain, &boot_files) && !names::is_domain_xml_file(name)
        });
        let checkpoints = file::list_names(&folder.join(CHECKPOINTS_FOLDER))?.into_iter();
        let checkpoints = checkpoints
            .filter(|name| name.strip_suffix(".xml").and_then(names::parse_checkpoint_number).is_some());
        let temporary = names.iter().filter(|name| file::is_temporary(name)).cloned();
        let bookkeeping_files = temporary.chain(
            [LEGACY_PENDING_MANIFEST_FILE, LEGACY_GUEST_FILE, blocks::BLOCK_MAP_FILE, ORIGIN_FILE]
                .map(str::to_owned),
        );

        let manifests_and_data = manifests
            .chain(data_files.cloned())
            .chain(checkpoints.map(|name| format!("{CHECKPOINTS_FOLDER}/{name}")));
        manifests_and_data
            .chain(xml_files)
            .chain(bookkeeping_files)
            .try_for_each(|name| own_chain.remove_named(&name))?;
        // These removals fail, as intended, if an administrator's files remain.
        drop(remove_empty_folder(&folder.join(CHECKPOINTS_FOLDER)));
        drop(remove_empty_folder(&folder));
        Ok(())
    }

    /// Removes the leftovers of this cluster's failed backups: chains without any manifest, and partial
    /// files.
    pub(super) fn remove_unfinished(&self) -> Result<(), String> {
        for chain in self.chain_names()?.iter().filter(|chain| self.is_own(chain)) {
            let folder = self.folder(chain);
            // An unreadable folder must not be mistaken for one without manifests.
            let names = list_existing_folder(&folder)?;
            if manifest_numbers(&names).is_empty() {
                self.remove(chain)?;
                continue;
            }
            let is_partial =
                |name: &&String| name.ends_with(".partial") && names::is_backup_file(name, self.domain, &[]);
            for name in names.iter().filter(is_partial) {
                self.verify_ownership(chain)?.remove_named(name)?;
            }
        }
        Ok(())
    }
}

/// Splits an id such as `CHAIN/2` into the chain's name and the backup's number.
pub(super) fn split_backup_id(id: &str) -> Option<(&str, u32)> {
    id.split_once('/').and_then(|(chain, number)| Some((chain, number.parse().ok()?)))
}

fn manifest_file_name(number: u32) -> String {
    format!("palisade-{number}.json")
}

fn manifest_numbers(names: &[String]) -> Vec<u32> {
    let parse_number = |name: &String| {
        let number = name.strip_prefix("palisade-")?.strip_suffix(".json")?.parse().ok();
        number.filter(|number| manifest_file_name(*number) == *name)
    };
    let mut numbers: Vec<u32> = names.iter().filter_map(parse_number).collect();
    numbers.sort_unstable();
    numbers
}

/// Lists the names in a folder. Unlike [`file::list_names`], this fails for a missing folder, because its
/// file system may not be mounted.
fn list_existing_folder(folder: &Path) -> Result<Vec<String>, String> {
    file::entries(folder).map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Permission to delete files in the folder of one of this cluster's chains.
pub(super) struct OwnChain(PathBuf);

impl destroy::OwnershipCheck for OwnChain {
    fn owns(&self, path: &Path) -> bool {
        path.starts_with(&self.0)
    }
}

impl OwnChain {
    fn remove_named(&self, name: &str) -> Result<(), String> {
        let path = self.0.join(name);
        self.remove(&path).map_err(with_path(&path))
    }
}

fn check_format(path: &Path) -> Result<(), String> {
    GUEST_REPOSITORY.check_file_version(path).map_err(|error| error.to_string())
}

/// Replaces a file atomically and durably, unless it has a newer release's format.
fn write_durably(folder: &Path, name: &str, content: &[u8]) -> Result<(), String> {
    let path = folder.join(name);
    check_format(&path)?;
    file::replace(&path, content, FileAccess::Umask, Durability::PowerFailure).map_err(with_path(&path))
}

fn random_u128() -> Result<u128, String> {
    let path = Path::new("/dev/urandom");
    let mut bytes = [0; 16];
    File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).map_err(with_path(path))?;
    Ok(u128::from_be_bytes(bytes))
}
