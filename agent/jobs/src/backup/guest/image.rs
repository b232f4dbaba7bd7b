//! Writes a restored disk into a new image file of any format that QEMU supports.
//!
//! The data goes through qemu-nbd, which acknowledges each write, so that no write error goes unnoticed.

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

/// How long to wait for a reply from qemu-nbd. The timeout is long because the last request flushes the whole
/// image.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Zeros are written in parts of this size, because the length field of an NBD request has 32 bits.
const ZERO_REQUEST_BYTES_MAX: u64 = 1 << 30;
/// The default cluster size of qcow2.
const CLUSTER_BYTES: usize = 64 << 10;
/// Up to this many sparse writes may be in flight, to keep the storage busy.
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
    /// Creates an empty image. `options` are passed to `qemu-img create -o`.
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

    /// Creates an empty image for large writes, which bypass the host's page cache if the file system allows
    /// it.
    pub(crate) fn create_uncached(
        path: &Path,
        disk: &WritableDisk,
        bytes: u64,
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        Self::create_file(path, disk, bytes, &[], run)?;
        // With direct I/O, QEMU refuses a raw file whose size is not a multiple of the file system's block
        // size.
        let is_aligned = bytes.is_multiple_of(CLUSTER_BYTES as u64);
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
        let format = disk.format.as_str();
        let mut create = Command::new("qemu-img");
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
        image.connection.set_timeout(REPLY_TIMEOUT).map_err(|error| image.describe_error(&error))?;
        // The guest's definition may name a backing file, whose data would show through in unallocated areas.
        if disk.has_backing {
            image.write_zeros(0, bytes)?;
        }
        Ok(image)
    }

    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        self.request(NbdCommand::Write, offset, data.len() as u64, data)
    }

    /// Writes `data` but skips its clusters of zeros, so the area must not have been written before. An error
    /// may be reported only by a later call.
    pub(crate) fn write_sparse(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        for range in non_zero_runs(data) {
            self.await_pending_writes(PENDING_WRITES_MAX - 1)?;
            let start = offset + range.start as u64;
            let part = data.get(range).unwrap_or_default();
            self.connection
                .send(NbdCommand::Write, start, part.len() as u64, part)
                .map_err(|error| self.describe_error(&error))?;
            self.pending_writes += 1;
        }
        Ok(())
    }

    /// Writes zeros that take no space in the image.
    pub(crate) fn write_zeros(&mut self, offset: u64, length: u64) -> Result<(), String> {
        let end = offset + length;
        for start in (offset..end).step_by(ZERO_REQUEST_BYTES_MAX as usize) {
            self.request(NbdCommand::WriteZeros, start, (end - start).min(ZERO_REQUEST_BYTES_MAX), &[])?;
        }
        Ok(())
    }

    /// Flushes and closes the image, and verifies its size.
    pub(crate) fn finish(&mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.request(NbdCommand::Flush, 0, 0, &[])?;
        self.connection
            .send(NbdCommand::Disconnect, 0, 0, &[])
            .map_err(|error| self.describe_error(&error))?;
        self.server.wait_for_exit(run)?;

        let mut command = Command::new("qemu-img");
        let answer =
            run.query(command.args(["info", "--output=json", "-f", &self.format, "--"]).arg(&self.path))?;
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        let bytes = answer.get("virtual-size").and_then(Value::as_u64).unwrap_or(0);
        if bytes != self.bytes {
            let path = self.path.display();
            return Err(
                format!("the restored disk {path} has {bytes} bytes instead of {}", self.bytes).into()
            );
        }
        Ok(())
    }

    fn request(&mut self, kind: NbdCommand, offset: u64, length: u64, data: &[u8]) -> Result<(), String> {
        self.await_pending_writes(0)?;
        self.connection.request(kind, offset, length, data).map_err(|error| self.describe_error(&error))
    }

    fn await_pending_writes(&mut self, max_pending: usize) -> Result<(), String> {
        while self.pending_writes > max_pending {
            self.pending_writes -= 1;
            self.connection.await_reply().map_err(|error| self.describe_error(&error))?;
        }
        Ok(())
    }

    fn describe_error(&self, error: &io::Error) -> String {
        format!("qemu-nbd cannot write {}: {error}", self.path.display())
    }
}

/// Returns the ranges of `data` that remain when all clusters of zeros are left out.
fn non_zero_runs(data: &[u8]) -> Vec<Range<usize>> {
    static ZEROS: [u8; CLUSTER_BYTES] = [0; CLUSTER_BYTES];
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (cluster, start) in data.chunks(CLUSTER_BYTES).zip((0..).step_by(CLUSTER_BYTES)) {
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
    fn zero_clusters_are_skipped_and_adjacent_data_clusters_are_merged() {
        let mut data = vec![0; 4 * CLUSTER_BYTES + 10];
        assert_eq!(non_zero_runs(&data), []);
        for offset in [CLUSTER_BYTES - 1, CLUSTER_BYTES, 4 * CLUSTER_BYTES + 9] {
            data[offset] = 1;
        }
        assert_eq!(non_zero_runs(&data), [0..2 * CLUSTER_BYTES, 4 * CLUSTER_BYTES..4 * CLUSTER_BYTES + 10]);
    }
}
