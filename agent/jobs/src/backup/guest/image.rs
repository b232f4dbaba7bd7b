//! Writes a new disk image through qemu-nbd, which acknowledges each write.

use std::io;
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

/// An image that is being written.
pub(crate) struct ImageWriter<'a> {
    path: &'a Path,
    format: &'a str,
    bytes: u64,
    connection: NbdConnection,
    server: NbdServer,
}

impl<'a> ImageWriter<'a> {
    /// Creates an empty image. `options` are those of `qemu-img create`.
    pub(crate) fn create(
        path: &'a Path,
        disk: &'a WritableDisk,
        bytes: u64,
        options: &[String],
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let (format, mut create) = (disk.format.as_str(), Command::new("qemu-img"));
        create.args(["create", "-q", "-f", format]).args(options.iter().flat_map(|option| ["-o", option]));
        run.run_checked(create.arg("--").arg(path).arg(bytes.to_string()))?;
        let (server, connection) =
            NbdServer::start(path, &["--discard=unmap", "--format", format], socket, run)?;
        let mut image = Self { path, format, bytes, connection, server };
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

    /// Writes to a place that has not been written yet, and so has zeros already.
    pub(crate) fn write_sparse(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        static ZEROS: [u8; 4096] = [0; 4096];
        if data.chunks(ZEROS.len()).all(|part| ZEROS.starts_with(part)) {
            Ok(())
        } else {
            self.write(offset, data)
        }
    }

    /// The zeros take no space in the image.
    pub(crate) fn write_zeros(&mut self, offset: u64, length: u64) -> Result<(), String> {
        let end = offset + length;
        (offset..end).step_by(ZEROS_MAX as usize).try_for_each(|offset| {
            self.request(NbdCommand::WriteZeros, offset, (end - offset).min(ZEROS_MAX), &[])
        })
    }

    /// Brings the image to the disk, and reads its size back.
    pub(crate) fn finish(mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.request(NbdCommand::Flush, 0, 0, &[])?;
        self.connection.send(NbdCommand::Disconnect, 0, 0, &[]).map_err(|error| self.failed(&error))?;
        self.server.wait_for_exit(run)?;
        let mut ask = Command::new("qemu-img");
        let answer =
            run.query(ask.args(["info", "--output=json", "-f", self.format, "--"]).arg(self.path))?;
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
        self.connection.request(kind, offset, length, data).map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> String {
        format!("qemu-nbd cannot write {}: {error}", self.path.display())
    }
}
