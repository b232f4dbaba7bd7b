//! A minimal client for the Network Block Device protocol (see `doc/proto.md` of the NBD project), and a
//! handle for a `qemu-nbd` process.
//!
//! Backups and restores use NBD to read and write guest disks regardless of their image format.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::program::RunningProgram;

use crate::job::JobError;
use crate::program;
use crate::run::JobRun;

/// The time allowed for qemu-nbd to start, and to exit.
const START_AND_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time limit for a read. It is long enough for multipath storage to fail over, but not much longer,
/// because a job cannot be cancelled while it waits for a read.
const READ_TIMEOUT: Duration = Duration::from_secs(300);

const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
/// The size of the server's greeting: two magic numbers and the handshake flags.
const GREETING_BYTES: usize = 18;
/// The client flags `FIXED_NEWSTYLE` and `NO_ZEROES`, followed by the header of the option `EXPORT_NAME`.
const SELECT_EXPORT: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01";

#[derive(Clone, Copy)]
pub(super) enum NbdCommand {
    Read = 0,
    Write = 1,
    Disconnect = 2,
    Flush = 3,
    WriteZeros = 6,
}

/// The socket and export name under which a disk is served.
#[derive(Clone)]
pub(crate) struct NbdAddress {
    pub(crate) socket: PathBuf,
    pub(crate) export_name: String,
}

/// A running `qemu-nbd`, which is killed on drop.
pub(crate) struct NbdServer {
    process: RunningProgram,
    pub(crate) address: NbdAddress,
}

pub(crate) struct NbdConnection {
    stream: UnixStream,
    pub(crate) disk_bytes: u64,
}

impl NbdAddress {
    pub(crate) fn connect(&self) -> io::Result<NbdConnection> {
        let mut connection = NbdConnection { stream: UnixStream::connect(&self.socket)?, disk_bytes: 0 };
        connection.set_timeout(READ_TIMEOUT)?;
        let stream = &mut connection.stream;
        stream.read_exact(&mut [0; GREETING_BYTES])?;

        let name_length = (self.export_name.len() as u32).to_be_bytes();
        stream.write_all(&[SELECT_EXPORT, &name_length, self.export_name.as_bytes()].concat())?;

        let mut disk_bytes = [0; 8];
        let mut transmission_flags = [0; 2];
        stream.read_exact(&mut disk_bytes)?;
        stream.read_exact(&mut transmission_flags)?;
        Ok(NbdConnection { disk_bytes: u64::from_be_bytes(disk_bytes), ..connection })
    }

    /// Calls `visit` with the range and flags of each extent in the NBD metadata `context`. Fails unless the
    /// extents cover all `bytes` of the disk.
    pub(crate) fn for_each_extent(
        &self,
        context: &str,
        bytes: u64,
        run: &JobRun<'_>,
        mut visit: impl FnMut(Range<u64>, u64),
    ) -> Result<(), JobError> {
        let Self { socket, export_name: name } = self;
        let mut command = Command::new("nbdinfo");
        // The folder is kept out of the URI, because it contains the guest's name, which may need escaping.
        command.current_dir(socket.parent().unwrap_or(socket)).arg(format!("--map={context}"));
        command
            .arg(format!("nbd+unix:///{name}?socket={}", socket.file_name().unwrap_or_default().display()));

        let mut end = 0;
        let exit = run.run_program(&mut command, &mut |line| {
            let fields: Vec<u64> =
                line.split_whitespace().take(3).map_while(|word| word.parse().ok()).collect();
            if let [offset, length, flags] = fields[..]
                && offset == end
            {
                end = offset.saturating_add(length).min(bytes);
                visit(offset..end, flags);
            }
        })?;
        exit.check_success()?;
        if end == bytes {
            Ok(())
        } else {
            Err(format!("nbdinfo mapped {end} of {bytes} bytes of {name}").into())
        }
    }
}

impl NbdServer {
    /// Starts serving `image`, and returns the server with a first connection to it.
    pub(super) fn start(
        image: &Path,
        options: &[&str],
        socket: PathBuf,
        run: &JobRun<'_>,
    ) -> Result<(Self, NbdConnection), JobError> {
        DatalessFile.remove(&socket).map_err(crate::with_path(&socket))?;
        let mut serve = Command::new("qemu-nbd");
        serve.args(options).arg("--socket").arg(&socket).arg("--").arg(image);
        let address = NbdAddress { socket, export_name: String::new() };
        let mut server = Self { process: program::start(run.tag_with_run_marker(&mut serve))?, address };
        loop {
            match server.address.connect() {
                Ok(connection) => return Ok((server, connection)),
                Err(_)
                    if server.process.started_at().elapsed() < START_AND_EXIT_TIMEOUT
                        && server.process.is_running() =>
                {
                    run.pause(POLL_INTERVAL)?
                }
                Err(error) => {
                    return Err(format!("qemu-nbd did not open {}: {error}", image.display()).into());
                }
            }
        }
    }

    /// Waits, up to a timeout, for the server to close its image and exit.
    pub(super) fn wait_for_exit(&mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        let started = Instant::now();
        while started.elapsed() < START_AND_EXIT_TIMEOUT && self.process.is_running() {
            run.pause(POLL_INTERVAL)?;
        }
        Ok(())
    }
}

impl Drop for NbdServer {
    fn drop(&mut self) {
        self.process.kill();
        // A server that has exited by itself has already removed its socket.
        drop(DatalessFile.remove(&self.address.socket));
    }
}

impl NbdConnection {
    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(timeout))?;
        self.stream.set_write_timeout(Some(timeout))
    }

    pub(crate) fn read(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.request(NbdCommand::Read, offset, buffer.len() as u64, &[])?;
        self.stream.read_exact(buffer)
    }

    /// Sends a request, and waits for its reply.
    pub(super) fn request(
        &mut self,
        kind: NbdCommand,
        offset: u64,
        length: u64,
        data: &[u8],
    ) -> io::Result<()> {
        self.send(kind, offset, length, data)?;
        self.await_reply()
    }

    /// Waits for the next reply, which may belong to any pending request.
    pub(super) fn await_reply(&mut self) -> io::Result<()> {
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply)?;
        let reply = u128::from_be_bytes(reply);
        let magic = (reply >> 96) as u32;
        let error = (reply >> 64) as i32;
        match (magic, error) {
            (REPLY_MAGIC, 0) => Ok(()),
            // NBD uses the same error numbers as Linux.
            (REPLY_MAGIC, error) => Err(io::Error::from_raw_os_error(error)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    pub(super) fn send(&mut self, kind: NbdCommand, offset: u64, length: u64, data: &[u8]) -> io::Result<()> {
        let length = u32::try_from(length).map_err(io::Error::other)?;
        let flags = [0; 2];
        let cookie = [0; 8];
        let header = [
            &REQUEST_MAGIC.to_be_bytes()[..],
            &flags,
            &(kind as u16).to_be_bytes(),
            &cookie,
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        self.stream.write_all(&header.concat())?;
        self.stream.write_all(data)
    }
}
