//! What this host has shown restic in its last backup of a guest. One token names that record, the snapshot, and QEMU's bitmaps. The next
//! backup skips a piece only if all three are there.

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

/// So often all pieces are read, which checks the bitmap.
const FULL_READ_INTERVAL_S: u64 = 7 * 24 * 3600;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BackupBaseline {
    pub(super) token: String,
    /// The time of the pieces that were new in that backup.
    pub(super) time_s: u64,
    /// The time of the last backup that has read all pieces. Zero: the bitmap was wrong then.
    #[serde(rename = "full_read_s")]
    pub(super) last_full_read_s: u64,
    /// By their targets.
    pub(super) disks: BTreeMap<String, DiskPieces>,
}

/// A short name for the backups of a guest in one repository.
pub(super) fn series_name(restic: &Restic<'_>) -> String {
    format!(
        "{:016x}",
        checksum(format!("{} {}", restic.backup.name_in_repository, restic.repository.location).as_bytes())
    )
}

fn file_of(restic: &Restic<'_>) -> PathBuf {
    Path::new(RESULTS_FOLDER).join(format!("{}.pieces", series_name(restic)))
}

impl BackupBaseline {
    /// Reads and removes the record, so that a run which fails leaves none. It is empty unless it is that of the `last` snapshot.
    pub(super) fn take(restic: &Restic<'_>, last: Option<&BackupSnapshot>) -> Result<Self, String> {
        let path = file_of(restic);
        // A record that cannot be read costs only a full read.
        let baseline: Option<Self> = JOB_RECORD.read(&path).unwrap_or_default();
        PrivateFiles.remove(&path).map_err(with_path(&path))?;
        let tags = last.filter(|last| last.complete).and_then(|last| last.tags.as_ref());
        Ok(baseline
            .filter(|baseline| tags.is_some_and(|tags| tags.contains(&baseline.tag())))
            .unwrap_or_default())
    }

    /// That of a backup which begins now, without its disks.
    pub(super) fn next(&self) -> Self {
        // The clock may have been set back.
        let time_s = time::unix_seconds(SystemTime::now()).max(self.time_s.saturating_add(1));
        let is_due = time_s.abs_diff(self.last_full_read_s) >= FULL_READ_INTERVAL_S;
        Self {
            token: format!("{}-{}", time::now_ms(), std::process::id()),
            time_s,
            last_full_read_s: if is_due { time_s } else { self.last_full_read_s },
            disks: BTreeMap::new(),
        }
    }

    pub(super) fn needs_full_read(&self) -> bool {
        self.last_full_read_s == self.time_s
    }

    pub(super) fn tag(&self) -> String {
        format!("palisade-bitmap={}", self.token)
    }

    /// The bitmaps do not outlast a power failure either.
    pub(super) fn store(&self, restic: &Restic<'_>) -> Result<(), String> {
        let path = file_of(restic);
        let bytes = JOB_RECORD.encode(self).map_err(with_path(&path))?;
        file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash).map_err(with_path(&path))
    }
}
