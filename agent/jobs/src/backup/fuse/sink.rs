//! Shows one program a tree of empty files, and hands whatever it writes to them to this process. Nothing is stored in the tree.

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
    failure: IoErrorSlot,
}

/// Prepares a command that is run once. Each file has its path and a key, by which `write` knows it. `write` also gets the data and its
/// offset. If that fails, the writing process is interrupted.
pub(in crate::backup) fn mount_for_command<K: Send + Sync + 'static>(
    command: &mut Command,
    files: impl Iterator<Item = (String, K)>,
    write: impl FnMut(&K, &[u8], u64) -> Result<(), String> + Send + 'static,
) -> Result<IoErrorSlot, String> {
    let tree = Tree::new(files.map(|(path, key)| VirtualFile { path, bytes: 0, modified_s: 0, key }));
    let failure = IoErrorSlot::default();
    let writable = WritableTree { tree, write: Mutex::new(write), failure: failure.clone() };
    mount_as_working_directory(command, MsFlags::empty(), writable)?;
    Ok(failure)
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

    /// A new size, owner, mode or time is accepted and forgotten.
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

    /// A whole disk must not pass through the host's cache.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    /// Since version 0.17, restic looks whether a file already has the right content.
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
        let Some(file) = self.tree.files.get(&inode.0).filter(|_| self.failure.check().is_ok()) else {
            return reply.error(Errno::EIO);
        };
        let result = lock(&self.write)(&file.key, data, offset);
        match result {
            Ok(()) => reply.written(data.len() as u32),
            Err(why) => {
                self.failure.record_and_interrupt(why, request);
                reply.error(Errno::EIO);
            }
        }
    }
}
