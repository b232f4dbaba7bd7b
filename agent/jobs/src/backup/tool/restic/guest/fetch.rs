//! Fetches the pieces of a saved disk with `restic restore`, which is fast because it downloads pack files in
//! parallel.
//!
//! A disk is stored as files of a fixed size, called *pieces*. restic restores them into a FUSE directory,
//! which forwards each write to the right offset of the disk. So the pieces need no space of their own, and
//! the data is written once.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use palisade_os::sync::lock;

use super::archive::SavedDisk;
use super::pieces;
use crate::backup::BackupSnapshot;
use crate::backup::fuse::sink;
use crate::backup::tool::restic::Restic;
use crate::job::JobError;
use crate::run::JobRun;

#[derive(Default)]
struct ReceivedData {
    /// The start offsets of the writes so far. restic may repeat a write after a lost connection.
    offsets: BTreeSet<u64>,
    bytes: u64,
}

/// Passes the stored data of `disk` to `on_data` in any order, together with its offset on the disk. The rest
/// of the disk is zeros. Progress is reported under the name `step`.
pub(super) fn fetch_pieces(
    restic: &Restic<'_>,
    snapshot: &BackupSnapshot,
    disk: &SavedDisk,
    step: &str,
    run: &JobRun<'_>,
    mut on_data: impl FnMut(u64, &[u8]) -> Result<(), String> + Send + 'static,
) -> Result<(), JobError> {
    let folder = disk.dump_path();
    let mut command =
        restic.command(&["restore", "--no-lock", &snapshot.id, "--target", ".", "--include", &folder])?;
    let piece = |number| (pieces::piece_path(&disk.target, number), pieces::piece_range(number, disk.bytes));

    let received = Arc::new(Mutex::new(ReceivedData::default()));
    let received_in_callback = Arc::clone(&received);
    let write = move |piece: &Range<u64>, data: &[u8], offset_in_piece: u64| {
        let offset = piece.start.saturating_add(offset_in_piece);
        if offset.saturating_add(data.len() as u64) > piece.end {
            return Err(format!("the chunk at byte {} of the backup is too long", piece.start));
        }
        on_data(offset, data)?;
        let mut received = lock(&received_in_callback);
        if received.offsets.insert(offset) {
            received.bytes += data.len() as u64;
        }
        Ok(())
    };
    let write_error = sink::mount_for_command(&mut command, disk.stored_piece_numbers().map(piece), write)?;

    let stored_bytes = disk.stored_bytes();
    run.report_progress(step, 0, stored_bytes);
    let exit = run.run_polling(&mut command, &mut |_| {}, &mut || {
        run.report_progress(step, lock(&received).bytes, stored_bytes);
        Ok(())
    })?;
    write_error.check()?;
    restic.check_read_exit(&exit, run)?;

    let received_bytes = lock(&received).bytes;
    if received_bytes != stored_bytes {
        let target = &disk.target;
        return Err(format!(
            "the backup has {received_bytes} of the {stored_bytes} bytes of disk {target}. Restore another backup, or add --salvage"
        )
        .into());
    }
    Ok(())
}
