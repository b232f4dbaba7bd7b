//! The repository of a virtual machine: a folder for each full backup with its increments, as virtnbdbackup writes them. A chain belongs to the
//! cluster that its file `palisade-maker` names. No other chain is ever changed.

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

/// Has the id of the repository.
const IDENTITY: &str = "palisade-repository";
const MAKER: &str = "palisade-maker";
/// Release 0.3.0 may have left an incomplete note under this name.
const NEW: &str = "palisade-new";
/// By this file, release 0.3.0 has continued a chain.
const GUEST: &str = "palisade-guest";
/// The tool's folder in a chain.
const CHECKPOINTS: &str = "checkpoints";

/// All chains of one backup in one repository.
pub(super) struct ChainRepository<'a> {
    pub(super) root: PathBuf,
    pub(super) backup_name: &'a str,
    pub(super) domain: &'a str,
    /// This cluster and host.
    pub(super) local_origin: &'a BackupOrigin,
    /// The machines of this cluster's hosts.
    pub(super) machine_ids: &'a BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Stamp {
    #[serde(flatten)]
    maker: BackupOrigin,
    /// A copy that an administrator keeps under another name is not ours.
    chain: String,
}

impl ChainRepository<'_> {
    pub(super) fn identity(&self) -> Result<RepositoryIdentity, String> {
        let path = self.root.join(IDENTITY);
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
        // An empty directory may be a mount point.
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
        write(&self.root, IDENTITY, format!("{:032x}\n", random()?).as_bytes())
    }

    pub(super) fn folder(&self, chain: &str) -> PathBuf {
        self.root.join(chain)
    }

    /// The names of all chains, and of whatever lies beside them.
    pub(super) fn chain_names(&self) -> Result<Vec<String>, String> {
        if self.identity()? == RepositoryIdentity::Missing {
            return Err(format!(
                "the repository {} is missing. If it is new, run `palisade backup run {} --init`. Otherwise mount it: all hosts need the same directory",
                self.root.display(),
                self.backup_name
            ));
        }
        listed(&self.root)
    }

    pub(super) fn origin(&self, chain: &str) -> Option<BackupOrigin> {
        let stamp: Stamp = GUEST_REPOSITORY.read(&self.folder(chain).join(MAKER)).ok()??;
        (stamp.chain == chain).then_some(stamp.maker)
    }

    /// Fails if a later release has written to the chain.
    pub(super) fn check_formats(&self, chain: &str) -> Result<(), String> {
        let names = self
            .backup_numbers(chain)?
            .into_iter()
            .map(note)
            .chain([MAKER, super::blocks::BLOCK_MAP_FILE].map(str::to_owned));
        names.map(|name| self.folder(chain).join(name)).try_for_each(|path| check_format(&path))
    }

    /// Whether a present host of this cluster has begun the chain. A copy of the cluster with the same name may be writing to another one.
    pub(super) fn is_own(&self, chain: &str) -> bool {
        self.origin(chain).is_some_and(|maker| {
            maker.owner(&self.local_origin.cluster, self.machine_ids) == SnapshotOwner::Own
        })
    }

    pub(super) fn write_origin(&self, chain: &str) -> Result<(), String> {
        let stamp = Stamp { maker: self.local_origin.clone(), chain: chain.to_owned() };
        write(
            &self.folder(chain),
            MAKER,
            serde_json::json!(GUEST_REPOSITORY.versioned(&stamp)).to_string().as_bytes(),
        )
    }

    /// A name for a chain that no other chain has, whatever the clocks say.
    pub(super) fn new_chain_name(begun: SystemTime) -> Result<String, String> {
        Ok(format!("{}-{:08x}", time::format_utc(begun).replace(':', ""), random()? as u32))
    }

    /// Makes the folder of a chain, unless this cluster has made it before.
    pub(super) fn create_chain(&self, chain: &str) -> Result<(), String> {
        let folder = self.folder(chain);
        if self.is_own(chain) {
            return Ok(());
        }
        fs::DirBuilder::new().mode(0o700).create(&folder).map_err(with_path(&folder))?;
        self.write_origin(chain).inspect_err(|_| drop(remove_empty_folder(&folder)))
    }

    /// The numbers of the notes in a chain, in their order.
    pub(super) fn backup_numbers(&self, chain: &str) -> Result<Vec<u32>, String> {
        // Files and the folders of other users, such as `lost+found`, may lie beside the chains.
        let names = file::list_names(&self.folder(chain))
            .or_else(ReadError::default_if_not_folder)
            .or_else(ReadError::default_if_denied)?;
        Ok(numbers_in(&names))
    }

    pub(super) fn read_manifest(&self, chain: &str, number: u32) -> Result<BackupManifest, JobFailure> {
        BackupManifest::load(&self.folder(chain).join(note(number)))
    }

    /// The time and the disks of a backup whose note is damaged, by its description of the guest.
    pub(super) fn recover_metadata(&self, chain: &str, number: u32) -> Option<(SystemTime, Vec<PathBuf>)> {
        let paths =
            [Some(number), None].map(|number| self.folder(chain).join(names::domain_xml_file(number)));
        let path = paths.iter().find(|path| path.exists())?;
        let disks = backup_xml::file_disks_to_save(&fs::read_to_string(path).ok()?).ok()?.0;
        let files: Vec<_> = disks.into_iter().map(|disk| disk.file).collect();
        let is_sound = !files.is_empty() && files.iter().all(|file| is_contained_path(file));
        fs::metadata(path).ok()?.modified().ok().filter(|_| is_sound).map(|time| (time, files))
    }

    /// A backup such as `CHAIN/2`, and its folder.
    pub(super) fn find_backup(&self, id: &str) -> Result<(PathBuf, BackupManifest), JobFailure> {
        let (chain, number) =
            split_backup_id(id).ok_or_else(|| format!("{id} is not the name of a backup"))?;
        Ok((self.folder(chain), self.read_manifest(chain, number)?))
    }

    /// Notes a complete backup, after its files are on the disk.
    pub(super) fn add_manifest(
        &self,
        chain: &str,
        number: u32,
        point: &BackupManifest,
    ) -> Result<(), String> {
        let folder = self.folder(chain);
        for path in point.files.iter().map(|name| folder.join(name)) {
            File::open(&path).and_then(|file| file.sync_all()).map_err(with_path(&path))?;
        }
        write(&folder, &note(number), &GUEST_REPOSITORY.encode(point).map_err(|error| error.to_string())?)?;
        File::open(&self.root).and_then(|root| root.sync_all()).map_err(with_path(&self.root))
    }

    /// SAFE-14: fails unless the chain names this cluster as its maker.
    pub(super) fn verify_ownership(&self, chain: &str) -> Result<OwnChain, String> {
        let folder = self.folder(chain);
        match self.origin(chain).is_some_and(|maker| maker.cluster == self.local_origin.cluster) {
            true => Ok(OwnChain(folder)),
            false => Err(format!("{} does not name this cluster, so it was not deleted", folder.display())),
        }
    }

    /// Removes a chain of this cluster. Files that an administrator has put into its folder stay. If the removal is interrupted, the older
    /// backups are still whole, or the rest counts as unfinished.
    pub(super) fn remove(&self, chain: &str) -> Result<(), String> {
        let folder = self.folder(chain);
        self.check_formats(chain)?;
        let own = self.verify_ownership(chain)?;
        let names = listed(&folder)?;
        let descriptions: Vec<_> =
            names.iter().filter(|name| names::is_domain_xml_file(name)).cloned().collect();
        // Without its description, the boot files of a damaged backup stay.
        let of_guest =
            |name| backup_xml::boot_files(&fs::read_to_string(folder.join(name)).unwrap_or_default());
        let mut boot_files: Vec<String> = descriptions.iter().flat_map(of_guest).collect();
        boot_files.dedup();
        let notes = numbers_in(&names).into_iter().rev().map(note);
        let data = names.iter().filter(|name| {
            names::is_backup_file(name, self.domain, &boot_files) && !names::is_domain_xml_file(name)
        });
        let checkpoints = file::list_names(&folder.join(CHECKPOINTS))?.into_iter();
        let checkpoints = checkpoints
            .filter(|name| name.strip_suffix(".xml").and_then(names::parse_checkpoint_number).is_some());
        let temporary = names.iter().filter(|name| file::is_temporary(name)).cloned();
        let others = temporary.chain([NEW, GUEST, blocks::BLOCK_MAP_FILE, MAKER].map(str::to_owned));
        let all = notes.chain(data.cloned()).chain(checkpoints.map(|name| format!("{CHECKPOINTS}/{name}")));
        all.chain(descriptions).chain(others).try_for_each(|name| own.remove_named(&name))?;
        // Both fail if other files are left.
        drop((remove_empty_folder(&folder.join(CHECKPOINTS)), remove_empty_folder(&folder)));
        Ok(())
    }

    /// Frees the space that failed backups of this cluster take.
    pub(super) fn remove_unfinished(&self) -> Result<(), String> {
        for chain in self.chain_names()?.iter().filter(|chain| self.is_own(chain)) {
            let folder = self.folder(chain);
            // A folder that cannot be read is not an empty one.
            let names = listed(&folder)?;
            if numbers_in(&names).is_empty() {
                self.remove(chain)?;
                continue;
            }
            let is_partial =
                |name: &&String| name.ends_with(".partial") && names::is_backup_file(name, self.domain, &[]);
            names
                .iter()
                .filter(is_partial)
                .try_for_each(|name| self.verify_ownership(chain)?.remove_named(name))?;
        }
        Ok(())
    }
}

/// The chain and the number in the name of a backup.
pub(super) fn split_backup_id(id: &str) -> Option<(&str, u32)> {
    id.split_once('/').and_then(|(chain, number)| Some((chain, number.parse().ok()?)))
}

fn note(number: u32) -> String {
    format!("palisade-{number}.json")
}

fn numbers_in(names: &[String]) -> Vec<u32> {
    let number = |name: &String| {
        let number = name.strip_prefix("palisade-")?.strip_suffix(".json")?.parse().ok();
        number.filter(|number| note(*number) == *name)
    };
    let mut numbers: Vec<u32> = names.iter().filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

/// A missing folder is an error too, because its file system may be away.
fn listed(folder: &Path) -> Result<Vec<String>, String> {
    file::entries(folder).map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Owns the files in the folder of a chain that this cluster has made.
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

/// Writes a whole file or none, also if the host fails.
fn write(folder: &Path, name: &str, content: &[u8]) -> Result<(), String> {
    let path = folder.join(name);
    check_format(&path)?;
    file::replace(&path, content, FileAccess::Umask, Durability::PowerFailure).map_err(with_path(&path))
}

fn random() -> Result<u128, String> {
    let (path, mut bytes) = (Path::new("/dev/urandom"), [0; 16]);
    File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).map_err(with_path(path))?;
    Ok(u128::from_be_bytes(bytes))
}
