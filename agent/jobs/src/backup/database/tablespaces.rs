//! The tablespaces of restored data. Each is a link in `pg_tblspc` to its location, where the live database has its own files. So they are
//! restored into the stage, and only the last step of `--replace` puts them at their locations.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use super::scratch::Scratch;
use super::{Database, give};
use crate::backup::restore::{STAGE, make_stage};
use crate::backup::swap::{Swap, is_mount, kept_beside};
use crate::disks::{Room, bytes_in};
use crate::job::Stopped;
use crate::run::Run;
use crate::sandbox::Sandbox;
use crate::{at, leftovers};

const LINKS: &str = "pg_tblspc";
/// The folder in the data directory of a copy that has its tablespaces.
const ENCLOSED: &str = "palisade-tablespaces";

/// The folders that stand in for the locations.
pub(in crate::backup) struct Tablespaces {
    parent: PathBuf,
    all: Vec<Tablespace>,
}

struct Tablespace {
    location: PathBuf,
    folder: PathBuf,
    /// The log names the location, so the server sees the folder there.
    is_shown: bool,
}

impl Tablespaces {
    pub(super) fn below(parent: &Path) -> Self {
        Self { parent: parent.to_owned(), all: Vec::new() }
    }

    /// Makes the folder for a location.
    pub(in crate::backup) fn add(&mut self, location: &Path) -> Result<PathBuf, String> {
        let folder = self.parent.join(format!("tablespace-{}", self.all.len()));
        make_for_postgres(&folder)?;
        self.all.push(Tablespace { location: location.to_owned(), folder: folder.clone(), is_shown: false });
        Ok(folder)
    }

    /// Whether a server with these messages has failed to create a tablespace, which the next one can create.
    pub(super) fn show_created(&mut self, messages: &str) -> Result<bool, String> {
        let Some(location) = created(messages) else { return Ok(false) };
        if !self.all.iter().any(|one| one.location == location) {
            self.add(location)?;
        }
        let found = self.all.iter_mut().find(|one| one.location == location);
        Ok(found.is_some_and(|one| !std::mem::replace(&mut one.is_shown, true)))
    }

    pub(super) fn shown_in(&self, sandbox: Sandbox) -> Sandbox {
        let sandbox = self.all.iter().fold(sandbox, |sandbox, one| sandbox.showing(&one.folder, &one.folder));
        // One location can lie in another one.
        let shown: BTreeSet<_> =
            self.all.iter().filter(|one| one.is_shown).map(|one| (&one.location, &one.folder)).collect();
        shown.into_iter().fold(sandbox, |sandbox, (location, folder)| sandbox.showing(folder, location))
    }

    /// Each link of stopped data, with its tablespace.
    fn linked(&self, data: &Path) -> Result<Vec<(PathBuf, &Tablespace)>, String> {
        let find = |(link, target): (PathBuf, PathBuf)| {
            let found =
                self.all.iter().find(|one| one.folder == target || one.is_shown && one.location == target);
            let unknown = || {
                format!("the restored data has a tablespace in {}, which was not restored", target.display())
            };
            Ok((link, found.ok_or_else(unknown)?))
        };
        if !data.join(LINKS).symlink_metadata().is_ok_and(|found| found.is_dir()) {
            return Err(format!("the restored data lacks the directory {LINKS}"));
        }
        links(data).into_iter().map(find).collect()
    }
}

impl Scratch<'_> {
    /// Moves the tablespaces into the data directory. Their links are relative, so they stay right wherever the directory is moved.
    pub(in crate::backup) fn enclose_tablespaces(&self) -> Result<(), String> {
        let (linked, enclosed) = (self.tablespaces.linked(&self.data)?, self.data.join(ENCLOSED));
        if !linked.is_empty() {
            make_for_postgres(&enclosed)?;
        }
        for (link, tablespace) in linked {
            let oid = link.file_name().unwrap_or_default();
            fs::rename(&tablespace.folder, enclosed.join(oid)).map_err(at(&tablespace.folder))?;
            relink(&link, &Path::new("..").join(ENCLOSED).join(oid))?;
        }
        Ok(())
    }

    /// Moves each tablespace to the file system of its location, to which its link then leads. Returns what an operator has to know.
    pub(in crate::backup) fn stage_tablespaces(&self, run: &Run<'_>) -> Result<Option<String>, Stopped> {
        let linked = self.tablespaces.linked(&self.data)?;
        for (link, Tablespace { location, folder, .. }) in &linked {
            self.database.may_replace(location)?;
            let stage = stage_of(&location.canonicalize().map_err(at(location))?);
            make_stage(&stage, run)?;
            if crate::disks::share_one(folder, &stage).is_ok_and(|shares| !shares) {
                run.room.replace(Some(Room::new(&stage, bytes_in(folder), u64::MAX)?));
            }
            run.does(
                Command::new("mv")
                    .args(["--no-target-directory", "--"])
                    .arg(folder)
                    .arg(stage.join("restored")),
            )?;
            relink(link, location)?;
        }
        let (_, live) = self.database.place()?;
        Ok((!linked.is_empty() || !links(&live).is_empty()).then(|| {
            format!("The previous files of each tablespace are kept too. The links in {LINKS} of the previous data lead to them. The other hosts need the same tablespace directories.")
        }))
    }
}

impl Database {
    /// Whether restored files can take the place of those in the location of a tablespace.
    pub(in crate::backup) fn may_replace(&self, location: &Path) -> Result<(), String> {
        let shown = location.display();
        let Some(real) = location.canonicalize().ok().filter(|real| location.is_absolute() && real.is_dir())
        else {
            return Err(format!(
                "the database has a tablespace in {shown}, which does not exist on this host. Mount it, or create it on every host with `install -d -o postgres -g postgres -m 0700 {}`",
                super::quoted(&shown.to_string())
            ));
        };
        let (_, live) = self.place()?;
        if real.starts_with(live.canonicalize().unwrap_or(live)) {
            return Err(format!(
                "the database has a tablespace in {shown}, inside of its data directory. Restore it with --as DIR"
            ));
        }
        let uses_it = |other: &Self| {
            let data = other.place().map(|(_, data)| data);
            data.is_ok_and(|data| {
                links(&data).iter().any(|(link, _)| link.canonicalize().is_ok_and(|there| there == real))
            })
        };
        match self.others_of_its_version().find(uses_it) {
            Some(other) => Err(format!(
                "the database has a tablespace in {shown}, which PostgreSQL cluster {} uses on this host. Restore it with --as DIR",
                other.title()
            )),
            None => Ok(()),
        }
    }

    /// Plans that the staged tablespaces take the place of the live ones. These are kept, and the links of the live data lead to them. The
    /// data directories are exchanged afterwards.
    pub(in crate::backup) fn swap_tablespaces(
        &self,
        staged: &Path,
        time: SystemTime,
        swap: &mut Swap,
        run: &Run<'_>,
    ) -> Result<(), String> {
        let real = |(link, _): (PathBuf, PathBuf)| Some((link.canonicalize().ok()?, link));
        let live: Vec<(PathBuf, PathBuf)> = links(&self.place()?.1).into_iter().filter_map(real).collect();
        let restored =
            links(staged).into_iter().map(|(_, location)| location.canonicalize().map_err(at(&location)));
        let restored = restored.collect::<Result<BTreeSet<_>, _>>()?;
        let all: BTreeSet<&PathBuf> =
            restored.iter().chain(live.iter().map(|(location, _)| location)).collect();
        // On the file system of the live links.
        let spare_links = staged.with_file_name(format!("{STAGE}links"));
        for location in all {
            let (stage, kept) = (stage_of(location), kept_beside(location, time));
            if !restored.contains(location) {
                make_stage(&stage, run)?;
            }
            let present = self.own_folders(location);
            if !present.is_empty() {
                make_for_postgres(&stage.join("kept"))?;
                swap.rename(&stage.join("kept"), &kept);
                present.iter().for_each(|name| swap.rename(&location.join(name), &kept.join(name)));
                for (_, link) in live.iter().filter(|(there, _)| there == location) {
                    let new = spare_links.join(link.file_name().unwrap_or_default());
                    fs::create_dir_all(&spare_links).and_then(|()| symlink(&kept, &new)).map_err(at(&new))?;
                    give(&new)?;
                    swap.rename(link, &new.with_extension("previous"));
                    swap.rename(&new, link);
                }
            }
            let from = stage.join("restored");
            self.own_folders(&from)
                .iter()
                .for_each(|name| swap.rename(&from.join(name), &location.join(name)));
        }
        Ok(())
    }

    /// A location has a folder such as `PG_15_202209061` for each version of PostgreSQL that uses it.
    fn own_folders(&self, location: &Path) -> Vec<String> {
        let names = fs::read_dir(location)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.starts_with(&format!("PG_{}_", self.version))).collect()
    }
}

/// The links in `pg_tblspc`, each with its target.
fn links(data: &Path) -> Vec<(PathBuf, PathBuf)> {
    let entries = fs::read_dir(data.join(LINKS)).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), fs::read_link(entry.path()).ok()?))).collect()
}

fn relink(link: &Path, target: &Path) -> Result<(), String> {
    leftovers::remove(link)?;
    symlink(target, link).map_err(at(link))?;
    give(link)
}

fn make_for_postgres(folder: &Path) -> Result<(), String> {
    fs::DirBuilder::new().mode(0o700).create(folder).map_err(at(folder))?;
    give(folder)
}

/// On the file system of a location.
fn stage_of(location: &Path) -> PathBuf {
    let name = format!("{STAGE}tablespace-{}", location.file_name().unwrap_or_default().to_string_lossy());
    location.parent().filter(|_| !is_mount(location)).unwrap_or(location).join(name)
}

/// `CONTEXT:  WAL redo at 0/3000148 for Tablespace/CREATE: 16384 "/srv/fast"`
fn created(messages: &str) -> Option<&Path> {
    let (_, record) = messages.lines().rev().find_map(|line| line.split_once(" for Tablespace/CREATE: "))?;
    Some(Path::new(record.split_once('"')?.1.strip_suffix('"')?)).filter(|location| location.is_absolute())
}
