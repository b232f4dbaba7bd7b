//! Checks that the files of a chain are unchanged since they were written.
//!
//! An increment must not build on a damaged file, but reading the whole chain before each backup would take
//! too long. So this host remembers the files that it has found intact, until their metadata changes or a
//! restore reports damage. In addition, a daily verification reads a part of the repository.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::format_versions::GUEST_REPOSITORY;

use super::chains::ChainRepository;
use super::manifest::BackupManifest;
use super::stream::{CHUNK_BYTES, DiskLayer, FileChecksum, LayerReader};
use crate::backup::tool::VERIFY_PARTS;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

const READING_STEP: &str = "reading the saved files";

/// The files of the newest chain that this host has found intact, each identified by its [`fingerprint`].
pub(super) struct IntactFiles {
    list_path: PathBuf,
    /// The files that the previous backup found intact.
    previous: BTreeSet<String>,
    /// The files that this backup has found intact so far. Only these are stored.
    confirmed: BTreeSet<String>,
}

impl IntactFiles {
    pub(super) fn load(list_path: PathBuf) -> Self {
        // If the list is missing or unreadable, every file is read again.
        let previous = fs::read(&list_path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { list_path, previous: previous.unwrap_or_default(), confirmed: BTreeSet::new() }
    }

    /// Checks one file of a backup. The inner error means that the file is damaged, and the outer one that
    /// the job was stopped before it could tell.
    pub(super) fn check(
        &mut self,
        manifest: &BackupManifest,
        folder: &Path,
        name: &str,
        run: &JobRun<'_>,
    ) -> Result<Result<(), JobFailure>, JobError> {
        let path = folder.join(name);
        if let Some(checksum) = manifest.checksums.get(name)
            && let Some(fingerprint) = fingerprint(&path, checksum)
            && self.previous.contains(&fingerprint)
        {
            self.confirmed.insert(fingerprint);
            return Ok(Ok(()));
        }

        // `read` returns errors of the file and errors of the callback in the same way. The callback's error
        // is stored here, so that an interrupted job is not mistaken for a damaged file.
        let mut interruption = None;
        let result = manifest.check_size(folder, name).map_err(JobError::from).and_then(|()| {
            let mut on_chunk = progress_callback(&path, run);
            LayerReader::open_raw(&path)?.read(&mut |_| {
                on_chunk().map_err(|error| {
                    interruption = Some(error);
                    String::new().into()
                })
            })
        });
        if let Some(error) = interruption {
            return Err(error);
        }

        Ok(result.map_err(JobError::into_failure).and_then(|checksum| {
            manifest.check_checksum(folder, name, &checksum)?;
            self.add(&path, &checksum);
            Ok(())
        }))
    }

    /// Records that a file has just been read completely.
    pub(super) fn add(&mut self, path: &Path, checksum: &FileChecksum) {
        self.confirmed.extend(fingerprint(path, checksum));
    }

    /// Saves the list. If that fails, the next backup just reads the whole chain.
    pub(super) fn store(&self) {
        let list = serde_json::json!(self.confirmed).to_string();
        drop(
            GUEST_REPOSITORY
                .check_file_version(&self.list_path)
                .and_then(|()| fs::write(&self.list_path, list)),
        );
    }
}

/// Returns a text that changes whenever the file is modified. It includes the ctime, which programs cannot
/// set.
fn fingerprint(path: &Path, checksum: &FileChecksum) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    let times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()]
        .map(|time| time.to_string());
    Some(format!("{} {} {} [{}]", checksum.sha256, metadata.len(), metadata.ino(), times.join(", ")))
}

/// Returns a function to call for each chunk that is read from `path`. It reports progress, so that the job
/// is not considered hung, and fails if the job has to stop.
pub(super) fn progress_callback<'a>(
    path: &Path,
    run: &'a JobRun<'_>,
) -> impl FnMut() -> Result<(), JobError> + use<'a> {
    /// Progress is reported only this often, because each report writes a file.
    const CHUNKS_PER_REPORT: u64 = 256;
    let total_bytes = fs::metadata(path).map_or(0, |metadata| metadata.len());
    let mut chunk_count = 0;
    let run: &'a JobRun<'a> = run;
    move || {
        if chunk_count % CHUNKS_PER_REPORT == 0 {
            run.report_progress(
                READING_STEP,
                (chunk_count * CHUNK_BYTES as u64).min(total_bytes),
                total_bytes,
            );
        }
        chunk_count += 1;
        run.pause(Duration::ZERO)
    }
}

/// Checks that each backup has all its files, and reads those in one of the [`VERIFY_PARTS`], or all if
/// `part` is `None`. Returns whether anything was read.
pub(super) fn verify(
    chains: &ChainRepository<'_>,
    part: Option<u64>,
    run: &JobRun<'_>,
) -> Result<bool, JobError> {
    let mut has_read = false;
    for chain in chains.chain_names()? {
        // Another cluster verifies its own chains.
        if chains.origin(&chain).is_some_and(|origin| origin.cluster != chains.local_origin.cluster) {
            continue;
        }

        let folder = chains.folder(&chain);
        let mut visited = BTreeSet::new();
        for number in chains.backup_numbers(&chain)? {
            let manifest = chains.read_manifest(&chain, number)?;
            for (name, layer) in needed_files(&manifest, &folder, run)? {
                if visited.insert(name.clone()) {
                    has_read |= verify_file(&manifest, &folder, &name, layer.as_ref(), part, run)?;
                }
            }
        }
    }
    Ok(has_read)
}

/// Returns the names of the files that a backup needs. Those with disk data come with their place in the
/// chain.
fn needed_files(
    manifest: &BackupManifest,
    folder: &Path,
    run: &JobRun<'_>,
) -> Result<BTreeMap<String, Option<DiskLayer>>, JobError> {
    let mut files: BTreeMap<_, _> = manifest.checksums.keys().map(|name| (name.clone(), None)).collect();
    for target in manifest.disks.keys() {
        for layer in manifest.layers(&manifest.read_disk(folder, target, run)?) {
            files.insert(layer.file_name.clone(), Some(layer));
        }
    }
    Ok(files)
}

/// Checks the size of a file, and also its content if the file belongs to `part`. Returns whether the file
/// was read.
fn verify_file(
    manifest: &BackupManifest,
    folder: &Path,
    name: &str,
    layer: Option<&DiskLayer>,
    part: Option<u64>,
    run: &JobRun<'_>,
) -> Result<bool, JobError> {
    manifest.check_size(folder, name)?;
    let recorded_sha256 = manifest.recorded_sha256(folder, name);
    if let Some(sha256) = &recorded_sha256
        && part.is_some_and(|part| verify_part_of(sha256) != part)
    {
        return Ok(false);
    }

    let path = folder.join(name);
    let reader = match layer {
        Some(layer) => LayerReader::open(&path, layer)?,
        None => LayerReader::open_raw(&path)?,
    };
    let checksum = reader.read(&mut |_| run.pause(Duration::ZERO))?;
    manifest.check_checksum(folder, name, &checksum)?;

    // A manifest of release 0.3.0 has no checksums, so the checksum from the first verification is saved next
    // to the file.
    if recorded_sha256.is_none() {
        let checksum_path = path.with_added_extension("sha256");
        fs::write(&checksum_path, checksum.sha256).map_err(with_path(&checksum_path))?;
    }
    Ok(true)
}

/// Assigns a file to one of the [`VERIFY_PARTS`] by its checksum.
fn verify_part_of(sha256: &str) -> u64 {
    sha256.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0) % VERIFY_PARTS + 1
}
