//! The tablespaces of restored data. Each is a link in `pg_tblspc` to its location, where the live database has its own files. So they are
//! restored into the stage, and only the last step of `--replace` puts them at their locations.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_os::destroy::{DatalessFile, OwnershipCheck as _, rename_no_replace};
use palisade_os::file;

use super::scratch::Scratch;
use super::{Database, give};
use crate::backup::places::RestoredPath;
use crate::backup::restore::{STAGE, make_stage};
use crate::backup::swap::{Exchange, kept_name};
use crate::disks::{Room, bytes_in};
use crate::job::Stopped;
use crate::layout::{Layout, resolved};
use crate::run::Run;
use crate::sandbox::Sandbox;
use crate::with_path;

const LINKS: &str = "pg_tblspc";
/// The folder in the stage of a location that has the restored files.
const RESTORED: &str = "restored";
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
        links(data)?.into_iter().map(find).collect()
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
            rename_no_replace(&tablespace.folder, &enclosed.join(oid))
                .map_err(with_path(&tablespace.folder))?;
            relink(&link, &Path::new("..").join(ENCLOSED).join(oid))?;
        }
        Ok(())
    }

    /// Moves each tablespace to the file system of its location, to which its link then leads. Returns what an operator has to know.
    pub(in crate::backup) fn stage_tablespaces(&self, run: &Run<'_>) -> Result<Option<String>, Stopped> {
        let linked = self.tablespaces.linked(&self.data)?;
        for (link, Tablespace { location, folder, .. }) in &linked {
            self.database.may_replace(location)?;
            let stage = stage_of(&resolved(location), &Layout::read()?);
            make_stage(&stage, run)?;
            if crate::disks::share_one(folder, &stage).is_ok_and(|shares| !shares) {
                run.room.replace(Some(Room::new(&stage, bytes_in(folder), u64::MAX)?));
            }
            run.does(
                Command::new("mv")
                    .args(["--no-target-directory", "--"])
                    .arg(folder)
                    .arg(stage.join(RESTORED)),
            )?;
            relink(link, location)?;
        }
        let live = self.database.data()?;
        Ok((!linked.is_empty() || !links(&live)?.is_empty()).then(|| {
            format!("The previous files of each tablespace are kept too, under its name with `before-restore-of`. The links in {LINKS} of the previous data lead to them.")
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
        let live = self.data()?;
        if real.starts_with(live.canonicalize().unwrap_or(live)) {
            return Err(format!(
                "the database has a tablespace in {shown}, inside of its data directory. Restore it with --as DIR"
            ));
        }
        let uses_it = |other: &Self| {
            // Another cluster that is broken must not block the restore of this one.
            other.data().and_then(|data| links(&data)).is_ok_and(|links| {
                links.iter().any(|(link, _)| link.canonicalize().is_ok_and(|there| there == real))
            })
        };
        match self.others_of_its_version()?.find(uses_it) {
            Some(other) => Err(format!(
                "the database has a tablespace in {shown}, which PostgreSQL cluster {} uses on this host. Restore it with --as DIR",
                other.title()
            )),
            None => Ok(()),
        }
    }

    /// Plans that the staged tablespaces take the place of the live ones, after the data directory. The live ones are kept, and the links of
    /// the kept data directory lead to them.
    pub(in crate::backup) fn exchange_tablespaces(
        &self,
        data: &RestoredPath,
        time: SystemTime,
        run: &Run<'_>,
    ) -> Result<Vec<Exchange>, String> {
        let (layout, mut exchanges) = (Layout::read()?, Vec::new());
        let real = |(link, _): (PathBuf, PathBuf)| Some((link.canonicalize().ok()?, link));
        let live: BTreeMap<PathBuf, PathBuf> = links(&data.target)?.into_iter().filter_map(real).collect();
        let restored: BTreeSet<PathBuf> =
            links(&data.staged())?.iter().map(|(_, location)| resolved(location)).collect();
        let new_links = data.stage.join(format!("{STAGE}links"));
        let mut relinked = data
            .kept
            .as_ref()
            .map(|kept| Exchange::empty(&kept.join(LINKS), &new_links, &new_links.join("previous"), &layout));
        // A location in the data directory is kept with that directory.
        let apart = live.keys().filter(|location| !location.starts_with(&data.target));
        for location in restored.iter().chain(apart).collect::<BTreeSet<_>>() {
            let (stage, kept) =
                (stage_of(location, &layout), kept_name(location, layout.begins_at(location), time));
            if !restored.contains(location) {
                make_stage(&stage, run)?;
            }
            let (present, staged) = (self.own_folders(location)?, stage.join(RESTORED));
            let mut exchange = Exchange::empty(location, &stage, &kept, &layout);
            for name in &present | &self.own_folders(&staged)? {
                exchange.replace(&name, location, &staged);
            }
            exchanges.push(exchange);
            if present.is_empty() {
                continue;
            }
            make_for_postgres(&kept)?;
            if let Some((relinked, oid)) =
                relinked.as_mut().zip(live.get(location).and_then(|link| link.file_name()))
            {
                fs::create_dir_all(&new_links).map_err(with_path(&new_links))?;
                relink(&new_links.join(oid), &kept)?;
                relinked.replace(Path::new(oid), &data.target.join(LINKS), &new_links);
            }
        }
        exchanges.extend(relinked.filter(|_| new_links.exists()));
        Ok(exchanges)
    }

    /// After a restore was taken back: the links of the restored data that is `kept` must not lead to the live tablespaces. They lead to the
    /// kept files of a tablespace, or are removed if the workload has not changed it.
    pub(in crate::backup) fn detach_tablespaces(&self, kept: &[PathBuf]) -> Result<(), String> {
        let folders: Vec<&PathBuf> = kept.iter().filter(|folder| folder.is_dir()).collect();
        let all = folders.iter().map(|data| links(data)).collect::<Result<Vec<_>, _>>()?;
        for (link, location) in all.concat() {
            let location = resolved(&location);
            let mut its = None;
            for folder in &folders {
                let is_named_after =
                    folder.parent() == Some(&location) || folder.with_extension("") == location;
                if is_named_after && !self.own_folders(folder)?.is_empty() {
                    its = its.or(Some(folder));
                }
            }
            match its {
                Some(folder) => relink(&link, folder)?,
                None => DatalessFile.remove(&link).map_err(with_path(&link))?,
            }
        }
        Ok(())
    }

    /// The names of this version's folders in a location.
    fn own_folders(&self, location: &Path) -> Result<BTreeSet<PathBuf>, String> {
        let folders = self.cluster().tablespace_folders(location)?;
        Ok(folders.iter().filter_map(|folder| folder.file_name()).map(PathBuf::from).collect())
    }
}

/// The links in `pg_tblspc`, each with its target.
fn links(data: &Path) -> Result<Vec<(PathBuf, PathBuf)>, String> {
    let mut links = Vec::new();
    for link in file::list(&data.join(LINKS))? {
        links.extend(file::link_target(&link)?.map(|target| (link, target)));
    }
    Ok(links)
}

fn relink(link: &Path, target: &Path) -> Result<(), String> {
    DatalessFile.remove(link).map_err(with_path(link))?;
    symlink(target, link).map_err(with_path(link))?;
    give(link)
}

fn make_for_postgres(folder: &Path) -> Result<(), String> {
    fs::DirBuilder::new().mode(0o700).create(folder).map_err(with_path(folder))?;
    give(folder)
}

/// On the file system of a location.
fn stage_of(location: &Path, layout: &Layout) -> PathBuf {
    let name = format!("{STAGE}tablespace-{}", location.file_name().unwrap_or_default().to_string_lossy());
    location.parent().filter(|_| !layout.begins_at(location)).unwrap_or(location).join(name)
}

/// `CONTEXT:  WAL redo at 0/3000148 for Tablespace/CREATE: 16384 "/srv/fast"`
fn created(messages: &str) -> Option<&Path> {
    let (_, record) = messages.lines().rev().find_map(|line| line.split_once(" for Tablespace/CREATE: "))?;
    Some(Path::new(record.split_once('"')?.1.strip_suffix('"')?)).filter(|location| location.is_absolute())
}
