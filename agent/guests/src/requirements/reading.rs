//! Tests whether a disk is readable, by reading one block without this host's page cache.
//!
//! Only errors that indicate a storage failure count against a disk. If this process cannot read a disk for
//! any other reason, QEMU may still be able to, so the result is [`StorageReading::Unknown`]. A reading can
//! block for as long as the storage hangs.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, PosixFadviseAdvice, fcntl, posix_fadvise};
use nix::libc;
use nix::sys::stat::major;
use nix::sys::statfs::{NFS_SUPER_MAGIC, statfs};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use palisade_libvirt::definition::NetworkDisk;
use palisade_os::file;
use palisade_os::program::{self, TimeLimit};

use super::secrets::{SecretValue, read_secret, run_with_secret};
use crate::disk_identity::DRBD_MAJOR;
use crate::image_staleness::FileStamp;
use crate::libvirt::virsh;
use crate::state::SHARED_STATE_FOLDER;

/// The size of a test read. No device has larger sectors than this.
const BLOCK_BYTES: usize = 4096;
/// How long to wait for the server of a network disk.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The errors that indicate a storage failure. Any other error, such as a SCSI reservation held by the guest
/// itself, says nothing about the disk.
const STORAGE_ERRORS: [Errno; 14] = {
    use Errno::*;
    [
        EIO,
        ENXIO,
        ENODEV,
        ENODATA,
        ENOLINK,
        EREMOTEIO,
        EUCLEAN,
        ESTALE,
        ETIMEDOUT,
        ENOTCONN,
        ESHUTDOWN,
        ECONNABORTED,
        EHOSTDOWN,
        EHOSTUNREACH,
    ]
};
/// The reason for a network disk whose server answers with an error.
pub(crate) const SERVER_ERROR_REASON: &str = "its server reports an error";
/// The offsets of the bytes that QEMU locks in an image. Byte 101 is locked while QEMU has write access, and
/// byte 201 while it forbids other programs to write (`block/file-posix.c`).
const LOCKED_BYTES: [libc::off_t; 2] = [101, 201];

/// A disk or file whose availability is monitored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StorageLocation {
    /// An image or a device.
    Path(PathBuf),
    Network(NetworkDisk),
    /// The file with a guest's state.
    StateFile(PathBuf),
}

/// Whether a guest on this host has a disk open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Idle,
    InUse,
}

/// The result of reading a [`StorageLocation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StorageReading {
    Readable,
    /// A block device is readable, and has this size in bytes.
    DeviceSize(u64),
    StateStamp(FileStamp),
    /// This process cannot read the disk, which does not mean that QEMU cannot.
    Unknown,
    Missing,
    Failed(String),
    /// The storage has not answered for this long.
    NoAnswerFor(Duration),
}

impl StorageLocation {
    /// Returns a name for the storage, which is the same for all disks on it.
    pub(crate) fn storage_name(&self) -> String {
        let folder = match self {
            Self::Network(disk) => return disk.storage_label.clone(),
            Self::Path(path) => path.parent(),
            Self::StateFile(path) => match path.ancestors().nth(2) {
                Some(folder) if folder.ends_with(SHARED_STATE_FOLDER) => folder.parent(),
                folder => folder,
            },
        };
        folder.unwrap_or(Path::new("/")).display().to_string()
    }

    pub(crate) fn read(&self, usage: Usage) -> StorageReading {
        match self {
            Self::Path(path) => {
                let nfs_result = if usage == Usage::InUse { probe_nfs_server(path) } else { None };
                classify_result(nfs_result.unwrap_or_else(|| read_block(path)))
            }
            Self::StateFile(path) => classify_result(
                open(path)
                    .and_then(|file| file.metadata())
                    .map(|metadata| StorageReading::StateStamp(FileStamp::from_metadata(&metadata))),
            ),
            Self::Network(disk) => read_network_disk(disk).unwrap_or_else(|| probe_servers(disk)),
        }
    }
}

impl std::fmt::Display for StorageLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path(path) | Self::StateFile(path) => write!(f, "{}", path.display()),
            Self::Network(disk) => write!(f, "on {}", disk.storage_label),
        }
    }
}

impl StorageReading {
    /// Whether the storage fails or hangs. A missing file does not count, because a running guest keeps it
    /// open.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::NoAnswerFor(_))
    }

    /// Describes what is wrong, as a phrase that follows the name of the disk.
    pub(crate) fn fault(&self) -> Option<String> {
        match self {
            Self::Readable | Self::DeviceSize(_) | Self::StateStamp(_) | Self::Unknown => None,
            Self::Missing => Some("does not exist".to_owned()),
            Self::Failed(reason) => Some(format!("cannot be read ({reason})")),
            Self::NoAnswerFor(_) => Some("is not responding".to_owned()),
        }
    }
}

fn classify_result(read: io::Result<StorageReading>) -> StorageReading {
    read.unwrap_or_else(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOENT | Errno::ENOTDIR) => StorageReading::Missing,
        Some(errno) if STORAGE_ERRORS.contains(&errno) => StorageReading::Failed(errno.desc().to_owned()),
        Some(_) | None => StorageReading::Unknown,
    })
}

/// Opens a file for reading, with direct I/O if possible. An NFS server may deny root access to a file that
/// QEMU's user owns. In that case this thread opens the file as its owner.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    match open_direct(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        opened => return opened,
    }
    let metadata = fs::metadata(path)?;
    let previous_group = setfsgid(Gid::from_raw(metadata.gid()));
    let previous_user = setfsuid(Uid::from_raw(metadata.uid()));
    let opened = open_direct(path);
    setfsuid(previous_user);
    setfsgid(previous_group);
    opened
}

/// Falls back to buffered I/O on a file system that does not support direct I/O.
fn open_direct(path: &Path) -> io::Result<File> {
    let open_with =
        |flags: OFlag| File::options().read(true).custom_flags((flags | OFlag::O_NONBLOCK).bits()).open(path);
    match open_with(OFlag::O_DIRECT) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => open_with(OFlag::empty()),
        opened => opened,
    }
}

/// Returns the options with which QEMU's tools can read an image while a guest, or a failed host, holds its
/// locks.
pub(crate) fn unlocked_file_options(image: &Path) -> String {
    let driver = if image.starts_with("/dev") && !image.is_file() { "host_device" } else { "file" };
    // In QEMU's options, a comma is escaped by doubling it.
    let name = image.to_string_lossy().replace(',', ",,");
    format!("file.driver={driver},file.locking=off,file.filename={name}")
}

/// Makes `command` run as the owner of `path` if an NFS server denies root access to the file.
pub(crate) fn run_as_owner_if_denied(command: &mut Command, path: &Path) {
    let is_denied = File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if is_denied && let Ok(owner) = fs::metadata(path) {
        command.uid(owner.uid()).gid(owner.gid());
    }
}

/// Opens a file without acquiring an NFS delegation. If this host crashed while holding one, another host
/// could not replace the file until the lease expired. Linux requests no delegation for a file that is opened
/// for direct I/O (`nfs4_map_atomic_open_share`).
pub(crate) fn open_undelegated(path: &Path) -> io::Result<File> {
    let file = open(path)?;
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty()))?;
    Ok(file)
}

/// Checks a file's NFS server by asking for its free space. Returns `None` if the file is not on NFS.
///
/// `stat` or a direct read would first flush all cached writes to the file, and stall its guest meanwhile
/// (`nfs_getattr` and `nfs_block_buffered` in Linux).
fn probe_nfs_server(path: &Path) -> Option<io::Result<StorageReading>> {
    match statfs(path) {
        Ok(file_system) if file_system.filesystem_type() == NFS_SUPER_MAGIC => {
            Some(Ok(StorageReading::Readable))
        }
        Err(errno) if STORAGE_ERRORS.contains(&errno) => Some(Err(errno.into())),
        Ok(_) | Err(_) => None,
    }
}

fn read_block(path: &Path) -> io::Result<StorageReading> {
    let metadata = fs::metadata(path)?;
    let is_device = metadata.file_type().is_block_device();
    // DRBD devices are not opened, because an open device cannot be demoted to secondary.
    // `palisade keep-drbd` monitors them instead.
    if !(metadata.is_file() || is_device) || (is_device && major(metadata.rdev()) == DRBD_MAJOR) {
        return Ok(StorageReading::Unknown);
    }

    let mut file = open(path)?;
    // Direct I/O needs an aligned buffer, so allocate twice the size and use an aligned slice.
    let mut buffer = [0; 2 * BLOCK_BYTES];
    // Drop the cached block, in case the file system lacks direct I/O. If that fails, the cache may serve the
    // read.
    let _ = posix_fadvise(&file, 0, BLOCK_BYTES as libc::off_t, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    let aligned = buffer.as_ptr().align_offset(BLOCK_BYTES);
    file.read_at(buffer.get_mut(aligned..aligned + BLOCK_BYTES).unwrap_or_default(), 0)?;
    Ok(if is_device {
        StorageReading::DeviceSize(file.seek(SeekFrom::End(0))?)
    } else {
        StorageReading::Readable
    })
}

/// Returns the first failure among the files and devices that a process has open for writing. This also
/// reaches files whose paths have disappeared.
pub(crate) fn failure_of_open_files(pid: u32) -> Option<StorageReading> {
    // A process that has ended has no files.
    let files = file::list(Path::new(&format!("/proc/{pid}/fd"))).ok()?;
    let writable =
        files.iter().filter(|link| link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0));
    writable
        .map(|link| classify_result(read_block(link)))
        .find(|reading| matches!(reading, StorageReading::Failed(_)))
}

/// Whether a process on any host keeps QEMU from writing this image.
pub(crate) fn is_locked(path: &Path) -> bool {
    let is_byte_locked = |file: &File, l_start| {
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK as _,
            l_whence: libc::SEEK_SET as _,
            l_start,
            l_len: 1,
            l_pid: 0,
        };
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && i32::from(lock.l_type) != libc::F_UNLCK
    };
    // If the locks cannot be read, the start itself will reveal them.
    path.is_file()
        && open(path).is_ok_and(|file| LOCKED_BYTES.into_iter().any(|byte| is_byte_locked(&file, byte)))
}

/// Reads the first sector with `qemu-io`. Returns `None` if this process cannot open the disk. That is not a
/// fault, because a running guest needs neither `qemu-io` nor the secret nor the server's address.
fn read_network_disk(disk: &NetworkDisk) -> Option<StorageReading> {
    let mut command = program::command(
        "qemu-io",
        &["-r", "-c", "read 0 512", "--image-opts", disk.image_options.as_ref()?],
    );
    let mut value = String::new();
    if let Some(secret) = &disk.secret {
        command.args(["--object", "secret,id=secret,format=base64,file=/dev/stdin"]);
        let SecretValue::Known(known) = read_secret(secret, |args| virsh(args)) else { return None };
        value = known;
    }
    match run_with_secret(&mut command, &value, TimeLimit::After(SERVER_TIMEOUT))? {
        Ok(output) if output.contains("read 512/512 bytes") => Some(StorageReading::Readable),
        Ok(output) if output.contains("read failed") => {
            Some(StorageReading::Failed(SERVER_ERROR_REASON.to_owned()))
        }
        Err(error) if matches!(error.kind, program::ProgramErrorKind::TimedOut(_)) => {
            Some(StorageReading::NoAnswerFor(SERVER_TIMEOUT))
        }
        Ok(_) | Err(_) => None,
    }
}

/// Reports a failure if no server accepts a TCP connection. An accepted connection proves nothing about the
/// disk.
fn probe_servers(disk: &NetworkDisk) -> StorageReading {
    let mut reading = StorageReading::Unknown;
    for (host, port) in &disk.servers {
        // An unresolved name may only mean that DNS is down, which does not affect a running guest.
        let Ok(addresses) = (host.as_str(), *port).to_socket_addrs() else { return StorageReading::Unknown };
        for address in addresses {
            reading = match TcpStream::connect_timeout(&address, SERVER_TIMEOUT / 4) {
                Ok(_) => return StorageReading::Unknown,
                Err(error) => StorageReading::Failed(error.to_string()),
            };
        }
    }
    reading
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_an_error_of_the_storage_is_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("erp.raw");
        assert_eq!(StorageLocation::Path(image.clone()).read(Usage::Idle), StorageReading::Missing);
        fs::write(&image, "shorter than a block").unwrap();
        assert_eq!(StorageLocation::Path(image).read(Usage::Idle), StorageReading::Readable);
        for (errno, fails) in [
            (Errno::EIO, true),
            (Errno::ESTALE, true),
            (Errno::EBADE, false),
            (Errno::EMFILE, false),
            (Errno::EACCES, false),
        ] {
            assert_eq!(classify_result(Err(errno.into())).fault().is_some(), fails, "{errno}");
        }
    }

    #[test]
    fn state_file_has_the_storage_name_of_its_disks() {
        let locations = [
            StorageLocation::Path("/srv/vm/erp.qcow2".into()),
            StorageLocation::StateFile("/srv/vm/.palisade/erp/state.json".into()),
            StorageLocation::StateFile("/srv/vm/erp/state.json".into()),
        ];
        assert_eq!(locations.map(|location| location.storage_name()), ["/srv/vm"; 3]);
    }

    #[test]
    fn unsupported_network_disk_fails_only_if_its_server_is_down() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = vec![("127.0.0.1".to_owned(), server.local_addr().unwrap().port())];
        let disk = StorageLocation::Network(NetworkDisk {
            storage_label: String::new(),
            servers,
            image_options: None,
            secret: None,
        });
        assert_eq!(disk.read(Usage::Idle), StorageReading::Unknown);
        drop(server);
        assert!(matches!(disk.read(Usage::Idle), StorageReading::Failed(_)));
    }

    #[test]
    fn only_write_related_locks_count_as_locked() {
        let image = tempfile::NamedTempFile::new().unwrap();
        for (l_start, expected) in [(100, false), (201, true)] {
            let lock = libc::flock { l_type: libc::F_RDLCK as _, l_whence: 0, l_start, l_len: 1, l_pid: 0 };
            fcntl(image.as_file(), FcntlArg::F_OFD_SETLK(&lock)).unwrap();
            assert_eq!(is_locked(image.path()), expected);
        }
    }
}
