//! Keeps sparse files sparse when they are restored.
//!
//! restic stores a hole as blobs of zeros. Since version 0.15, `restic restore --sparse` turns them back into
//! holes, but version 0.14 allocates every byte. With that version, files with large holes are streamed
//! through `restic dump` and written sparsely by Palisade. All other files are restored normally, and have
//! their holes punched afterwards.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;

use super::listing::{SnapshotListing, name_as_listed};
use super::zeros::{punch_holes, write_sparse};
use super::{FetchRequest, Restic, go_mode_to_permissions, parse_time_ns};
use crate::backup::attributes::FileAttributes;
use crate::backup::tool::path_below;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

/// restic cuts a run of zeros into blobs of this size (`chunker.MinSize`). The id of such a blob is its
/// SHA-256.
const ZERO_BLOB_BYTES: u64 = 512 << 10;
const ZERO_BLOB_ID: &str = "07854d2fef297a06ba81685e660c332de36d5d18d546927d30daad6d7fda1541";
/// Smaller files are not made sparse.
pub(super) const MIN_SPARSE_BYTES: u64 = 2 * ZERO_BLOB_BYTES;
/// Up to this size, scanning the restored files for zeros is faster than asking restic where the holes are.
const MAX_BYTES_TO_SCAN: u64 = 256 << 20;
/// If the disk has enough space, writing fewer zeros than this is faster than starting another restic
/// process.
const MIN_HOLE_BYTES_TO_DUMP: u64 = 64 << 20;
/// The maximum number of files restored with `restic dump`. Each one adds an argument to the command line of
/// `restic restore`, which has a limited length.
const MAX_DUMPED_FILES: usize = 400;
/// The maximum number of files whose holes are tracked, which bounds the memory usage.
const MAX_FILES_WITH_HOLES: usize = 100_000;
/// Limits for a path in the output of `restic find`, and for a tree blob.
const MAX_PATH_BYTES: u64 = 64 << 10;
const MAX_TREE_BYTES: u64 = 1 << 30;

/// Describes how the files of one restore get their holes.
pub(super) struct SparsePlan {
    /// The disk space that the restore needs.
    pub(super) needed_bytes: u64,
    pub(super) uses_restic_sparse: bool,
    /// The files to restore with `restic dump`, keyed by the tree id of their directory.
    dumped: BTreeMap<String, Vec<PathBuf>>,
    /// The staged files to punch holes into. `None` if we did not search for holes, so that any large file
    /// may have some.
    files_to_punch: Option<HashSet<PathBuf>>,
}

struct FileHoles {
    /// The total size of the file's holes.
    bytes: u64,
    /// The tree id of the file's directory.
    tree_id: String,
}

/// A directory, as printed by `restic cat blob` ("Trees and Data" in restic's design document).
#[derive(Deserialize)]
struct Tree {
    nodes: Vec<TreeNode>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TreeNode {
    /// Escaped with Go's `strconv.Quote`, without the surrounding quotes.
    name: String,
    mode: u32,
    mtime: String,
    atime: String,
    uid: u32,
    gid: u32,
    inode: u64,
    device_id: u64,
    links: u64,
    extended_attributes: Option<Vec<ExtendedAttribute>>,
}

#[derive(Deserialize)]
struct ExtendedAttribute {
    name: String,
    /// Encoded in Base64.
    value: Option<String>,
}

impl SparsePlan {
    /// Reads the list of files, and decides how each of them gets its holes.
    pub(super) fn plan(
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(SnapshotListing, Self), JobError> {
        let supports_sparse =
            run.query(Command::new("restic").args(["restore", "--help"]))?.contains("--sparse");
        // The search for holes always reads the whole snapshot. Start it in parallel only if it will probably
        // be needed.
        let search_early = |run: &JobRun<'_>| {
            if fetch.is_whole_backup && !supports_sparse {
                Ok(Some(find_holes(restic, fetch, run)))
            } else {
                Ok(None)
            }
        };
        let (listing, early_search) =
            run.in_parallel(|| SnapshotListing::read(restic, fetch, run), search_early)?;

        let has_large_files = listing.large_file_bytes > 0;
        let mut plan = Self {
            needed_bytes: listing.bytes,
            uses_restic_sparse: has_large_files && supports_sparse,
            dumped: BTreeMap::new(),
            files_to_punch: None,
        };
        let fits_without_holes =
            run.space_budget.borrow().as_ref().is_none_or(|budget| budget.has_room_for(listing.bytes));
        let is_fast_without_search = plan.uses_restic_sparse || listing.large_file_bytes <= MAX_BYTES_TO_SCAN;
        if !has_large_files || (fits_without_holes && is_fast_without_search) {
            return Ok((listing, plan));
        }

        let holes = early_search.unwrap_or_else(|| find_holes(restic, fetch, run))?;
        let preferred_threshold = if fits_without_holes { MIN_HOLE_BYTES_TO_DUMP } else { 0 };
        let dump_threshold = lowest_dump_threshold(&holes).max(preferred_threshold);
        let mut files_to_punch = HashSet::new();
        for (file, FileHoles { bytes, tree_id }) in holes {
            if !plan.uses_restic_sparse && bytes < dump_threshold {
                files_to_punch.insert(path_below(fetch.staging_folder, &file));
                continue;
            }
            // This file's holes are never allocated. Nothing is subtracted for an additional hard link,
            // because its size was never added to `needed_bytes`.
            if !listing.hard_links.contains(&name_as_listed(file.as_os_str())) {
                plan.needed_bytes = plan.needed_bytes.saturating_sub(bytes);
            }
            if !plan.uses_restic_sparse {
                plan.dumped.entry(tree_id).or_default().push(file);
            }
        }
        plan.files_to_punch = Some(files_to_punch);
        Ok((listing, plan))
    }

    /// Returns the files that `restic restore` has to leave out.
    pub(super) fn dumped_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.dumped.values().flatten()
    }

    /// Restores the [`Self::dumped_files`]. `restic restore` must already have created their directories.
    pub(super) fn dump(
        &self,
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        // The first restored path for each device and inode, to which further names are linked.
        let mut link_targets: HashMap<(u64, u64), PathBuf> = HashMap::new();
        for (tree_id, saved_paths) in &self.dumped {
            let tree = Tree::read(restic, tree_id, run)?;
            for saved_path in saved_paths {
                let unknown_format =
                    || format!("restic describes {} in an unknown format", saved_path.display());
                let node = tree.find_node(saved_path).ok_or_else(unknown_format)?;
                let attributes = node.attributes().ok_or_else(unknown_format)?;

                let file = path_below(fetch.staging_folder, saved_path);
                let folder = file.parent().unwrap_or(fetch.staging_folder);
                let folder_attributes = FileAttributes::from_path(folder)?;
                if node.links > 1
                    && let Some(link_target) = link_targets.get(&(node.device_id, node.inode))
                {
                    fs::hard_link(link_target, &file).map_err(with_path(&file))?;
                } else {
                    let mut dump = restic.command(&["dump", "--no-lock", &fetch.snapshot.id])?;
                    dump.arg(saved_path);
                    restic.with_output(dump, run, |content| {
                        write_sparse(content, &file).map_err(with_path(&file))
                    })?;
                    attributes.apply_to(&file)?;
                    link_targets.insert((node.device_id, node.inode), file.clone());
                }
                // Adding the file has changed the modification time of its directory.
                folder_attributes.apply_to(folder)?;
            }
        }
        Ok(())
    }

    /// Turns the zeros in a restored file into holes, unless the file is already sparse or is known to have
    /// none.
    pub(super) fn make_holes(&self, file: &Path, bytes: u64) -> Result<(), String> {
        let is_candidate = self.files_to_punch.as_ref().is_none_or(|files| files.contains(file));
        if self.uses_restic_sparse || bytes < MIN_SPARSE_BYTES || !is_candidate {
            return Ok(());
        }

        // Punching a hole changes the modification time and clears the file's capabilities.
        let attributes = FileAttributes::from_path(file)?;
        punch_holes(file).map_err(with_path(file))?;
        attributes.apply_to(file)
    }
}

/// Returns the lowest threshold such that at most [`MAX_DUMPED_FILES`] files have that many bytes of holes.
/// Choosing files by a threshold ensures that all hard links to a file are restored in the same way.
fn lowest_dump_threshold(holes: &HashMap<PathBuf, FileHoles>) -> u64 {
    let mut sizes: Vec<u64> = holes.values().map(|holes| holes.bytes).collect();
    sizes.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
    sizes.get(MAX_DUMPED_FILES).map_or(0, |bytes| bytes + 1)
}

impl Tree {
    fn read(restic: &Restic<'_>, id: &str, run: &JobRun<'_>) -> Result<Self, JobError> {
        restic.with_output(restic.command(&["cat", "--no-lock", "blob", id])?, run, |json| {
            serde_json::from_reader(json.take(MAX_TREE_BYTES))
                .map_err(|error| format!("the output of `restic cat blob {id}` cannot be read: {error}"))
        })
    }

    /// Finds the entry for the last component of `path`.
    fn find_node(&self, path: &Path) -> Option<&TreeNode> {
        let name = path.file_name().unwrap_or_default().as_bytes();
        self.nodes.iter().find(|node| unquote_go_string(&node.name).as_deref() == Some(name))
    }
}

impl TreeNode {
    fn attributes(&self) -> Option<FileAttributes> {
        let xattrs = self.extended_attributes.iter().flatten().map(|ExtendedAttribute { name, value }| {
            Some((name.clone(), BASE64_STANDARD.decode(value.as_deref().unwrap_or_default()).ok()?))
        });
        Some(FileAttributes {
            uid: self.uid,
            gid: self.gid,
            mode: go_mode_to_permissions(self.mode),
            accessed_ns: parse_time_ns(&self.atime).unwrap_or(0),
            modified_ns: parse_time_ns(&self.mtime).unwrap_or(0),
            xattrs: xattrs.collect::<Option<_>>()?,
        })
    }
}

/// Finds the requested files that have holes, by searching the snapshot for the blob of zeros.
///
/// For each occurrence, restic prints ` ... in file PATH` and then `     (tree ID)`. We parse this text
/// because restic's JSON output would mangle names that are not valid UTF-8.
fn find_holes(
    restic: &Restic<'_>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
) -> Result<HashMap<PathBuf, FileHoles>, JobError> {
    let command =
        restic.command(&["find", "--no-lock", "--snapshot", &fetch.snapshot.id, "--blob", ZERO_BLOB_ID])?;
    restic.with_output(command, run, |mut lines| {
        let mut holes = HashMap::new();
        let mut pending_path: Option<Vec<u8>> = None;
        loop {
            let mut line = Vec::new();
            lines
                .by_ref()
                .take(MAX_PATH_BYTES)
                .read_until(b'\n', &mut line)
                .map_err(|error| format!("the output of `restic find` cannot be read: {error}"))?;
            if line.is_empty() {
                return Ok(holes);
            }

            let Some(mut path) = pending_path.take() else {
                pending_path = line.strip_prefix(b" ... in file ").map(<[u8]>::to_vec);
                continue;
            };
            let Some(tree_id) = parse_tree_line(&line) else {
                // The file name contains a newline, and continues on this line.
                path.extend(line);
                if path.len() as u64 <= MAX_PATH_BYTES {
                    pending_path = Some(path);
                }
                continue;
            };

            // Remove the newline that ends the path.
            path.pop();
            let file = PathBuf::from(OsString::from_vec(path));
            let is_within_limit = holes.len() < MAX_FILES_WITH_HOLES || holes.contains_key(&file);
            if is_requested(fetch, &file) && is_within_limit {
                holes.entry(file).or_insert(FileHoles { bytes: 0, tree_id }).bytes += ZERO_BLOB_BYTES;
            }
        }
    })
}

/// Extracts the id from a line such as `     (tree 5a3c…)`.
fn parse_tree_line(line: &[u8]) -> Option<String> {
    let id = line.strip_prefix(b"     (tree ")?.strip_suffix(b")\n")?;
    if id.len() != ZERO_BLOB_ID.len() || !id.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    Some(String::from_utf8_lossy(id).into_owned())
}

/// Whether `file` is part of the restore. A path with `..` is rejected, because it could leave the staging
/// folder.
fn is_requested(fetch: &FetchRequest<'_>, file: &Path) -> bool {
    fetch.paths().any(|path| file.starts_with(path))
        && !fetch.excluded_folders.iter().any(|folder| file.starts_with(folder))
        && !file.iter().any(|component| component == "..")
}

/// Reverses the escaping of Go's `strconv.Quote`. Returns `None` for an invalid escape sequence.
fn unquote_go_string(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let escape = if character == '\\' { characters.next() } else { None };
        let mut read_hex =
            |digits| u32::from_str_radix(&characters.by_ref().take(digits).collect::<String>(), 16).ok();
        let decoded = match escape {
            None => character,
            Some('x') => {
                bytes.push(read_hex(2)?.try_into().ok()?);
                continue;
            }
            Some('u') => char::from_u32(read_hex(4)?)?,
            Some('U') => char::from_u32(read_hex(8)?)?,
            Some('a') => '\x07',
            Some('b') => '\x08',
            Some('t') => '\t',
            Some('n') => '\n',
            Some('v') => '\x0b',
            Some('f') => '\x0c',
            Some('r') => '\r',
            Some(other) => other,
        };
        bytes.extend(decoded.encode_utf8(&mut [0; 4]).bytes());
    }
    Some(bytes)
}
