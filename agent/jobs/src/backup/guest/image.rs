//! Writes a new disk image through qemu-nbd, which acknowledges each write (`doc/proto.md` of the NBD project).

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_libvirt::description::WrittenDisk;
use palisade_os::destroy::{NoData, Owner as _};
use palisade_os::program::Running;
use serde_json::Value;

use crate::job::Stopped;
use crate::program;
use crate::run::Run;

/// qemu-nbd starts and ends within this time.
const START: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The last request flushes the whole image.
const ANSWER: Duration = Duration::from_secs(3600);
/// The length of a request has 32 bits.
const ZEROS_MAX: u64 = 1 << 30;

const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const DISCONNECT: u16 = 2;
const WRITE_ZEROES: u16 = 6;

/// An image that is being written.
pub(crate) struct Image<'a> {
    path: &'a Path,
    format: &'a str,
    bytes: u64,
    connection: UnixStream,
    server: Server,
}

struct Server {
    process: Running,
    socket: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Usually both are gone.
        self.process.kill();
        drop(NoData.remove(&self.socket));
    }
}

impl<'a> Image<'a> {
    /// Creates an empty image. `options` are those of `qemu-img create`.
    pub(crate) fn create(
        path: &'a Path,
        disk: &'a WrittenDisk,
        bytes: u64,
        options: &[String],
        socket: PathBuf,
        run: &Run<'_>,
    ) -> Result<Self, Stopped> {
        let (format, mut create) = (disk.format.as_str(), Command::new("qemu-img"));
        create.args(["create", "-q", "-f", format]).args(options.iter().flat_map(|option| ["-o", option]));
        run.does(create.arg("--").arg(path).arg(bytes.to_string()))?;
        NoData.remove(&socket).map_err(crate::at(&socket))?;
        let mut serve = Command::new("qemu-nbd");
        serve.args(["--discard=unmap", "--format", format, "--socket"]).arg(&socket).arg("--").arg(path);
        let mut server = Server { process: program::start(run.marked(&mut serve))?, socket };
        let begun = Instant::now();
        let connection = loop {
            match UnixStream::connect(&server.socket) {
                Ok(connection) => break connection,
                Err(_) if begun.elapsed() < START && server.process.runs() => run.pause(POLL_INTERVAL)?,
                Err(error) => {
                    return Err(format!("qemu-nbd has not opened {}: {error}", path.display()).into());
                }
            }
        };
        let mut image = Self { path, format, bytes, connection, server };
        image.greet().map_err(|error| image.failed(&error))?;
        // The description of the guest may name the backing file. Its data would show wherever the image has neither data nor zeros.
        if disk.has_backing {
            image.write_zeros(0, bytes)?;
        }
        Ok(image)
    }

    fn greet(&mut self) -> io::Result<()> {
        self.connection.set_read_timeout(Some(ANSWER))?;
        self.connection.set_write_timeout(Some(ANSWER))?;
        self.connection.read_exact(&mut [0; 18])?;
        // The flags FIXED_NEWSTYLE and NO_ZEROES, and the option EXPORT_NAME with an empty name.
        self.connection.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")?;
        self.connection.read_exact(&mut [0; 10])
    }

    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        self.request(WRITE, offset, data.len() as u64, data)
    }

    /// Writes to a place that has not been written yet, and so has zeros already.
    pub(crate) fn write_to_new(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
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
        (offset..end)
            .step_by(ZEROS_MAX as usize)
            .try_for_each(|offset| self.request(WRITE_ZEROES, offset, (end - offset).min(ZEROS_MAX), &[]))
    }

    /// Brings the image to the disk, and reads its size back.
    pub(crate) fn finish(mut self, run: &Run<'_>) -> Result<(), Stopped> {
        self.request(FLUSH, 0, 0, &[])?;
        self.send(DISCONNECT, 0, 0, &[]).map_err(|error| self.failed(&error))?;
        let begun = Instant::now();
        while begun.elapsed() < START && self.server.process.runs() {
            run.pause(POLL_INTERVAL)?;
        }
        let mut ask = Command::new("qemu-img");
        let answer = run.ask(ask.args(["info", "--output=json", "-f", self.format, "--"]).arg(self.path))?;
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        match answer.get("virtual-size").and_then(Value::as_u64).unwrap_or(0) {
            bytes if bytes == self.bytes => Ok(()),
            bytes => {
                let path = self.path.display();
                Err(format!("the restored disk {path} has {bytes} bytes instead of {}", self.bytes).into())
            }
        }
    }

    fn request(&mut self, kind: u16, offset: u64, length: u64, data: &[u8]) -> Result<(), String> {
        let mut exchange = || {
            self.send(kind, offset, length, data)?;
            let mut reply = [0; 16];
            self.connection.read_exact(&mut reply)?;
            let reply = u128::from_be_bytes(reply);
            match ((reply >> 96) as u32, (reply >> 64) as i32) {
                (REPLY, 0) => Ok(()),
                // The protocol has the error numbers of Linux.
                (REPLY, error) => Err(io::Error::from_raw_os_error(error)),
                _ => Err(io::ErrorKind::InvalidData.into()),
            }
        };
        exchange().map_err(|error| self.failed(&error))
    }

    fn send(&mut self, kind: u16, offset: u64, length: u64, data: &[u8]) -> io::Result<()> {
        let length = u32::try_from(length).map_err(io::Error::other)?;
        let header = [
            &REQUEST.to_be_bytes()[..],
            &[0; 2],
            &kind.to_be_bytes(),
            &[0; 8],
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        self.connection.write_all(&header.concat())?;
        self.connection.write_all(data)
    }

    fn failed(&self, error: &io::Error) -> String {
        format!("qemu-nbd cannot write {}: {error}", self.path.display())
    }
}
