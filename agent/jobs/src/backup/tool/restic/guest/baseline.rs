//! Remembers the previous backup of a virtual machine, so that the next one can skip unchanged pieces of its
//! disks.
//!
//! restic sees each disk as many files of a fixed size, called *pieces*. The *baseline* is a local file that
//! lists the pieces of the previous backup. A unique token ties the baseline to the resulting snapshot and to
//! QEMU's dirty bitmaps. A backup skips pieces only if all three carry the same token.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use palisade_client::format_versions::JOB_RECORD;
use palisade_client::jobs::RESULTS_FOLDER;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

use super::pieces::DiskPieces;
use crate::backup::BackupSnapshot;
use crate::backup::swap::checksum;
use crate::backup::tool::restic::Restic;
use crate::{time, with_path};

/// All pieces are read at this interval, to detect changes that the dirty bitmap has missed.
const FULL_READ_INTERVAL_S: u64 = 7 * 24 * 3600;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BackupBaseline {
    pub(super) token: String,
    /// The modification time given to the pieces that were new or changed in this backup, as a Unix
    /// timestamp.
    pub(super) time_s: u64,
    /// The `time_s` of the last backup that read all pieces. Zero forces the next backup to do so.
    #[serde(rename = "full_read_s")]
    pub(super) last_full_read_s: u64,
    /// Keyed by the disk's device name, such as `vda`.
    pub(super) disks: BTreeMap<String, DiskPieces>,
}

/// Returns a short name that identifies the combination of guest and repository.
pub(super) fn series_name(restic: &Restic<'_>) -> String {
    let identity = format!("{} {}", restic.backup.name_in_repository, restic.repository.location);
    format!("{:016x}", checksum(identity.as_bytes()))
}

fn baseline_path(restic: &Restic<'_>) -> PathBuf {
    Path::new(RESULTS_FOLDER).join(format!("{}.pieces", series_name(restic)))
}

impl BackupBaseline {
    /// Reads the baseline and deletes its file, so that a failed backup leaves none behind. Returns an empty
    /// baseline unless the stored one belongs to `parent`, and that snapshot is complete.
    pub(super) fn take(restic: &Restic<'_>, parent: Option<&BackupSnapshot>) -> Result<Self, String> {
        let path = baseline_path(restic);
        // An unreadable baseline only means that all pieces are read.
        let stored: Option<Self> = JOB_RECORD.read(&path).unwrap_or_default();
        PrivateFiles.remove(&path).map_err(with_path(&path))?;

        match (stored, parent) {
            (Some(baseline), Some(parent)) if parent.complete && baseline.belongs_to(parent) => Ok(baseline),
            _ => Ok(Self::default()),
        }
    }

    fn belongs_to(&self, snapshot: &BackupSnapshot) -> bool {
        snapshot.tags.as_ref().is_some_and(|tags| tags.contains(&self.tag()))
    }

    /// Returns the baseline for a backup that starts now. The caller adds the disks.
    pub(super) fn next(&self) -> Self {
        // The time must increase even if the clock was set back, or restic would miss changed pieces.
        let time_s = time::unix_seconds(SystemTime::now()).max(self.time_s.saturating_add(1));
        let is_full_read_due = time_s.abs_diff(self.last_full_read_s) >= FULL_READ_INTERVAL_S;
        Self {
            token: format!("{}-{}", time::now_ms(), std::process::id()),
            time_s,
            last_full_read_s: if is_full_read_due { time_s } else { self.last_full_read_s },
            disks: BTreeMap::new(),
        }
    }

    pub(super) fn needs_full_read(&self) -> bool {
        self.last_full_read_s == self.time_s
    }

    pub(super) fn tag(&self) -> String {
        format!("palisade-bitmap={}", self.token)
    }

    /// Saves the baseline. It need not survive a power failure, because the dirty bitmaps do not either.
    pub(super) fn store(&self, restic: &Restic<'_>) -> Result<(), String> {
        let path = baseline_path(restic);
        let bytes = JOB_RECORD.encode(self).map_err(with_path(&path))?;
        file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash).map_err(with_path(&path))
    }
}
