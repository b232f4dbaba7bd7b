//! One reading of a disk: a block and the size, past this host's cache. It may hang for as long as the storage does.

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

/// No device has larger sectors.
const BLOCK: usize = 4096;
/// For a server of a network disk.
const ANSWER: Duration = Duration::from_secs(10);
/// The errors of a storage. Any other one, such as a reservation that the guest itself holds, says nothing about the disk.
const FAULTS: [Errno; 14] = {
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
/// QEMU locks the first byte while it writes an image, and the second one while no other program may (`block/file-posix.c`).
const LOCKED_BYTES: [libc::off_t; 2] = [101, 201];

/// What is read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StorageLocation {
    /// An image or a device.
    Path(PathBuf),
    Network(NetworkDisk),
    /// The file with a guest's state.
    StateFile(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StorageReading {
    Readable,
    /// With its size in bytes.
    DeviceSize(u64),
    StateStamp(FileStamp),
    /// This program cannot read it, which says nothing about QEMU.
    Unknown,
    Missing,
    Failed(String),
    /// For so long.
    NoAnswerFor(Duration),
}

impl StorageLocation {
    /// The name that all disks on its storage share.
    pub(crate) fn storage_name(&self) -> String {
        let folder = match self {
            Self::Network(remote) => return remote.storage_label.clone(),
            Self::Path(path) => path.parent(),
            Self::StateFile(path) => path.ancestors().nth(2).map(|above| {
                above.parent().filter(|_| above.ends_with(SHARED_STATE_FOLDER)).unwrap_or(above)
            }),
        };
        folder.unwrap_or(Path::new("/")).display().to_string()
    }

    /// `is_writable`: a guest on this host has it open.
    pub(crate) fn read(&self, is_written: bool) -> StorageReading {
        match self {
            Self::Path(path) => {
                judged(is_written.then(|| ask_nfs(path)).flatten().unwrap_or_else(|| read_block(path)))
            }
            Self::StateFile(path) => judged(
                open(path)
                    .and_then(|file| file.metadata())
                    .map(|found| StorageReading::StateStamp(FileStamp::from_metadata(&found))),
            ),
            Self::Network(remote) => read_remote(remote).unwrap_or_else(|| connect(remote)),
        }
    }
}

impl std::fmt::Display for StorageLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path(path) | Self::StateFile(path) => write!(f, "{}", path.display()),
            Self::Network(remote) => write!(f, "on {}", remote.storage_label),
        }
    }
}

impl StorageReading {
    /// Whether the storage fails or hangs. A missing file does not count, because a running guest keeps it open.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::NoAnswerFor(_))
    }

    /// What is wrong with the disk, to follow its name.
    pub(crate) fn fault(&self) -> Option<String> {
        match self {
            Self::Readable | Self::DeviceSize(_) | Self::StateStamp(_) | Self::Unknown => None,
            Self::Missing => Some("does not exist".to_owned()),
            Self::Failed(why) => Some(format!("cannot be read ({why})")),
            Self::NoAnswerFor(_) => Some("does not answer".to_owned()),
        }
    }
}

fn judged(read: io::Result<StorageReading>) -> StorageReading {
    read.unwrap_or_else(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOENT | Errno::ENOTDIR) => StorageReading::Missing,
        Some(errno) if FAULTS.contains(&errno) => StorageReading::Failed(errno.desc().to_owned()),
        Some(_) | None => StorageReading::Unknown,
    })
}

/// An NFS server may keep root from a file that QEMU's user owns. Then this thread alone acts as the owner.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let with =
        |flags: OFlag| File::options().read(true).custom_flags((flags | OFlag::O_NONBLOCK).bits()).open(path);
    let open = || {
        with(OFlag::O_DIRECT).or_else(|error| {
            if error.kind() == ErrorKind::InvalidInput { with(OFlag::empty()) } else { Err(error) }
        })
    };
    open().or_else(|error| {
        if error.kind() != ErrorKind::PermissionDenied {
            return Err(error);
        }
        let owner = fs::metadata(path)?;
        let (group, user) = (setfsgid(Gid::from_raw(owner.gid())), setfsuid(Uid::from_raw(owner.uid())));
        let opened = open();
        (setfsuid(user), setfsgid(group), opened).2
    })
}

/// The options with which QEMU's tools read an image although a guest, or a lost host, holds its locks.
pub(crate) fn unlocked_file_options(image: &Path) -> String {
    let driver = if image.starts_with("/dev") && !image.is_file() { "host_device" } else { "file" };
    // QEMU's options have each comma of a value twice.
    let name = image.to_string_lossy().replace(',', ",,");
    format!("file.driver={driver},file.locking=off,file.filename={name}")
}

/// Lets a program that is to read this file run as its owner, if an NFS server keeps root from it.
pub(crate) fn run_as_owner_if_denied(command: &mut Command, path: &Path) {
    let is_denied = File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if is_denied && let Ok(owner) = fs::metadata(path) {
        command.uid(owner.uid()).gid(owner.gid());
    }
}

/// For a file that another host replaces after this one has crashed. An NFS server makes that wait until the lease ends, if this host holds a
/// delegation. Linux asks for none when it opens a file for direct I/O (`nfs4_map_atomic_open_share`).
pub(crate) fn open_undelegated(path: &Path) -> io::Result<File> {
    let file = open(path)?;
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty()))?;
    Ok(file)
}

/// On NFS, `stat` and a direct read first send all that the cache has of a file, and its guest waits meanwhile (`nfs_getattr` and
/// `nfs_block_buffered` in Linux). A question about the free space reaches the server without that. `None`: the file is not on NFS.
fn ask_nfs(path: &Path) -> Option<io::Result<StorageReading>> {
    match statfs(path) {
        Ok(found) => (found.filesystem_type() == NFS_SUPER_MAGIC).then_some(Ok(StorageReading::Readable)),
        Err(errno) => FAULTS.contains(&errno).then(|| Err(errno.into())),
    }
}

fn read_block(path: &Path) -> io::Result<StorageReading> {
    let found = fs::metadata(path)?;
    let is_device = found.file_type().is_block_device();
    // DRBD has a keeper of its own, and cannot become a standby while its device is open.
    if !(found.is_file() || is_device) || (is_device && major(found.rdev()) == DRBD_MAJOR) {
        return Ok(StorageReading::Unknown);
    }
    let (mut file, mut memory) = (open(path)?, [0; 2 * BLOCK]);
    // For a file system without direct I/O. If it fails, the reading may come from the cache.
    let _ = posix_fadvise(&file, 0, BLOCK as libc::off_t, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    let aligned = memory.as_ptr().align_offset(BLOCK);
    file.read_at(memory.get_mut(aligned..aligned + BLOCK).unwrap_or_default(), 0)?;
    Ok(if is_device {
        StorageReading::DeviceSize(file.seek(SeekFrom::End(0))?)
    } else {
        StorageReading::Readable
    })
}

/// The first failure among the files and devices that a process writes to. It keeps them open when their names are gone.
pub(crate) fn failure_of_open_files(pid: u32) -> Option<StorageReading> {
    // A process that has ended has no files.
    let files = file::list(Path::new(&format!("/proc/{pid}/fd"))).ok()?;
    let written =
        files.iter().filter(|link| link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0));
    written.map(|link| judged(read_block(link))).find(|answer| matches!(answer, StorageReading::Failed(_)))
}

/// Whether a process on any host keeps QEMU from writing this image.
pub(crate) fn is_locked(path: &Path) -> bool {
    let is_taken = |file: &File, l_start| {
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK as _,
            l_whence: libc::SEEK_SET as _,
            l_start,
            l_len: 1,
            l_pid: 0,
        };
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && i32::from(lock.l_type) != libc::F_UNLCK
    };
    // The start shows what cannot be read here.
    path.is_file() && open(path).is_ok_and(|file| LOCKED_BYTES.into_iter().any(|byte| is_taken(&file, byte)))
}

/// `None`: this program cannot open the disk. It may lack `qemu-io`, the secret or the server's address, which a running guest does not need.
fn read_remote(remote: &NetworkDisk) -> Option<StorageReading> {
    let mut command = program::command(
        "qemu-io",
        &["-r", "-c", "read 0 512", "--image-opts", remote.image_options.as_ref()?],
    );
    let mut value = String::new();
    if let Some(secret) = &remote.secret {
        command.args(["--object", "secret,id=secret,format=base64,file=/dev/stdin"]);
        let SecretValue::Known(known) = read_secret(secret, |words| virsh(words)) else { return None };
        value = known;
    }
    match run_with_secret(&mut command, &value, TimeLimit::After(ANSWER))? {
        Ok(printed) if printed.contains("read 512/512 bytes") => Some(StorageReading::Readable),
        Ok(printed) => {
            printed.contains("read failed").then(|| StorageReading::Failed(SERVER_ERROR_REASON.to_owned()))
        }
        Err(error) => matches!(error.kind, program::ProgramErrorKind::TimedOut(_))
            .then_some(StorageReading::NoAnswerFor(ANSWER)),
    }
}

/// A server that takes a connection proves nothing about the disk.
fn connect(remote: &NetworkDisk) -> StorageReading {
    let mut answer = StorageReading::Unknown;
    for (host, port) in &remote.servers {
        // A name that is not resolved may only have a fault of DNS, which a running guest does not need.
        let Ok(addresses) = (host.as_str(), *port).to_socket_addrs() else { return StorageReading::Unknown };
        for address in addresses {
            answer = match TcpStream::connect_timeout(&address, ANSWER / 4) {
                Ok(_) => return StorageReading::Unknown,
                Err(error) => StorageReading::Failed(error.to_string()),
            };
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_an_error_of_the_storage_is_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("erp.raw");
        assert_eq!(StorageLocation::Path(image.clone()).read(false), StorageReading::Missing);
        fs::write(&image, "shorter than a block").unwrap();
        assert_eq!(StorageLocation::Path(image).read(false), StorageReading::Readable);
        for (errno, fails) in [
            (Errno::EIO, true),
            (Errno::ESTALE, true),
            (Errno::EBADE, false),
            (Errno::EMFILE, false),
            (Errno::EACCES, false),
        ] {
            assert_eq!(judged(Err(errno.into())).fault().is_some(), fails, "{errno}");
        }
    }

    #[test]
    fn a_state_is_on_the_storage_of_its_disks() {
        let places = [
            StorageLocation::Path("/srv/vm/erp.qcow2".into()),
            StorageLocation::StateFile("/srv/vm/.palisade/erp/state.json".into()),
            StorageLocation::StateFile("/srv/vm/erp/state.json".into()),
        ];
        assert_eq!(places.map(|place| place.storage_name()), ["/srv/vm"; 3]);
    }

    #[test]
    fn a_disk_that_only_qemu_can_open_fails_only_without_its_server() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = vec![("127.0.0.1".to_owned(), server.local_addr().unwrap().port())];
        let disk = StorageLocation::Network(NetworkDisk {
            storage_label: String::new(),
            servers,
            image_options: None,
            secret: None,
        });
        assert_eq!(disk.read(false), StorageReading::Unknown);
        drop(server);
        assert!(matches!(disk.read(false), StorageReading::Failed(_)));
    }

    #[test]
    fn only_the_locks_of_a_writer_keep_a_guest_waiting() {
        let image = tempfile::NamedTempFile::new().unwrap();
        for (l_start, expected) in [(100, false), (201, true)] {
            let lock = libc::flock { l_type: libc::F_RDLCK as _, l_whence: 0, l_start, l_len: 1, l_pid: 0 };
            fcntl(image.as_file(), FcntlArg::F_OFD_SETLK(&lock)).unwrap();
            assert_eq!(is_locked(image.path()), expected);
        }
    }
}
