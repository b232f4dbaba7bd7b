//! Streams a running guest into restic. restic takes any end of its input for the end of the file, and ends with status 0. So its input is
//! closed only after every disk was read in full. Otherwise restic is interrupted, and makes no snapshot.

use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use super::archive::{Contents, FILE, GAP_BYTES, Head, SavedDisk};
use super::{HAS_LAST_HEAD, ResticGuest, tag_of};
use crate::backup::guest::export::Export;
use crate::backup::guest::guard::Guard;
use crate::backup::guest::{self, restore};
use crate::backup::save::SAVING;
use crate::backup::tool::restic::save::{Line, PATIENCE, Summary};
use crate::backup::tool::{Saved, Snapshot, Tool};
use crate::job::Stopped;
use crate::run::Run;

/// As much as a pipe of Linux holds.
const BUFFER: usize = 64 << 10;

/// Counts what is written.
struct Counted<'a, W>(W, &'a AtomicU64);

impl<W: Write> Write for Counted<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let bytes = self.0.write(data)?;
        self.1.fetch_add(bytes as u64, Relaxed);
        Ok(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Counts what is read, without blocks of zeros.
struct Filled<'a, R>(R, &'a mut u64);

impl<R: Read> Read for Filled<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        static ZEROS: [u8; 4096] = [0; 4096];
        let bytes = self.0.read(buffer)?;
        let blocks = buffer.get(..bytes).unwrap_or_default().chunks(ZEROS.len());
        *self.1 +=
            blocks.filter(|block| !ZEROS.starts_with(block)).map(|block| block.len() as u64).sum::<u64>();
        Ok(bytes)
    }
}

impl ResticGuest<'_> {
    pub(super) fn back_up(&self, run: &Run<'_>) -> Result<Saved, Stopped> {
        let restic = &self.restic;
        // This takes a lock as a backup does. So the guest is not held while another backup removes unused data.
        let mut lock = restic.command(&["cat", "config"])?;
        restic.succeeded(&restic.when_unlocked(run, PATIENCE, &mut lock, &mut |_| {})?)?;
        guest::check_is_free(self.domain)?;
        let export = Export::read(self.domain, run)?;
        let (folder, state) = palisade_guests::backup::capture(self.domain)?;
        let disks = export.disks.iter().map(|disk| SavedDisk {
            target: disk.target.clone(),
            path: disk.file.clone(),
            bytes: export.sizes.get(&disk.target).copied().unwrap_or_default(),
            ownership: restore::ownership(&disk.file),
        });
        let contents = Contents {
            description: export.xml.clone(),
            state: folder,
            disks: disks.collect(),
            gap_bytes: GAP_BYTES,
        };
        let mut filled = vec![0; export.disks.len()];
        let (summary, sent) = Guard::during(self.domain, &export.sizes, run, |guard| {
            export.begin(run)?;
            self.stream(&Head { contents, state, bytes: 0 }, &export, guard, &mut filled, run)
        })?;

        let (id, disks) =
            (summary.snapshot_id, export.disks.iter().map(|disk| disk.file.clone()).zip(filled).collect());
        let snapshot = Snapshot::new(id.clone(), SystemTime::now(), Vec::new(), restic.repository);
        match restic.bytes(&snapshot, run) {
            Some(bytes) if bytes == sent => {
                Ok(Saved { id, bytes, new_bytes: Some(summary.data_added), disks })
            }
            stored => {
                let stored = stored.map_or_else(|| "an unknown number".to_owned(), |bytes| bytes.to_string());
                Err(restic.incomplete(&id, &format!("the repository has {stored} of {sent} bytes")))
            }
        }
    }

    /// Returns what restic says of its snapshot, and how many bytes it was sent. `filled` gets the data on each disk.
    fn stream(
        &self,
        head: &Head,
        export: &Export<'_>,
        guard: &Guard<'_>,
        filled: &mut [u64],
        run: &Run<'_>,
    ) -> Result<(Summary, u64), Stopped> {
        let mut command = self.restic.backup_command(&[])?;
        command.args(["--stdin", "--stdin-filename", FILE, "--tag", HAS_LAST_HEAD]);
        let paths = head.contents.disks.iter().map(|disk| &disk.path).chain([&head.contents.state]);
        command.args(paths.map(|path| format!("--tag={}", tag_of(path))));
        let opened = export.disks.iter().map(|disk| export.open(disk, run));
        let (disks, readers): (Vec<_>, Vec<_>) = opened.collect::<Result<_, _>>()?;
        let disks = disks.into_iter().zip(filled).map(|(disk, bytes)| Filled(disk, bytes)).collect();
        let (input, pipe) = io::pipe().map_err(|error| format!("cannot make a pipe for restic: {error}"))?;
        let (sent, failure) = (AtomicU64::new(0), OnceLock::new());
        let (total, mut seen, mut summary) = (export.sizes.values().sum(), 0, None);
        let note = self.restic.left_lock().note();
        // The intent is on the disk.
        let ended = std::thread::scope(|threads| {
            let writing = threads.spawn(|| {
                let written = head.write(disks, BufWriter::with_capacity(BUFFER, Counted(&pipe, &sent)));
                let error = written.err()?;
                // If restic has ended, it says why.
                if error.kind() != ErrorKind::BrokenPipe {
                    failure.get_or_init(|| error.to_string());
                }
                // The pipe stays open until restic has ended.
                Some(pipe)
            });
            let mut line = |line: &str| {
                if let Ok(Line::Summary(said)) = serde_json::from_str(line) {
                    summary = Some(said);
                }
            };
            let ended = run.with_input(&mut command, input.into(), &mut line, &mut || {
                let done = sent.load(Relaxed);
                run.count(SAVING, done.min(total), total);
                if std::mem::replace(&mut seen, done) == done { guard.check(run) } else { guard.look(run) }?;
                failure.get().map_or(Ok(()), |why| {
                    Err(format!("nothing was saved, because libvirt's backup job has ended early: {why}")
                        .into())
                })
            });
            // The thread may wait for either end.
            drop(command);
            readers.into_iter().for_each(|mut reader| reader.kill());
            drop(writing.join());
            ended
        })?;
        note.end(ended.status.code(), &ended.errors);
        self.restic.succeeded(&ended)?;
        Ok((Summary::given(summary)?, sent.into_inner()))
    }
}
