//! Writes a new disk image through qemu-nbd, which acknowledges each write.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use palisade_libvirt::backup_xml::WritableDisk;
use serde_json::Value;

use super::nbd::{NbdCommand, NbdConnection, NbdServer};
use crate::job::JobError;
use crate::run::JobRun;

/// The last request flushes the whole image.
const ANSWER: Duration = Duration::from_secs(3600);
/// The length of a request has 32 bits.
const ZEROS_MAX: u64 = 1 << 30;
/// The usual cluster of qcow2.
const CLUSTER: usize = 64 << 10;
/// This many writes to new places may be on their way, so that the storage is kept busy.
const PENDING_WRITES_MAX: usize = 8;

/// An image that is being written.
pub(crate) struct ImageWriter {
    path: PathBuf,
    format: String,
    bytes: u64,
    connection: NbdConnection,
    server: NbdServer,
    /// The number of writes that qemu-nbd has not acknowledged yet.
    pending_writes: usize,
}

impl ImageWriter {
    /// Creates an empty image. `options` are those of `qemu-img create`.
    pub(crate) fn create(
        path: &Path,
        disk: &WritableDisk,
        bytes: u64,
        options: &[String],
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        Self::create_file(path, disk, bytes, options, run)?;
        Self::open(path, disk, bytes, "--cache=writeback", socket, run)
    }

    /// Creates an empty image for large writes. They bypass the host's page cache, if the file system allows that.
    pub(crate) fn create_uncached(
        path: &Path,
        disk: &WritableDisk,
        bytes: u64,
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        Self::create_file(path, disk, bytes, &[], run)?;
        // With direct I/O, QEMU refuses a raw file that ends within a block of the file system.
        let is_aligned = bytes.is_multiple_of(CLUSTER as u64);
        let allows_direct_io =
            is_aligned && File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(path).is_ok();
        let cache = if allows_direct_io { "--cache=none" } else { "--cache=writeback" };
        Self::open(path, disk, bytes, cache, socket, run)
    }

    fn create_file(
        path: &Path,
        disk: &WritableDisk,
        bytes: u64,
        options: &[String],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let (format, mut create) = (disk.format.as_str(), Command::new("qemu-img"));
        create.args(["create", "-q", "-f", format]).args(options.iter().flat_map(|option| ["-o", option]));
        run.run_checked(create.arg("--").arg(path).arg(bytes.to_string()))
    }

    fn open(
        path: &Path,
        disk: &WritableDisk,
        bytes: u64,
        cache_option: &str,
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let format = disk.format.clone();
        let (server, connection) =
            NbdServer::start(path, &["--discard=unmap", cache_option, "--format", &format], socket, run)?;
        let mut image = Self { path: path.to_owned(), format, bytes, connection, server, pending_writes: 0 };
        image.connection.set_timeout(ANSWER).map_err(|error| image.failed(&error))?;
        // The description of the guest may name the backing file. Its data would show wherever the image has neither data nor zeros.
        if disk.has_backing {
            image.write_zeros(0, bytes)?;
        }
        Ok(image)
    }

    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        self.request(NbdCommand::Write, offset, data.len() as u64, data)
    }

    /// Writes to a place that has not been written yet, and so has zeros already. A failure may show only at a later call.
    pub(crate) fn write_sparse(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        for run in non_zero_runs(data) {
            self.await_pending_writes(PENDING_WRITES_MAX - 1)?;
            let start = offset + run.start as u64;
            let part = data.get(run).unwrap_or_default();
            self.connection
                .send(NbdCommand::Write, start, part.len() as u64, part)
                .map_err(|error| self.failed(&error))?;
            self.pending_writes += 1;
        }
        Ok(())
    }

    /// The zeros take no space in the image.
    pub(crate) fn write_zeros(&mut self, offset: u64, length: u64) -> Result<(), String> {
        let end = offset + length;
        (offset..end).step_by(ZEROS_MAX as usize).try_for_each(|offset| {
            self.request(NbdCommand::WriteZeros, offset, (end - offset).min(ZEROS_MAX), &[])
        })
    }

    /// Brings the image to the disk, and reads its size back.
    pub(crate) fn finish(&mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.request(NbdCommand::Flush, 0, 0, &[])?;
        self.connection.send(NbdCommand::Disconnect, 0, 0, &[]).map_err(|error| self.failed(&error))?;
        self.server.wait_for_exit(run)?;
        let mut ask = Command::new("qemu-img");
        let answer =
            run.query(ask.args(["info", "--output=json", "-f", &self.format, "--"]).arg(&self.path))?;
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        match answer.get("virtual-size").and_then(Value::as_u64).unwrap_or(0) {
            bytes if bytes == self.bytes => Ok(()),
            bytes => {
                let path = self.path.display();
                Err(format!("the restored disk {path} has {bytes} bytes instead of {}", self.bytes).into())
            }
        }
    }

    fn request(&mut self, kind: NbdCommand, offset: u64, length: u64, data: &[u8]) -> Result<(), String> {
        self.await_pending_writes(0)?;
        self.connection.request(kind, offset, length, data).map_err(|error| self.failed(&error))
    }

    fn await_pending_writes(&mut self, allowed: usize) -> Result<(), String> {
        while self.pending_writes > allowed {
            self.pending_writes -= 1;
            self.connection.await_reply().map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    fn failed(&self, error: &io::Error) -> String {
        format!("qemu-nbd cannot write {}: {error}", self.path.display())
    }
}

/// The ranges of `data` that remain without its clusters of zeros.
fn non_zero_runs(data: &[u8]) -> Vec<Range<usize>> {
    static ZEROS: [u8; CLUSTER] = [0; CLUSTER];
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (cluster, start) in data.chunks(CLUSTER).zip((0..).step_by(CLUSTER)) {
        if ZEROS.starts_with(cluster) {
            continue;
        }
        match runs.last_mut() {
            Some(last) if last.end == start => last.end += cluster.len(),
            Some(_) | None => runs.push(start..start + cluster.len()),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clusters_with_data_are_written_and_neighbours_are_joined() {
        let mut data = vec![0; 4 * CLUSTER + 10];
        assert_eq!(non_zero_runs(&data), []);
        for offset in [CLUSTER - 1, CLUSTER, 4 * CLUSTER + 9] {
            data[offset] = 1;
        }
        assert_eq!(non_zero_runs(&data), [0..2 * CLUSTER, 4 * CLUSTER..4 * CLUSTER + 10]);
    }
}
