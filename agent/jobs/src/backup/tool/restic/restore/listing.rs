//! The files of a backup by `restic ls --json`, and the reading by which a restore counts as done. `restic restore --verify` reads only the
//! content of regular files, and version 0.14 ends with status 0 if it could not set a mode or a time.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use palisade_os::file;
use serde::Deserialize;

use super::{FetchRequest, Restic, go_mode_to_permissions, parse_time_ns, sparse};
use crate::job::JobError;
use crate::run::JobRun;

/// A longer list is not kept in memory, but read twice. An entry takes about 300 bytes.
const NODES_MAX: usize = 100_000;
/// A line has a path of at most 4096 bytes, with up to six letters for each. The first line has all paths of the backup.
const LINE_MAX: u64 = 4 << 20;
/// So many files are remembered to count hard links once, at 8 bytes each. Further ones count as often as they have names.
const IDENTITIES_MAX: usize = 4 << 20;
/// So many directories with names that are not UTF-8 are remembered.
const FOLDERS_MAX: usize = 256;
/// A file system gives out its room in such blocks.
const BLOCK: u64 = 4096;
/// FAT stores only even seconds.
const TIME_STEP_S: u64 = 2;

/// A line of the list.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    /// The line about the backup itself has none.
    #[serde(rename = "type")]
    kind: Option<Kind>,
    /// Each byte that is not UTF-8 has become U+FFFD.
    pub(super) path: String,
    uid: u32,
    gid: u32,
    pub(super) size: u64,
    mode: u32,
    mtime: String,
    ctime: String,
    /// Version 0.14 does not tell it.
    inode: u64,
}

/// The kinds of files, by restic's names.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    File,
    Dir,
    Symlink,
    Fifo,
    Dev,
    Chardev,
    /// restic does not restore a socket, nor a file whose kind it has not recognised.
    #[serde(alias = "")]
    Socket,
    #[serde(other)]
    Other,
}

pub(super) struct SnapshotListing {
    /// `None`: there are too many.
    nodes: Option<Vec<Node>>,
    /// The room that the files take without holes.
    pub(super) bytes: u64,
    /// The part of it in files that are large enough for holes.
    pub(super) large_file_bytes: u64,
    /// The further names of large files.
    pub(super) hard_links: HashSet<String>,
}

impl SnapshotListing {
    pub(super) fn read(
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let mut listing =
            Self { nodes: Some(Vec::new()), bytes: 0, large_file_bytes: 0, hard_links: HashSet::new() };
        let (mut identities, hasher) = (HashSet::new(), RandomState::new());
        let mut missing: Vec<String> = fetch.paths().map(|path| name_as_listed(path.as_os_str())).collect();
        each(restic, fetch, run, &mut |node| {
            // Without an inode, files that were changed in the same ns count as one. The room is also watched during the restore.
            let identity = hasher.hash_one((node.inode, node.size, &node.mtime, &node.ctime));
            let (is_new, is_large) = (!identities.contains(&identity), node.size >= sparse::MIN_SPARSE_BYTES);
            identities.extend((identities.len() < IDENTITIES_MAX).then_some(identity));
            if is_new {
                let bytes = node.size.div_ceil(BLOCK).saturating_mul(BLOCK);
                listing.bytes = listing.bytes.saturating_add(bytes);
                listing.large_file_bytes =
                    listing.large_file_bytes.saturating_add(if is_large { bytes } else { 0 });
            } else if is_large && listing.hard_links.len() < NODES_MAX {
                listing.hard_links.insert(node.path.clone());
            }
            missing.retain(|path| !Path::new(&node.path).starts_with(path));
            listing.nodes.take_if(|nodes| nodes.len() == NODES_MAX);
            if let Some(nodes) = &mut listing.nodes {
                nodes.push(node);
            }
            Ok(())
        })?;
        missing.first().map_or(Ok(listing), |path| Err(format!("the backup has no {path}").into()))
    }

    /// Reads each restored file's kind, size, owner, mode and time, and hands the regular files with their sizes to `then`. Returns in which
    /// attributes the files differ from the backup.
    ///
    /// # Errors
    /// A file is missing, or has another kind or size.
    pub(super) fn compare_restored(
        &self,
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
        then: &mut (dyn FnMut(&Path, u64) -> Result<(), String> + Send),
    ) -> Result<Option<String>, JobError> {
        let (mut names, mut first, mut count) = (Names::default(), None, 0_u64);
        let mut compare = |node: &Node| {
            let found = names.find(fetch.staging_folder, &node.path).into_iter();
            let found = found.filter_map(|path| Some((path.symlink_metadata().ok()?, path)));
            let found: Vec<_> = found.filter(|(found, _)| node.has_content_of(found)).collect();
            let Some(difference) = found.iter().map(|(found, _)| node.difference(found)).min() else {
                return Err(format!(
                    "restic has ended without an error, but has not restored {} completely",
                    node.path
                ));
            };
            if let Some(difference) = difference {
                first.get_or_insert_with(|| format!("{} has {difference}", node.path));
                count += 1;
            }
            found.iter().filter(|(found, _)| found.is_file()).try_for_each(|(_, path)| then(path, node.size))
        };
        match &self.nodes {
            Some(nodes) => nodes.iter().try_for_each(compare)?,
            None => each(restic, fetch, run, &mut |node| compare(&node))?,
        }
        Ok(first.map(|first| {
            format!(
                "the file system of {} has not stored the owner, mode or time of {count} of the restored files. For example, {first}",
                fetch.destination.display()
            )
        }))
    }
}

impl Node {
    fn has_content_of(&self, found: &Metadata) -> bool {
        let kind = found.file_type();
        match self.kind {
            Some(Kind::File) => kind.is_file() && found.len() == self.size,
            Some(Kind::Dir) => kind.is_dir(),
            Some(Kind::Symlink) => kind.is_symlink(),
            Some(Kind::Fifo) => kind.is_fifo(),
            Some(Kind::Dev) => kind.is_block_device(),
            Some(Kind::Chardev) => kind.is_char_device(),
            Some(Kind::Socket | Kind::Other) | None => true,
        }
    }

    fn difference(&self, found: &Metadata) -> Option<String> {
        let (mode, saved_mode) = (found.mode() & 0o7777, go_mode_to_permissions(self.mode));
        // Some file systems cannot store other times.
        let saved_s =
            parse_time_ns(&self.mtime).map(|ns| ns / 1_000_000_000).filter(|s| (1..1 << 31).contains(s));
        if (found.uid(), found.gid()) != (self.uid, self.gid) {
            Some(format!("the owner {}:{} instead of {}:{}", found.uid(), found.gid(), self.uid, self.gid))
        } else if !found.is_symlink() && mode != saved_mode {
            Some(format!("the mode {mode:04o} instead of {saved_mode:04o}"))
        } else {
            saved_s
                .filter(|s| s.abs_diff(found.mtime()) > TIME_STEP_S)
                .map(|_| format!("another time than {}", self.mtime))
        }
    }
}

/// Hands on each file that the restore has to bring back. restic restores no socket.
fn each(
    restic: &Restic<'_>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
    take: &mut (dyn FnMut(Node) -> Result<(), String> + Send),
) -> Result<(), JobError> {
    let mut list = restic.command(&["ls", "--no-lock", "--json", "--recursive", &fetch.snapshot.id])?;
    list.args(fetch.paths());
    let without: Vec<String> =
        fetch.excluded_folders.iter().map(|folder| name_as_listed(folder.as_os_str()) + "/").collect();
    restic.with_output(list, run, |mut lines| {
        let unreadable =
            |error: &dyn std::fmt::Display| format!("the answer of `restic ls` cannot be read: {error}");
        let mut line = Vec::new();
        while lines
            .by_ref()
            .take(LINE_MAX)
            .read_until(b'\n', &mut line)
            .map_err(|error| unreadable(&error))?
            > 0
        {
            // Version 0.14 also writes notes about its cache there.
            if line.starts_with(b"{") {
                let node: Node = serde_json::from_slice(&line).map_err(|error| unreadable(&error))?;
                let is_wanted = !without.iter().any(|folder| node.path.starts_with(folder));
                if is_wanted && node.kind.is_some_and(|kind| kind != Kind::Socket) {
                    take(node)?;
                }
            }
            line.clear();
        }
        Ok(())
    })
}

/// A name as Go writes it in JSON.
pub(super) fn name_as_listed(name: &OsStr) -> String {
    let pieces = name.as_bytes().utf8_chunks();
    pieces.map(|piece| piece.valid().to_owned() + &"\u{fffd}".repeat(piece.invalid().len())).collect()
}

/// The entries of directories by their listed names, as far as these have lost bytes.
#[derive(Default)]
struct Names(HashMap<PathBuf, HashMap<String, Vec<PathBuf>>>);

impl Names {
    /// The files below a folder that a listed path can mean.
    fn find(&mut self, folder: &Path, listed: &str) -> Vec<PathBuf> {
        let names = listed.split('/').filter(|name| !name.is_empty());
        names.fold(vec![folder.to_owned()], |folders, name| {
            folders.into_iter().flat_map(|folder| self.entries(folder, name)).collect()
        })
    }

    fn entries(&mut self, folder: PathBuf, name: &str) -> Vec<PathBuf> {
        if !name.contains('\u{fffd}') {
            return vec![folder.join(name)];
        }
        if self.0.len() == FOLDERS_MAX {
            self.0.clear();
        }
        let entries = self.0.entry(folder).or_insert_with_key(|folder| {
            let mut entries: HashMap<String, Vec<PathBuf>> = HashMap::new();
            // A file that cannot be listed counts as not restored.
            for entry in file::entries(folder).flatten() {
                entries.entry(name_as_listed(&entry.file_name())).or_default().push(entry.path());
            }
            entries.retain(|name, _| name.contains('\u{fffd}'));
            entries
        });
        entries.get(name).cloned().unwrap_or_default()
    }
}
