//! Keeps a backup readable for a running guest, through outages of the repository and restarts of restic.
//!
//! The backup is read through a *view*, which a restic process provides, and each disk is stored in *pieces*
//! of a fixed size. A failed read is not passed on to the guest. The read waits in [`BackupSource`] while
//! [`SourceKeeper`] finds the cause. After an outage, the keeper opens a new view and the read is repeated. A
//! read fails only if restic twice reports its piece as damaged.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use palisade_client::jobs::JobFailureCause;
use palisade_os::sync::{lock, wait};

use super::LiveRestore;
use crate::backup::tool::RepositoryTool;
use crate::backup::tool::restic::{BackupView, PIECE_BYTES, PieceId, ViewedDisk};
use crate::backup::{LocalBackup, repository};
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// If reads are stalled for this long, the keeper checks whether the repository is still reachable.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// If reads are stalled for this long, restic is restarted even if the repository answers, because its
/// connections may be dead.
const RESTART_AFTER: Duration = Duration::from_secs(120);
/// Damaged pieces are tried again after this time, because the repository may have been repaired.
const RETRY_DAMAGE_AFTER: Duration = Duration::from_secs(60);
/// The size of restic's smallest blob. A damaged piece is salvaged in parts of this size.
const SALVAGE_BYTES: usize = 512 << 10;

/// The backup as seen by the threads that serve the guest's reads.
#[derive(Default)]
pub(super) struct BackupSource {
    state: Mutex<SourceState>,
    changed: Condvar,
}

#[derive(Default)]
struct SourceState {
    /// `None` during an outage.
    view: Option<Arc<BackupView>>,
    /// The pieces that could not be read from the current view, and that the keeper has yet to examine.
    undiagnosed: BTreeSet<PieceId>,
    damaged: BTreeSet<PieceId>,
    skips_damaged_data: bool,
    /// The number of reads that are waiting for restic.
    pending_reads: usize,
    /// The time from which a stall is measured. It is reset when a read ends, and when a read begins while no
    /// other read is pending.
    last_activity: Option<Instant>,
    is_shut_down: bool,
}

impl BackupSource {
    /// Reads a range that lies within one piece. This blocks for as long as the repository is unavailable.
    pub(super) fn read(&self, disk: usize, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let piece = PieceId { disk, number: offset / PIECE_BYTES };
        loop {
            let view = self.wait_for_view(piece)?;
            let result = view.read(disk, buffer, offset);
            let mut state = lock(&self.state);
            state.pending_reads -= 1;
            state.last_activity = Some(Instant::now());
            let is_current_view = state.view.as_ref().is_some_and(|current| Arc::ptr_eq(current, &view));
            if result.is_ok() {
                return Ok(());
            }
            if !is_current_view {
                continue;
            }
            if !state.damaged.contains(&piece) {
                state.undiagnosed.insert(piece);
                continue;
            }
            if !state.skips_damaged_data {
                return result;
            }

            drop(state);
            salvage(&view, disk, buffer, offset);
            // If the view has closed meanwhile, intact data may have been replaced with zeros, so the read is
            // repeated.
            if view.is_open() {
                return Ok(());
            }
        }
    }

    fn wait_for_view(&self, piece: PieceId) -> io::Result<Arc<BackupView>> {
        let mut state = lock(&self.state);
        loop {
            if state.is_shut_down {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            if let Some(view) = state.view.clone()
                && !state.undiagnosed.contains(&piece)
            {
                if state.pending_reads == 0 {
                    state.last_activity = Some(Instant::now());
                }
                state.pending_reads += 1;
                return Ok(view);
            }
            state = wait(&self.changed, state);
        }
    }

    /// Makes all pending and future reads fail.
    pub(super) fn shut_down(&self) {
        self.close_view();
        self.change(|state| state.is_shut_down = true);
    }

    fn close_view(&self) {
        let view = lock(&self.state).view.take();
        if let Some(view) = view {
            view.close();
        }
    }

    fn change(&self, change: impl FnOnce(&mut SourceState)) {
        change(&mut lock(&self.state));
        self.changed.notify_all();
    }

    fn stalled_for(&self) -> Duration {
        let state = lock(&self.state);
        match state.last_activity {
            Some(since) if state.pending_reads > 0 => since.elapsed(),
            Some(_) | None => Duration::ZERO,
        }
    }
}

/// Reads as much of a damaged piece as possible, and fills the rest with zeros.
fn salvage(view: &BackupView, disk: usize, buffer: &mut [u8], offset: u64) {
    for (part, offset) in buffer.chunks_mut(SALVAGE_BYTES).zip((offset..).step_by(SALVAGE_BYTES)) {
        if view.read(disk, part, offset).is_err() {
            part.fill(0);
        }
    }
}

/// Opens and supervises the view of a [`BackupSource`], on the job's main thread.
pub(super) struct SourceKeeper<'a> {
    backup: &'a LocalBackup,
    tool: &'a dyn RepositoryTool,
    source: &'a BackupSource,
    last_probe: Instant,
    /// The first error of the current outage. It is reported until the outage ends, because a message that
    /// keeps changing would be mistaken for progress.
    outage: Option<String>,
    /// The first damage that was found, and when.
    damage: Option<(String, Instant)>,
}

impl<'a> SourceKeeper<'a> {
    pub(super) fn new(
        backup: &'a LocalBackup,
        tool: &'a dyn RepositoryTool,
        source: &'a BackupSource,
    ) -> Self {
        Self { backup, tool, source, last_probe: Instant::now(), outage: None, damage: None }
    }

    /// Does whatever is needed to keep the backup readable, and returns its disks. An error describes what
    /// the restore is waiting for.
    pub(super) fn maintain(
        &mut self,
        record: &LiveRestore,
        run: &JobRun<'_>,
    ) -> Result<Vec<ViewedDisk>, String> {
        match self.keep_open(record, run) {
            Ok(view) => {
                self.outage = None;
                self.handle_damage(record).map(|()| view.disks())
            }
            Err(error) => {
                self.source.close_view();
                Err(format!("waiting for the repository: {}", self.outage.get_or_insert(error.to_string())))
            }
        }
    }

    fn keep_open(&mut self, record: &LiveRestore, run: &JobRun<'_>) -> Result<Arc<BackupView>, JobError> {
        let current = lock(&self.source.state).view.clone();
        if let Some(view) = current
            && self.check_view(&view, run)?
        {
            return Ok(view);
        }
        self.source.close_view();
        let view = Arc::new(self.open(record, run)?);
        self.source.change(|state| {
            state.view = Some(Arc::clone(&view));
            state.undiagnosed.clear();
        });
        Ok(view)
    }

    /// Diagnoses stalled and failed reads. Returns false if restic has to be restarted.
    fn check_view(&mut self, view: &BackupView, run: &JobRun<'_>) -> Result<bool, JobError> {
        let stalled_for = self.source.stalled_for();
        if !view.is_open() || stalled_for > RESTART_AFTER {
            return Ok(false);
        }
        if stalled_for > PROBE_AFTER && self.last_probe.elapsed() > PROBE_AFTER {
            self.tool.identity(&JobRun::for_quick_queries())?;
            self.last_probe = Instant::now();
        }

        let undiagnosed = lock(&self.source.state).undiagnosed.first().copied();
        let Some(piece) = undiagnosed else { return Ok(true) };
        self.tool.identity(&JobRun::for_quick_queries())?;
        match repository::read_recording_damage(self.backup, self.tool, None, || {
            view.read_piece_again(piece, run)
        }) {
            Ok(_) => Ok(false),
            Err(JobError::Failed(failure)) if failure.cause == JobFailureCause::Corrupt => {
                self.damage.get_or_insert((failure.message, Instant::now()));
                self.source.change(|state| {
                    state.undiagnosed.remove(&piece);
                    state.damaged.insert(piece);
                });
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    fn open(&self, record: &LiveRestore, run: &JobRun<'_>) -> Result<BackupView, JobError> {
        let snapshots = self.tool.snapshots(run)?;
        let snapshot = snapshots.iter().find(|snapshot| {
            snapshot.matches_id(&record.snapshot_id) && snapshot.time_ms() == record.snapshot_time_ms
        });
        let view = snapshot.map(|snapshot| self.tool.open_view(snapshot, run)).transpose()?.flatten();
        view.ok_or_else(|| {
            let time = time::format_utc_ms(record.snapshot_time_ms);
            format!(
                "{} no longer has the backup of {time}. Bring it back, or restore another backup",
                record.repository
            )
            .into()
        })
    }

    fn handle_damage(&mut self, record: &LiveRestore) -> Result<(), String> {
        let Some((reason, found_at)) = &self.damage else { return Ok(()) };
        if record.skips_damaged_data {
            if record.skipped_damage.is_none() {
                let first_location = reason.split(": ").next().unwrap_or(reason);
                let warning =
                    format!("the disks have zeros in place of damaged data, first in {first_location}");
                record.clone().update(|record| record.skipped_damage = Some(warning))?;
            }
            self.source.change(|state| state.skips_damaged_data = true);
            return Ok(());
        }
        let message = format!(
            "waiting for the backup to be repaired, or for `palisade restore {} --salvage`, which replaces the damaged data with zeros: {reason}",
            record.backup
        );
        if found_at.elapsed() > RETRY_DAMAGE_AFTER {
            self.damage = None;
            self.source.change(|state| state.damaged.clear());
        }
        Err(message)
    }
}
