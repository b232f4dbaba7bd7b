//! Lists the files of a snapshot with `restic ls --json`, and checks the restored files against that list.
//!
//! The list tells in advance how much space a restore needs. The check is needed because
//! `restic restore --verify` only covers the content of regular files, and restic 0.14 exits with status 0
//! even if it could not set a mode or a time.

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

/// The maximum number of entries kept in memory. A longer list is read twice instead. An entry takes about
/// 300 bytes.
const MAX_CACHED_NODES: usize = 100_000;
/// The maximum length of an output line. It is generous, because JSON may escape each byte of a path to six
/// characters, and because the first line lists all backup paths.
const MAX_LINE_BYTES: u64 = 4 << 20;
/// The maximum number of inodes remembered (8 bytes each) to count the size of hard-linked files only once.
/// Beyond this limit, each link is counted separately.
const MAX_TRACKED_INODES: usize = 4 << 20;
/// The limit for the cache in [`LossyNameResolver`].
const MAX_CACHED_FOLDERS: usize = 256;
/// The typical allocation unit of a file system.
const BLOCK_BYTES: u64 = 4096;
/// FAT stores modification times with a resolution of two seconds.
const MTIME_TOLERANCE_S: u64 = 2;

/// A line of `restic ls --json`, which describes one file.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListedNode {
    /// `None` for the first line, which describes the snapshot itself.
    #[serde(rename = "type")]
    kind: Option<NodeKind>,
    /// Bytes that are not valid UTF-8 have been replaced with U+FFFD.
    pub(super) path: String,
    uid: u32,
    gid: u32,
    pub(super) size: u64,
    mode: u32,
    mtime: String,
    ctime: String,
    /// Not reported by restic 0.14.
    inode: u64,
}

/// The file types, as restic names them.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum NodeKind {
    File,
    Dir,
    Symlink,
    Fifo,
    Dev,
    Chardev,
    /// restic does not restore sockets, nor files of an unknown type, which it lists with an empty name for
    /// the type.
    #[serde(alias = "")]
    Socket,
    #[serde(other)]
    Other,
}

pub(super) struct SnapshotListing {
    /// `None` if there are more than [`MAX_CACHED_NODES`].
    nodes: Option<Vec<ListedNode>>,
    /// The space that the files need if they are restored without holes.
    pub(super) bytes: u64,
    /// The part of `bytes` that is in files large enough to be made sparse.
    pub(super) large_file_bytes: u64,
    /// The paths that are additional hard links to large files.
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
        let mut seen_inodes = HashSet::new();
        let hasher = RandomState::new();
        let mut missing_paths: Vec<String> =
            fetch.paths().map(|path| name_as_listed(path.as_os_str())).collect();

        for_each_node(restic, fetch, run, &mut |node| {
            // If restic reports no inode numbers, files with the same size and times are mistaken for hard
            // links. The estimate is then too low, but the free space is also monitored during the restore.
            let inode_hash = hasher.hash_one((node.inode, node.size, &node.mtime, &node.ctime));
            if seen_inodes.contains(&inode_hash) {
                listing.add_hard_link(&node);
            } else {
                listing.add_size(&node);
            }
            if seen_inodes.len() < MAX_TRACKED_INODES {
                seen_inodes.insert(inode_hash);
            }
            missing_paths.retain(|path| !Path::new(&node.path).starts_with(path));
            listing.cache_node(node);
            Ok(())
        })?;

        match missing_paths.first() {
            Some(path) => Err(format!("the backup has no {path}").into()),
            None => Ok(listing),
        }
    }

    fn add_size(&mut self, node: &ListedNode) {
        let bytes = node.size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES);
        self.bytes = self.bytes.saturating_add(bytes);
        if node.size >= sparse::MIN_SPARSE_BYTES {
            self.large_file_bytes = self.large_file_bytes.saturating_add(bytes);
        }
    }

    fn add_hard_link(&mut self, node: &ListedNode) {
        if node.size >= sparse::MIN_SPARSE_BYTES && self.hard_links.len() < MAX_CACHED_NODES {
            self.hard_links.insert(node.path.clone());
        }
    }

    fn cache_node(&mut self, node: ListedNode) {
        match &mut self.nodes {
            Some(nodes) if nodes.len() < MAX_CACHED_NODES => nodes.push(node),
            Some(_) | None => self.nodes = None,
        }
    }

    /// Compares the restored files with the list, and calls `on_regular_file` with the path and size of each
    /// regular file. Returns a message if any file has the wrong owner, mode or modification time.
    ///
    /// # Errors
    /// Fails if a file is missing, or has the wrong type or size.
    pub(super) fn compare_restored(
        &self,
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
        on_regular_file: &mut (dyn FnMut(&Path, u64) -> Result<(), String> + Send),
    ) -> Result<Option<String>, JobError> {
        let mut resolver = LossyNameResolver::default();
        let mut first_mismatch = None;
        let mut mismatch_count = 0_u64;
        let mut compare = |node: &ListedNode| {
            let mut candidates = Vec::new();
            for path in resolver.resolve(fetch.staging_folder, &node.path) {
                if let Ok(metadata) = path.symlink_metadata()
                    && node.matches_kind_and_size(&metadata)
                {
                    candidates.push((path, metadata));
                }
            }

            // `None` sorts first, so `min` yields no mismatch if any candidate has the right attributes.
            let Some(mismatch) =
                candidates.iter().map(|(_, metadata)| node.attribute_mismatch(metadata)).min()
            else {
                return Err(format!(
                    "restic exited without an error, but did not restore {} completely",
                    node.path
                ));
            };
            if let Some(mismatch) = mismatch {
                first_mismatch.get_or_insert_with(|| format!("{} has {mismatch}", node.path));
                mismatch_count += 1;
            }

            for (path, metadata) in &candidates {
                if metadata.is_file() {
                    on_regular_file(path, node.size)?;
                }
            }
            Ok(())
        };
        match &self.nodes {
            Some(nodes) => nodes.iter().try_for_each(compare)?,
            None => for_each_node(restic, fetch, run, &mut |node| compare(&node))?,
        }

        Ok(first_mismatch.map(|first| {
            format!(
                "the file system of {} did not store the owner, mode or time of {mismatch_count} of the restored files. For example, {first}",
                fetch.destination.display()
            )
        }))
    }
}

impl ListedNode {
    fn matches_kind_and_size(&self, metadata: &Metadata) -> bool {
        let kind = metadata.file_type();
        match self.kind {
            Some(NodeKind::File) => kind.is_file() && metadata.len() == self.size,
            Some(NodeKind::Dir) => kind.is_dir(),
            Some(NodeKind::Symlink) => kind.is_symlink(),
            Some(NodeKind::Fifo) => kind.is_fifo(),
            Some(NodeKind::Dev) => kind.is_block_device(),
            Some(NodeKind::Chardev) => kind.is_char_device(),
            Some(NodeKind::Socket | NodeKind::Other) | None => true,
        }
    }

    /// Describes the first attribute in which a restored file differs from the backup.
    fn attribute_mismatch(&self, metadata: &Metadata) -> Option<String> {
        if (metadata.uid(), metadata.gid()) != (self.uid, self.gid) {
            return Some(format!(
                "the owner {}:{} instead of {}:{}",
                metadata.uid(),
                metadata.gid(),
                self.uid,
                self.gid
            ));
        }

        let mode = metadata.mode() & 0o7777;
        let saved_mode = go_mode_to_permissions(self.mode);
        if !metadata.is_symlink() && mode != saved_mode {
            return Some(format!("the mode {mode:04o} instead of {saved_mode:04o}"));
        }

        // Some file systems can only store times from 1970 to 2038, so other times are not compared.
        let saved_mtime_s = parse_time_ns(&self.mtime)? / 1_000_000_000;
        let is_portable_time = (1..=i64::from(i32::MAX)).contains(&saved_mtime_s);
        if is_portable_time && saved_mtime_s.abs_diff(metadata.mtime()) > MTIME_TOLERANCE_S {
            return Some(format!("a time other than {}", self.mtime));
        }
        None
    }
}

/// Calls `on_node` for each file that the restore should create. This leaves out sockets, which restic skips.
fn for_each_node(
    restic: &Restic<'_>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
    on_node: &mut (dyn FnMut(ListedNode) -> Result<(), String> + Send),
) -> Result<(), JobError> {
    let mut command = restic.command(&["ls", "--no-lock", "--json", "--recursive", &fetch.snapshot.id])?;
    command.args(fetch.paths());
    let excluded_prefixes: Vec<String> =
        fetch.excluded_folders.iter().map(|folder| name_as_listed(folder.as_os_str()) + "/").collect();

    restic.with_output(command, run, |mut lines| {
        let parse_error =
            |error: &dyn std::fmt::Display| format!("the output of `restic ls` cannot be read: {error}");
        loop {
            let mut line = Vec::new();
            lines
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)
                .map_err(|error| parse_error(&error))?;
            if line.is_empty() {
                return Ok(());
            }
            // restic 0.14 also prints plain messages about its cache.
            if !line.starts_with(b"{") {
                continue;
            }

            let node: ListedNode = serde_json::from_slice(&line).map_err(|error| parse_error(&error))?;
            let is_excluded = excluded_prefixes.iter().any(|prefix| node.path.starts_with(prefix));
            if !is_excluded && node.kind.is_some_and(|kind| kind != NodeKind::Socket) {
                on_node(node)?;
            }
        }
    })
}

/// Returns a file name as Go writes it in JSON, with U+FFFD for each byte that is not valid UTF-8.
pub(super) fn name_as_listed(name: &OsStr) -> String {
    let chunks = name.as_bytes().utf8_chunks();
    chunks.map(|chunk| chunk.valid().to_owned() + &"\u{fffd}".repeat(chunk.invalid().len())).collect()
}

/// Finds the restored files for a listed path. If a name is not valid UTF-8, several files can have the same
/// listed name.
#[derive(Default)]
struct LossyNameResolver {
    /// For each directory, its entries whose listed name contains U+FFFD, keyed by that name.
    cache: HashMap<PathBuf, HashMap<String, Vec<PathBuf>>>,
}

impl LossyNameResolver {
    /// Returns the paths below `root` that `listed_path` may refer to.
    fn resolve(&mut self, root: &Path, listed_path: &str) -> Vec<PathBuf> {
        let mut paths = vec![root.to_owned()];
        for name in listed_path.split('/').filter(|name| !name.is_empty()) {
            paths = paths.into_iter().flat_map(|folder| self.matching_entries(folder, name)).collect();
        }
        paths
    }

    fn matching_entries(&mut self, folder: PathBuf, name: &str) -> Vec<PathBuf> {
        if !name.contains('\u{fffd}') {
            return vec![folder.join(name)];
        }

        if self.cache.len() == MAX_CACHED_FOLDERS {
            self.cache.clear();
        }
        let entries = self.cache.entry(folder).or_insert_with_key(|folder| {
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
