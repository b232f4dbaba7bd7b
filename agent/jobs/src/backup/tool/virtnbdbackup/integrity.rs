//! Whether the files of a chain are as they were made. An increment must not build on a damaged file, and reading the whole chain before each
//! backup would take too long. So this host remembers the files that it has read, until the file system reports a change, or a restore fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::format_versions::GUEST_REPOSITORY;

use super::chains::ChainRepository;
use super::manifest::BackupManifest;
use super::stream::{DiskLayer, FileChecksum, LayerReader};
use crate::backup::tool::VERIFY_PARTS;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

/// The step in which the files of the repository are read.
const READING: &str = "reading the saved files";

/// The files of the newest chain that this host has found intact.
pub(super) struct IntactFiles {
    file: PathBuf,
    before: BTreeSet<String>,
    now: BTreeSet<String>,
}

impl IntactFiles {
    pub(super) fn load(file: PathBuf) -> Self {
        // Without these notes, each file is read again.
        let before = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { file, before: before.unwrap_or_default(), now: BTreeSet::new() }
    }

    /// Checks one file of a backup. The inner error is its damage.
    pub(super) fn check(
        &mut self,
        point: &BackupManifest,
        folder: &Path,
        name: &str,
        run: &JobRun<'_>,
    ) -> Result<Result<(), JobFailure>, JobError> {
        let path = folder.join(name);
        let noted = point.checksums.get(name).and_then(|sum| state(&path, sum));
        if let Some(state) = noted.filter(|state| self.before.contains(state)) {
            self.now.insert(state);
            return Ok(Ok(()));
        }
        let mut ended = None;
        let read = point.check_size(folder, name).map_err(JobError::from).and_then(|()| {
            let mut progress = progress_callback(&path, run);
            LayerReader::open_raw(&path)?.read(&mut |_| {
                progress().map_err(|why| {
                    ended = Some(why);
                    String::new().into()
                })
            })
        });
        if let Some(ended) = ended {
            return Err(ended);
        }
        let found = read.map_err(JobError::into_failure);
        Ok(found.and_then(|sum| point.check_checksum(folder, name, &sum).map(|()| self.add(&path, &sum))))
    }

    /// The file was just read.
    pub(super) fn add(&mut self, path: &Path, sum: &FileChecksum) {
        self.now.extend(state(path, sum));
    }

    pub(super) fn store(&self) {
        // Without this file, the next backup reads the chain.
        let list = serde_json::json!(self.now).to_string();
        drop(GUEST_REPOSITORY.check_file_version(&self.file).and_then(|()| fs::write(&self.file, list)));
    }
}

/// No program can set the time of a file's last change of status.
fn state(path: &Path, sum: &FileChecksum) -> Option<String> {
    let file = fs::metadata(path).ok()?;
    let times =
        [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()].map(|time| time.to_string());
    Some(format!("{} {} {} [{}]", sum.sha256, file.len(), file.ino(), times.join(", ")))
}

/// To be called for each piece of a file. It shows that the run does not hang, and says whether the run may go on.
pub(super) fn progress_callback<'a>(
    path: &Path,
    run: &'a JobRun<'_>,
) -> impl FnMut() -> Result<(), JobError> + use<'a> {
    /// Each report writes a file.
    const PIECES: u64 = 256;
    let (total, mut pieces) = (fs::metadata(path).map_or(0, |file| file.len()), 0);
    let run: &'a JobRun<'a> = run;
    move || {
        if pieces % PIECES == 0 {
            run.report_progress(READING, (pieces << 20).min(total), total);
        }
        pieces += 1;
        run.pause(Duration::ZERO)
    }
}

/// Checks that each backup has all its files, and reads one of the [`VERIFY_PARTS`] of them, or all. Returns whether it has read anything.
pub(super) fn verify(
    chains: &ChainRepository<'_>,
    part: Option<u64>,
    run: &JobRun<'_>,
) -> Result<bool, JobError> {
    let mut has_read = false;
    // The other cluster verifies its own chains.
    for chain in chains
        .chain_names()?
        .iter()
        .filter(|chain| chains.origin(chain).is_none_or(|maker| maker.cluster == chains.local_origin.cluster))
    {
        let (folder, mut seen) = (chains.folder(chain), BTreeSet::new());
        for number in chains.backup_numbers(chain)? {
            let point = chains.read_manifest(chain, number)?;
            let mut files: BTreeMap<String, Option<DiskLayer>> =
                point.checksums.keys().map(|name| (name.clone(), None)).collect();
            for target in point.disks.keys() {
                let layers = point.layers(&point.read_disk(&folder, target, run)?);
                files.extend(layers.into_iter().map(|layer| (layer.file_name.clone(), Some(layer))));
            }
            for (name, layer) in files.into_iter().filter(|(name, _)| seen.insert(name.clone())) {
                point.check_size(&folder, &name)?;
                let (path, noted) = (folder.join(&name), point.recorded_sha256(&folder, &name));
                if noted.as_deref().zip(part).is_some_and(|(sum, part)| part_of(sum) != part) {
                    continue;
                }
                let reader = layer
                    .map_or_else(|| LayerReader::open_raw(&path), |layer| LayerReader::open(&path, &layer))?;
                let sum = reader.read(&mut |_| run.pause(Duration::ZERO))?;
                point.check_checksum(&folder, &name, &sum)?;
                if noted.is_none() {
                    let beside = path.with_added_extension("sha256");
                    fs::write(&beside, sum.sha256).map_err(with_path(&beside))?;
                }
                has_read = true;
            }
        }
    }
    Ok(has_read)
}

fn part_of(sum: &str) -> u64 {
    sum.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0) % VERIFY_PARTS + 1
}
