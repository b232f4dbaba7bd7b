//! A FUSE file system that shows one child program a tree of empty files, and passes all writes to a callback
//! in this process.
//!
//! This lets restic restore straight into a disk image. The tree itself stores nothing.

use std::ffi::OsStr;
use std::process::Command;
use std::sync::Mutex;

use fuser::{
    Errno, FileHandle, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags, ReplyAttr, ReplyData,
    ReplyEntry, ReplyOpen, ReplyWrite, Request, SetAttr, WriteFlags,
};
use nix::mount::MsFlags;
use palisade_os::sync::lock;

use super::{CACHE_TIME, IoErrorSlot, Tree, VirtualFile, mount_as_working_directory};

struct WritableTree<K, W> {
    tree: Tree<K>,
    write: Mutex<W>,
    error_slot: IoErrorSlot,
}

/// Sets up `command`, which must be run only once, to start in a tree with the given `files`. Each file has a
/// path and a key. `write` receives the key, the data and the offset. If `write` fails, the writing process
/// is interrupted.
pub(in crate::backup) fn mount_for_command<K: Send + Sync + 'static>(
    command: &mut Command,
    files: impl Iterator<Item = (String, K)>,
    write: impl FnMut(&K, &[u8], u64) -> Result<(), String> + Send + 'static,
) -> Result<IoErrorSlot, String> {
    let tree = Tree::new(files.map(|(path, key)| VirtualFile { path, bytes: 0, modified_s: 0, key }));
    let error_slot = IoErrorSlot::default();
    let writable = WritableTree { tree, write: Mutex::new(write), error_slot: error_slot.clone() };
    mount_as_working_directory(command, MsFlags::empty(), writable)?;
    Ok(error_slot)
}

impl<K, W> Filesystem for WritableTree<K, W>
where
    K: Send + Sync + 'static,
    W: FnMut(&K, &[u8], u64) -> Result<(), String> + Send + 'static,
{
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.tree.look_up(parent, name, reply);
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHE_TIME, &self.tree.attributes(inode.0));
    }

    /// Accepts and ignores any change of size, owner, mode or time.
    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        _: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        reply.attr(&CACHE_TIME, &self.tree.attributes(inode.0));
    }

    /// Uses direct I/O, so that writing a whole disk does not flood the host's page cache.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    /// Every file reads as empty. Since version 0.17, restic checks whether a file already has the right
    /// content.
    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&[]);
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Some(file) = self.tree.files.get(&inode.0) else { return reply.error(Errno::EIO) };
        if self.error_slot.check().is_err() {
            return reply.error(Errno::EIO);
        }

        let result = lock(&self.write)(&file.key, data, offset);
        match result {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => {
                self.error_slot.record_and_interrupt(error, request);
                reply.error(Errno::EIO);
            }
        }
    }
}
