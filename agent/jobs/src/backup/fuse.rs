//! A read-only FUSE file system that shows one child program a tree of files whose content this process
//! supplies.
//!
//! This lets a file-based program such as restic read the disks of a virtual machine without a temporary
//! copy. The tree becomes the program's working directory. It is mounted in the program's own mount
//! namespace, so the mount disappears with the program, even after a kill. [`sink`] is the writable
//! counterpart.

pub(super) mod sink;

use std::collections::{BTreeMap, HashMap};
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyOpen, Request, Session, SessionACL,
};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, chdir};
use palisade_os::sync::lock;
use palisade_os::time::checked_from_unix_seconds;

use super::swap::checksum;

const DEVICE: &str = "/dev/fuse";
const MOUNT_POINT: &str = "/run/palisade/jobs/disks";
const ROOT_INODE: u64 = 1;
/// How long the kernel may cache entries and attributes. This can be long, because the tree never changes.
const CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

pub(super) struct VirtualFile<K> {
    /// The path relative to the root of the tree.
    pub(super) path: String,
    pub(super) bytes: u64,
    /// The modification time, in seconds since the Unix epoch.
    pub(super) modified_s: u64,
    /// Identifies the file to the callback that reads or writes it.
    pub(super) key: K,
}

/// Holds the first error of a read or write callback, so that the caller can check it after the program has
/// exited.
#[derive(Clone, Default)]
pub(super) struct IoErrorSlot(Arc<OnceLock<String>>);

impl IoErrorSlot {
    pub(super) fn check(&self) -> Result<(), String> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }

    /// Stores `error` and interrupts the requesting process, because restic would otherwise skip the file and
    /// continue. The process is waiting for our reply, so its pid cannot have been reused.
    fn record_and_interrupt(&self, error: String, request: &Request) {
        self.0.get_or_init(|| error);
        if let Ok(pid @ 1..) = i32::try_from(request.pid()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
        }
    }
}

pub(super) fn open_device() -> Result<File, String> {
    let opened = File::options().read(true).write(true).open(DEVICE);
    opened.map_err(|error| format!("{DEVICE}: {error}. Run `modprobe fuse`"))
}

/// Moves the calling process into a mount namespace of its own. This only makes two system calls, so it is
/// safe between fork and exec.
pub(super) fn enter_own_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    Ok(mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?)
}

/// Sets up `command`, which must be run only once, to start in a tree with the given `files`. `read` fills a
/// buffer from an offset in a file. If `read` fails, the reading process is interrupted.
pub(super) fn mount_for_command<K: Send + Sync + 'static>(
    command: &mut Command,
    files: impl Iterator<Item = VirtualFile<K>>,
    read: impl FnMut(&K, &mut [u8], u64) -> Result<(), String> + Send + 'static,
) -> Result<IoErrorSlot, String> {
    let error_slot = IoErrorSlot::default();
    let readable = ReadableTree {
        tree: Tree::new(files),
        read: Mutex::new((read, Vec::new())),
        error_slot: error_slot.clone(),
    };
    mount_as_working_directory(command, MsFlags::MS_RDONLY, readable)?;
    Ok(error_slot)
}

fn mount_as_working_directory(
    command: &mut Command,
    flags: MsFlags,
    file_system: impl Filesystem,
) -> Result<(), String> {
    let describe_error = |error: io::Error| format!("{MOUNT_POINT}: {error}");
    fs::create_dir_all(MOUNT_POINT).map_err(describe_error)?;
    let device = open_device()?;
    let device_fd = device.as_raw_fd();
    let options = CString::new(format!("fd={device_fd},rootmode=40000,user_id=0,group_id=0"))
        .map_err(|error| describe_error(error.into()))?;

    let (mut mounted_receiver, mut mounted_sender) = io::pipe().map_err(describe_error)?;
    let mount_in_child = move || {
        enter_own_namespace()?;
        let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("palisade"), MOUNT_POINT, Some("fuse"), flags, Some(options.as_c_str()))?;
        // If this process is killed, the kernel aborts pending requests only when no process has the device
        // open any more. The child must therefore close its inherited descriptor.
        nix::unistd::close(device_fd)?;
        mounted_sender.write_all(&[0])?;
        Ok(chdir(MOUNT_POINT)?)
    };
    // SAFETY: the closure only makes system calls, which is safe between fork and exec. The thread below
    // keeps the device open until the child has mounted it.
    unsafe { command.pre_exec(mount_in_child) };

    // This thread is never joined, because a child of the program, such as an ssh control master, may keep
    // the mount alive.
    std::thread::spawn(move || {
        mounted_receiver.read_exact(&mut [0])?;
        Session::from_fd(file_system, device.into(), SessionACL::Owner, Config::default())?.run()
    });
    Ok(())
}

/// The directories and files of a tree, by inode number.
struct Tree<K> {
    folders: HashMap<u64, BTreeMap<String, u64>>,
    files: HashMap<u64, VirtualFile<K>>,
}

struct ReadableTree<K, R> {
    tree: Tree<K>,
    /// The read callback, and a buffer that is reused between reads.
    read: Mutex<(R, Vec<u8>)>,
    error_slot: IoErrorSlot,
}

impl<K> Tree<K> {
    fn new(files: impl Iterator<Item = VirtualFile<K>>) -> Self {
        let mut tree = Self { folders: [(ROOT_INODE, BTreeMap::new())].into(), files: HashMap::new() };
        for file in files {
            tree.add(file);
        }
        tree
    }

    fn look_up(&self, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.folders.get(&parent.0).and_then(|entries| entries.get(name.to_str()?)) {
            Some(inode) => reply.entry(&CACHE_TIME, &self.attributes(*inode), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// Adds a file and its parent directories. Inode numbers are derived from the path, so that they are
    /// stable between runs: restic reads a file again if its inode has changed.
    fn add(&mut self, file: VirtualFile<K>) {
        let mut inode = ROOT_INODE;
        for name in file.path.split('/') {
            let mut free_inode = checksum(&[&inode.to_le_bytes(), name.as_bytes()].concat());
            while free_inode == 0
                || self.folders.contains_key(&free_inode)
                || self.files.contains_key(&free_inode)
            {
                free_inode = free_inode.wrapping_add(1);
            }
            inode = *self.folders.entry(inode).or_default().entry(name.to_owned()).or_insert(free_inode);
        }
        self.files.insert(inode, file);
    }

    fn attributes(&self, inode: u64) -> FileAttr {
        let (kind, perm, size, time_s) = match self.files.get(&inode) {
            Some(file) => (FileType::RegularFile, 0o600, file.bytes, file.modified_s),
            None => (FileType::Directory, 0o700, 0, 0),
        };
        let time = checked_from_unix_seconds(time_s).unwrap_or(UNIX_EPOCH);
        FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl<K, R> Filesystem for ReadableTree<K, R>
where
    K: Send + Sync + 'static,
    R: FnMut(&K, &mut [u8], u64) -> Result<(), String> + Send + 'static,
{
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.tree.look_up(parent, name, reply);
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHE_TIME, &self.tree.attributes(inode.0));
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let entries = self.tree.folders.get(&inode.0).into_iter().flatten();
        for ((name, inode), next_offset) in entries.zip(1..).skip(offset as usize) {
            if reply.add(INodeNo(*inode), next_offset, self.tree.attributes(*inode).kind, name) {
                break;
            }
        }
        reply.ok();
    }

    /// Uses direct I/O, so that reading a whole disk does not flood the host's page cache.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(file) = self.tree.files.get(&inode.0) else { return reply.error(Errno::EIO) };
        if self.error_slot.check().is_err() {
            return reply.error(Errno::EIO);
        }
        let length = file.bytes.saturating_sub(offset).min(size.into()) as usize;
        if length == 0 {
            return reply.data(&[]);
        }

        let (read, buffer) = &mut *lock(&self.read);
        if buffer.len() < length {
            *buffer = vec![0; length];
        }
        let buffer = buffer.split_at_mut(length).0;
        match read(&file.key, buffer, offset) {
            Ok(()) => reply.data(buffer),
            Err(error) => {
                self.error_slot.record_and_interrupt(error, request);
                reply.error(Errno::EIO);
            }
        }
    }
}
