//! Shows one program a tree of files whose bytes this process supplies. The tree is the program's working directory. It is mounted in a
//! namespace of that program, so it ends with the program, also after a kill. `sink` is the reverse: a tree that takes the program's writes.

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
const ROOT: u64 = 1;
/// Nothing in the tree ever changes.
const CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

pub(super) struct VirtualFile<K> {
    /// Relative to the tree.
    pub(super) path: String,
    pub(super) bytes: u64,
    /// Of its last change, since 1970.
    pub(super) modified_s: u64,
    /// By which the reader knows it.
    pub(super) key: K,
}

/// Why a file could not be read or written.
#[derive(Clone, Default)]
pub(super) struct IoErrorSlot(Arc<OnceLock<String>>);

impl IoErrorSlot {
    pub(super) fn check(&self) -> Result<(), String> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }

    /// restic would otherwise go on without the file. The process is waiting for a reply, so its number is still its own.
    fn record_and_interrupt(&self, why: String, request: &Request) {
        self.0.get_or_init(|| why);
        if let Ok(process @ 1..) = i32::try_from(request.pid()) {
            let _ = kill(Pid::from_raw(process), Signal::SIGINT);
        }
    }
}

pub(super) fn open_device() -> Result<File, String> {
    let opened = File::options().read(true).write(true).open(DEVICE);
    opened.map_err(|error| format!("{DEVICE}: {error}. Run `modprobe fuse`"))
}

/// Gives the calling process its own mounts. It makes only two system calls.
pub(super) fn enter_own_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    Ok(mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?)
}

/// Prepares a command that is run once. `read` fills a buffer from an offset of a file. If it fails, the reading process is interrupted.
pub(super) fn mount_for_command<K: Send + Sync + 'static>(
    command: &mut Command,
    files: impl Iterator<Item = VirtualFile<K>>,
    read: impl FnMut(&K, &mut [u8], u64) -> Result<(), String> + Send + 'static,
) -> Result<IoErrorSlot, String> {
    let failure = IoErrorSlot::default();
    let readable = ReadableTree {
        tree: Tree::new(files),
        read: Mutex::new((read, Vec::new())),
        failure: failure.clone(),
    };
    mount_as_working_directory(command, MsFlags::MS_RDONLY, readable)?;
    Ok(failure)
}

fn mount_as_working_directory(
    command: &mut Command,
    flags: MsFlags,
    file_system: impl Filesystem,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("{MOUNT_POINT}: {error}");
    fs::create_dir_all(MOUNT_POINT).map_err(failed)?;
    let device = open_device()?;
    let number = device.as_raw_fd();
    let options = CString::new(format!("fd={number},rootmode=40000,user_id=0,group_id=0"))
        .map_err(|error| failed(error.into()))?;
    let (mut is_mounted, mut has_mounted) = io::pipe().map_err(failed)?;
    let enter = move || {
        enter_own_namespace()?;
        let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("palisade"), MOUNT_POINT, Some("fuse"), flags, Some(options.as_c_str()))?;
        // The kernel ends the requests to a server that was killed only when nobody has the device open.
        nix::unistd::close(number)?;
        has_mounted.write_all(&[0])?;
        Ok(chdir(MOUNT_POINT)?)
    };
    // SAFETY: between fork and exec, this makes only system calls. The thread below keeps the device open until then.
    unsafe { command.pre_exec(enter) };
    // Nobody waits for this thread, because a child of the program, such as a master of ssh, may keep the mount.
    std::thread::spawn(move || {
        is_mounted.read_exact(&mut [0])?;
        Session::from_fd(file_system, device.into(), SessionACL::Owner, Config::default())?.run()
    });
    Ok(())
}

/// By the numbers of the inodes.
struct Tree<K> {
    folders: HashMap<u64, BTreeMap<String, u64>>,
    files: HashMap<u64, VirtualFile<K>>,
}

struct ReadableTree<K, R> {
    tree: Tree<K>,
    /// With its buffer.
    read: Mutex<(R, Vec<u8>)>,
    failure: IoErrorSlot,
}

impl<K> Tree<K> {
    fn new(files: impl Iterator<Item = VirtualFile<K>>) -> Self {
        let mut tree = Self { folders: [(ROOT, BTreeMap::new())].into(), files: HashMap::new() };
        files.for_each(|file| tree.add(file));
        tree
    }

    fn look_up(&self, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.folders.get(&parent.0).and_then(|entries| entries.get(name.to_str()?)) {
            Some(inode) => reply.entry(&CACHE_TIME, &self.attributes(*inode), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// A path gets the same inode in each tree, because restic reads a file again whose inode has changed.
    fn add(&mut self, file: VirtualFile<K>) {
        let mut inode = ROOT;
        for name in file.path.split('/') {
            let mut free = checksum(&[&inode.to_le_bytes(), name.as_bytes()].concat());
            while free == 0 || self.folders.contains_key(&free) || self.files.contains_key(&free) {
                free = free.wrapping_add(1);
            }
            inode = *self.folders.entry(inode).or_default().entry(name.to_owned()).or_insert(free);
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
        for ((name, inode), next) in entries.zip(1..).skip(offset as usize) {
            if reply.add(INodeNo(*inode), next, self.tree.attributes(*inode).kind, name) {
                break;
            }
        }
        reply.ok();
    }

    /// A whole disk must not pass through the host's cache.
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
        let Some(file) = self.tree.files.get(&inode.0).filter(|_| self.failure.check().is_ok()) else {
            return reply.error(Errno::EIO);
        };
        let length = file.bytes.saturating_sub(offset).min(size.into()) as usize;
        if length == 0 {
            return reply.data(&[]);
        }
        let (read, buffer) = &mut *lock(&self.read);
        if buffer.len() < length {
            *buffer = vec![0; length];
        }
        let buffer = buffer.split_at_mut(length).0;
        let Err(why) = read(&file.key, buffer, offset) else { return reply.data(buffer) };
        self.failure.record_and_interrupt(why, request);
        reply.error(Errno::EIO);
    }
}
