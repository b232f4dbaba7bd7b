//! A read-only NBD server that lets QEMU use the disks of a backup through a Unix socket (see `doc/proto.md`
//! of the NBD project).
//!
//! NBD is used instead of FUSE because QEMU reconnects by itself if this server restarts. A file in a FUSE
//! mount would stay broken until the guest restarted too.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::sys::socket::{Shutdown, UnixCredentials, getsockopt, shutdown, sockopt};
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::sync::lock;

use crate::backup::tool::restic::ViewedDisk;
use crate::with_path;

/// The two magic numbers, followed by the flags `FIXED_NEWSTYLE` and `NO_ZEROES`.
const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
const OPTION_MAGIC: &[u8] = b"IHAVEOPT";
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

const OPTION_GO: u32 = 7;
const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const REPLY_UNSUPPORTED: u32 = 0x8000_0001;
const REPLY_UNKNOWN_EXPORT: u32 = 0x8000_0006;
const INFO_EXPORT: u16 = 0;
/// The flags `HAS_FLAGS` and `READ_ONLY`.
const EXPORT_FLAGS: u16 = 0b11;
const COMMAND_READ: u16 = 0;

/// The protocol's size limits for an option and a read. Enforcing them bounds our memory use (SAFE-12).
const OPTION_BYTES_MAX: u32 = 8 << 10;
const READ_BYTES_MAX: u32 = 32 << 20;
/// QEMU has at most this many requests in flight. Each gets a thread, so that a slow read does not delay the
/// others.
const THREADS_PER_CLIENT: usize = 16;

/// Fills a buffer from the disk with the given index, starting at the given offset.
type ReadDisk = dyn Fn(usize, &mut [u8], u64) -> io::Result<()> + Send + Sync;

/// A server that accepts clients until it is dropped.
pub(crate) struct DiskServer {
    socket: PathBuf,
    listener: Arc<UnixListener>,
}

struct Exports {
    disks: Vec<ViewedDisk>,
    read: Box<ReadDisk>,
}

struct ReadRequest {
    cookie: [u8; 8],
    offset: u64,
    length: u32,
}

impl DiskServer {
    /// Starts exporting each disk under its target name, such as `vda`. Root may always connect, and other
    /// users only if `may_connect` allows it.
    pub(crate) fn start(
        socket: &Path,
        disks: Vec<ViewedDisk>,
        read: impl Fn(usize, &mut [u8], u64) -> io::Result<()> + Send + Sync + 'static,
        may_connect: impl Fn(&UnixCredentials) -> bool + Send + 'static,
    ) -> Result<Self, String> {
        let listener = Arc::new(listen(socket).map_err(with_path(socket))?);
        let server = Self { socket: socket.to_owned(), listener: Arc::clone(&listener) };
        let exports = Arc::new(Exports { disks, read: Box::new(read) });
        std::thread::spawn(move || {
            loop {
                let client = match listener.accept() {
                    Ok((client, _)) => client,
                    // The server has been dropped.
                    Err(error) if error.kind() == ErrorKind::InvalidInput => return,
                    Err(_) => continue,
                };
                let peer = getsockopt(&client, sockopt::PeerCredentials);
                if peer.is_ok_and(|peer| peer.uid() == 0 || may_connect(&peer)) {
                    let exports = Arc::clone(&exports);
                    std::thread::spawn(move || exports.serve(&client));
                }
            }
        });
        Ok(server)
    }
}

impl Drop for DiskServer {
    fn drop(&mut self) {
        drop(DatalessFile.remove(&self.socket));
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
    }
}

fn listen(socket: &Path) -> io::Result<UnixListener> {
    let (folder, name) = socket.parent().zip(socket.file_name()).ok_or(ErrorKind::InvalidInput)?;
    DatalessFile.remove(socket)?;
    // A socket address is limited to 107 bytes, so the folder is reached through its file descriptor.
    let folder = File::open(folder)?;
    let listener =
        UnixListener::bind(Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name))?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

impl Exports {
    fn serve(&self, client: &UnixStream) -> io::Result<()> {
        let (disk_index, disk) = self.negotiate(client)?;
        let requests = Mutex::new(client);
        let replies = Mutex::new(client);
        let answer_requests = || -> io::Result<()> {
            loop {
                let request = read_request(&mut *lock(&requests))?;
                let result = self.read(disk_index, disk, &request);
                let error = result.as_ref().err().map_or(0, |error| *error as u32);
                let mut client = lock(&replies);
                client.write_all(
                    &[&REPLY_MAGIC.to_be_bytes()[..], &error.to_be_bytes(), &request.cookie].concat(),
                )?;
                client.write_all(&result.unwrap_or_default())?;
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..THREADS_PER_CLIENT {
                scope.spawn(|| {
                    drop(answer_requests());
                    // This makes the next read of the other threads fail, so that they exit too.
                    client.shutdown(std::net::Shutdown::Both)
                });
            }
        });
        Ok(())
    }

    /// Performs the handshake, and returns the disk that the client has chosen together with its index.
    fn negotiate(&self, mut client: &UnixStream) -> io::Result<(usize, &ViewedDisk)> {
        client.write_all(GREETING)?;
        let _client_flags: [u8; 4] = read_array(&mut client)?;
        loop {
            let magic: [u8; 8] = read_array(&mut client)?;
            let option = u32::from_be_bytes(read_array(&mut client)?);
            let length = u32::from_be_bytes(read_array(&mut client)?);
            if magic != OPTION_MAGIC || length > OPTION_BYTES_MAX {
                return Err(ErrorKind::InvalidData.into());
            }
            let mut data = vec![0; length as usize];
            client.read_exact(&mut data)?;

            if option != OPTION_GO {
                reply_to_option(client, option, REPLY_UNSUPPORTED, &[])?;
                continue;
            }
            let is_requested_export =
                |(_, disk): &(usize, &ViewedDisk)| export_name(&data) == Some(disk.target.as_bytes());
            let Some((disk_index, disk)) = self.disks.iter().enumerate().find(is_requested_export) else {
                reply_to_option(client, option, REPLY_UNKNOWN_EXPORT, &[])?;
                continue;
            };

            let info =
                [&INFO_EXPORT.to_be_bytes()[..], &disk.bytes.to_be_bytes(), &EXPORT_FLAGS.to_be_bytes()];
            reply_to_option(client, option, REPLY_INFO, &info.concat())?;
            reply_to_option(client, option, REPLY_ACK, &[])?;
            return Ok((disk_index, disk));
        }
    }

    /// Serves one read. The error is sent as is, because NBD uses the same error numbers as Linux.
    fn read(&self, disk_index: usize, disk: &ViewedDisk, request: &ReadRequest) -> Result<Vec<u8>, Errno> {
        let end = request.offset.checked_add(request.length.into());
        if request.length > READ_BYTES_MAX || end.is_none_or(|end| end > disk.bytes) {
            return Err(Errno::EINVAL);
        }
        let mut data = vec![0; request.length as usize];
        (self.read)(disk_index, &mut data, request.offset).map_err(|_| Errno::EIO)?;
        Ok(data)
    }
}

/// Extracts the export name from the data of a `GO` option, which begins with the name's length.
fn export_name(data: &[u8]) -> Option<&[u8]> {
    let (length, rest) = data.split_first_chunk()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

fn reply_to_option(mut client: &UnixStream, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
    let length = data.len() as u32;
    let magic = OPTION_REPLY_MAGIC.to_be_bytes();
    client.write_all(
        &[&magic[..], &option.to_be_bytes(), &kind.to_be_bytes(), &length.to_be_bytes(), data].concat(),
    )
}

/// Reads the next request. Any command other than a read is an error, which closes the connection. That is
/// also the right response to `DISC`, the only other command that a client may send to this server.
fn read_request(client: &mut impl Read) -> io::Result<ReadRequest> {
    let magic = u32::from_be_bytes(read_array(client)?);
    let _flags: [u8; 2] = read_array(client)?;
    let command = u16::from_be_bytes(read_array(client)?);
    if magic != REQUEST_MAGIC || command != COMMAND_READ {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok(ReadRequest {
        cookie: read_array(client)?,
        offset: u64::from_be_bytes(read_array(client)?),
        length: u32::from_be_bytes(read_array(client)?),
    })
}

fn read_array<const N: usize>(client: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    client.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use palisade_guests::backup::overlay::backing_uri;

    use super::*;

    #[test]
    #[ignore = "needs qemu-utils"]
    fn qemu_reads_each_disk_and_gets_an_error_for_a_failed_read() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("socket");
        let disks = ["vda", "vdb"].map(|target| ViewedDisk { target: target.to_owned(), bytes: 2 << 20 });
        let read = |disk: usize, buffer: &mut [u8], offset: u64| {
            buffer.fill(disk as u8 + 1);
            if offset < 1 << 20 { Ok(()) } else { Err(ErrorKind::Other.into()) }
        };
        let server = DiskServer::start(&socket, disks.to_vec(), read, |_| true).unwrap();
        let succeeds = |target, command| {
            let arguments = ["-r", "-f", "raw", "-c", command, &backing_uri(target, &socket)];
            Command::new("qemu-io").args(arguments).output().unwrap().status.success()
        };
        assert!(succeeds("vda", "read -P 1 0 1M") && succeeds("vdb", "read -P 2 512 1k"));
        assert!(!succeeds("vda", "read -P 2 0 1M"));
        assert!(!succeeds("vda", "read 1M 1k"));
        assert!(!succeeds("vdc", "read 0 1k"));
        drop(server);
        assert!(!succeeds("vda", "read 0 1k"));
    }
}
