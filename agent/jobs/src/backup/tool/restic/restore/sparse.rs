//! Sparse files stay sparse. restic stores a hole as pieces of zeros, and has `restore --sparse` since version 0.15. Version 0.14 allocates
//! every byte. So a file with large holes is read by `restic dump` instead, and any other file gets its holes afterwards.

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

/// restic cuts zeros into pieces of this size (`chunker.MinSize`), and names a piece by its SHA-256.
const PIECE: u64 = 512 << 10;
const ZEROS: &str = "07854d2fef297a06ba81685e660c332de36d5d18d546927d30daad6d7fda1541";
/// A smaller file gets no holes.
pub(super) const MIN_SPARSE_BYTES: u64 = 2 * PIECE;
/// Up to so many bytes, it is quicker to read the restored files than to ask restic for their holes.
const READ_MAX: u64 = 256 << 20;
/// Smaller holes are written more quickly than restic starts, if the disk has the room.
const DUMPED_MIN: u64 = 64 << 20;
/// The most files that are dumped. Each is an argument of restic.
const DUMPED_MAX: usize = 400;
/// The most files whose holes are counted.
const FILES_MAX: usize = 100_000;
/// The most bytes of a path in the answer of `restic find`, and of the description of a directory.
const PATH_MAX: u64 = 64 << 10;
const TREE_MAX: u64 = 1 << 30;
/// How the files of one restore get their holes.
pub(super) struct SparsePlan {
    /// The room that the restore takes.
    pub(super) needed_bytes: u64,
    pub(super) uses_restic_sparse: bool,
    /// By the id of their directory.
    dumped: BTreeMap<String, Vec<PathBuf>>,
    /// The restored files that get their holes afterwards. `None`: any large one may have some.
    later: Option<HashSet<PathBuf>>,
}

/// The holes of a file.
struct Holes {
    bytes: u64,
    /// The id of its directory.
    tree: String,
}

/// A directory, by `restic cat blob` ("Trees and Data" in restic's design document).
#[derive(Deserialize)]
struct Tree {
    nodes: Vec<Node>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    /// By `strconv.Quote` of Go, without the quotes.
    name: String,
    mode: u32,
    mtime: String,
    atime: String,
    uid: u32,
    gid: u32,
    inode: u64,
    device_id: u64,
    links: u64,
    extended_attributes: Option<Vec<Extended>>,
}

#[derive(Deserialize)]
struct Extended {
    name: String,
    /// In Base64.
    value: Option<String>,
}

impl SparsePlan {
    pub(super) fn plan(
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(SnapshotListing, Self), JobError> {
        // This needs no repository.
        let has_option = run.query(Command::new("restic").args(["restore", "--help"]))?.contains("--sparse");
        // The search reads the whole snapshot, so for a part of it, it waits until it is known to be needed.
        let early =
            |run: &JobRun<'_>| Ok((fetch.is_whole_backup && !has_option).then(|| find(restic, fetch, run)));
        let (listing, holes) = run.in_parallel(|| SnapshotListing::read(restic, fetch, run), early)?;
        let is_by_restic = listing.large_file_bytes > 0 && has_option;
        let mut plan = Self {
            needed_bytes: listing.bytes,
            uses_restic_sparse: is_by_restic,
            dumped: BTreeMap::new(),
            later: None,
        };
        let fits = run.space_budget.borrow().iter().all(|room| room.has_room_for(listing.bytes));
        if listing.large_file_bytes == 0 || fits && (is_by_restic || listing.large_file_bytes <= READ_MAX) {
            return Ok((listing, plan));
        }
        let holes = holes.unwrap_or_else(|| find(restic, fetch, run))?;
        let mut sizes: Vec<u64> = holes.values().map(|holes| holes.bytes).collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        // By the size alone, so that all names of a file are restored in the same way.
        let least = sizes.get(DUMPED_MAX).map_or(0, |bytes| bytes + 1).max(if fits { DUMPED_MIN } else { 0 });
        let mut later = HashSet::new();
        for (file, Holes { bytes, tree }) in holes {
            if !is_by_restic && bytes < least {
                later.insert(path_below(fetch.staging_folder, &file));
                continue;
            }
            if !listing.hard_links.contains(&name_as_listed(file.as_os_str())) {
                plan.needed_bytes = plan.needed_bytes.saturating_sub(bytes);
            }
            if !is_by_restic {
                plan.dumped.entry(tree).or_default().push(file);
            }
        }
        Ok((listing, Self { later: Some(later), ..plan }))
    }

    /// The files that `restic restore` has to leave out.
    pub(super) fn dumped_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.dumped.values().flatten()
    }

    /// Restores those files into their directories, which `restic restore` has made.
    pub(super) fn dump(
        &self,
        restic: &Restic<'_>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let mut first_names: HashMap<(u64, u64), PathBuf> = HashMap::new();
        for (id, files) in &self.dumped {
            let tree: Tree =
                restic.with_output(restic.command(&["cat", "--no-lock", "blob", id])?, run, |text| {
                    serde_json::from_reader(text.take(TREE_MAX)).map_err(|error| {
                        format!("the answer of `restic cat blob {id}` cannot be read: {error}")
                    })
                })?;
            for saved in files {
                let name = saved.file_name().unwrap_or_default().as_bytes();
                let node = tree.nodes.iter().find(|node| unquoted(&node.name).as_deref() == Some(name));
                let unknown = || format!("restic does not describe {} in a known way", saved.display());
                let (node, attributes) =
                    node.and_then(|node| Some((node, node.attributes()?))).ok_or_else(unknown)?;
                let file = path_below(fetch.staging_folder, saved);
                let folder = file.parent().unwrap_or(fetch.staging_folder);
                let of_folder = FileAttributes::from_path(folder)?;
                if let Some(first) = first_names.get(&(node.device_id, node.inode)).filter(|_| node.links > 1)
                {
                    fs::hard_link(first, &file).map_err(with_path(&file))?;
                } else {
                    let mut dump = restic.command(&["dump", "--no-lock", &fetch.snapshot.id])?;
                    dump.arg(saved);
                    restic.with_output(dump, run, |content| {
                        write_sparse(content, &file).map_err(with_path(&file))
                    })?;
                    attributes.apply_to(&file)?;
                    first_names.insert((node.device_id, node.inode), file.clone());
                }
                of_folder.apply_to(folder)?;
            }
        }
        Ok(())
    }

    /// Turns the zeros of a restored file into holes, unless it has got them in another way.
    pub(super) fn make_holes(&self, file: &Path, bytes: u64) -> Result<(), String> {
        if self.uses_restic_sparse
            || bytes < MIN_SPARSE_BYTES
            || self.later.as_ref().is_some_and(|later| !later.contains(file))
        {
            return Ok(());
        }
        // A new hole changes the time, and clears the capabilities.
        let before = FileAttributes::from_path(file)?;
        punch_holes(file).map_err(with_path(file))?;
        before.apply_to(file)
    }
}

impl Node {
    fn attributes(&self) -> Option<FileAttributes> {
        let extended = self.extended_attributes.iter().flatten().map(|Extended { name, value }| {
            Some((name.clone(), BASE64_STANDARD.decode(value.as_deref().unwrap_or_default()).ok()?))
        });
        Some(FileAttributes {
            uid: self.uid,
            gid: self.gid,
            mode: go_mode_to_permissions(self.mode),
            accessed_ns: parse_time_ns(&self.atime).unwrap_or(0),
            modified_ns: parse_time_ns(&self.mtime).unwrap_or(0),
            xattrs: extended.collect::<Option<_>>()?,
        })
    }
}

/// The wanted files that have holes. restic prints an entry for each piece. Its JSON would lose the bytes of a name that are not UTF-8.
fn find(
    restic: &Restic<'_>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
) -> Result<HashMap<PathBuf, Holes>, JobError> {
    let find = restic.command(&["find", "--no-lock", "--snapshot", &fetch.snapshot.id, "--blob", ZEROS])?;
    restic.with_output(find, run, |mut lines| {
        let (mut all, mut line, mut path) = (HashMap::new(), Vec::new(), None::<Vec<u8>>);
        let unreadable = |error| format!("the answer of `restic find` cannot be read: {error}");
        while lines.by_ref().take(PATH_MAX).read_until(b'\n', &mut line).map_err(unreadable)? > 0 {
            let tree = line.strip_prefix(b"     (tree ").and_then(|rest| rest.strip_suffix(b")\n"));
            match (
                path.take(),
                tree.filter(|id| id.len() == ZEROS.len() && id.iter().all(u8::is_ascii_hexdigit)),
            ) {
                (None, _) => path = line.strip_prefix(b" ... in file ").map(<[u8]>::to_vec),
                // A name can have several lines.
                (Some(begin), None) => {
                    path = Some([begin, line.clone()].concat()).filter(|path| path.len() as u64 <= PATH_MAX)
                }
                (Some(mut path), Some(tree)) => {
                    path.pop();
                    let file = PathBuf::from(OsString::from_vec(path));
                    let is_wanted = fetch.paths().any(|path| file.starts_with(path))
                        && !fetch.excluded_folders.iter().any(|folder| file.starts_with(folder));
                    if is_wanted
                        && !file.iter().any(|name| name == "..")
                        && (all.len() < FILES_MAX || all.contains_key(&file))
                    {
                        let new = || Holes { bytes: 0, tree: String::from_utf8_lossy(tree).into_owned() };
                        all.entry(file).or_insert_with(new).bytes += PIECE;
                    }
                }
            }
            line.clear();
        }
        Ok(all)
    })
}

/// The bytes of a name that `strconv.Quote` of Go has written.
fn unquoted(name: &str) -> Option<Vec<u8>> {
    let (mut bytes, mut letters) = (Vec::new(), name.chars());
    while let Some(letter) = letters.next() {
        let escaped = if letter == '\\' { letters.next() } else { None };
        let mut number =
            |digits| u32::from_str_radix(&letters.by_ref().take(digits).collect::<String>(), 16).ok();
        let letter = match escaped {
            None => letter,
            Some('x') => {
                bytes.push(number(2)?.try_into().ok()?);
                continue;
            }
            Some('u') => char::from_u32(number(4)?)?,
            Some('U') => char::from_u32(number(8)?)?,
            // The letters stand for the bytes 7 to 13.
            Some(other) => (7_u8..)
                .zip("abtnvfr".chars())
                .find(|(_, name)| *name == other)
                .map_or(other, |(byte, _)| char::from(byte)),
        };
        bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes());
    }
    Some(bytes)
}
