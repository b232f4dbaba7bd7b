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

use super::scratch::ScratchDatabase;
use super::{LiveDatabase, chown_to_postgres};
use crate::backup::restore::{STAGE_PREFIX, create_stage};
use crate::backup::restore_paths::RestoredPath;
use crate::backup::swap::{FileExchange, set_aside_name};
use crate::disks::{SpaceBudget, bytes_in};
use crate::job::JobError;
use crate::mounts::{MountLayout, resolve_path};
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::with_path;

const LINKS: &str = "pg_tblspc";
/// The folder in the stage of a location that has the restored files.
const RESTORED: &str = "restored";
/// The folder in the data directory of a copy that has its tablespaces.
const ENCLOSED: &str = "palisade-tablespaces";

/// The folders that stand in for the locations.
pub(in crate::backup) struct StagedTablespaces {
    parent: PathBuf,
    all: Vec<Tablespace>,
}

struct Tablespace {
    location: PathBuf,
    folder: PathBuf,
    /// The log names the location, so the server sees the folder there.
    is_shown: bool,
}

impl StagedTablespaces {
    pub(super) fn new(parent: &Path) -> Self {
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
    pub(super) fn expose_missing_location(&mut self, messages: &str) -> Result<bool, String> {
        let Some(location) = created(messages) else { return Ok(false) };
        if !self.all.iter().any(|one| one.location == location) {
            self.add(location)?;
        }
        let found = self.all.iter_mut().find(|one| one.location == location);
        Ok(found.is_some_and(|one| !std::mem::replace(&mut one.is_shown, true)))
    }

    pub(super) fn add_to_sandbox(&self, sandbox: Sandbox) -> Sandbox {
        let sandbox =
            self.all.iter().fold(sandbox, |sandbox, one| sandbox.with_bind_mount(&one.folder, &one.folder));
        // One location can lie in another one.
        let shown: BTreeSet<_> =
            self.all.iter().filter(|one| one.is_shown).map(|one| (&one.location, &one.folder)).collect();
        shown
            .into_iter()
            .fold(sandbox, |sandbox, (location, folder)| sandbox.with_bind_mount(folder, location))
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

impl ScratchDatabase<'_> {
    /// Moves the tablespaces into the data directory. Their links are relative, so they stay right wherever the directory is moved.
    pub(in crate::backup) fn move_tablespaces_into_data(&self) -> Result<(), String> {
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
    pub(in crate::backup) fn stage_tablespaces(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        let linked = self.tablespaces.linked(&self.data)?;
        for (link, Tablespace { location, folder, .. }) in &linked {
            self.database.check_replaceable(location)?;
            let stage = stage_of(&resolve_path(location), &MountLayout::read()?);
            create_stage(&stage, run)?;
            if crate::disks::share_a_disk(folder, &stage).is_ok_and(|shares| !shares) {
                run.space_budget.replace(Some(SpaceBudget::new(&stage, bytes_in(folder), u64::MAX)?));
            }
            run.run_checked(
                Command::new("mv")
                    .args(["--no-target-directory", "--"])
                    .arg(folder)
                    .arg(stage.join(RESTORED)),
            )?;
            relink(link, location)?;
        }
        let live = self.database.data_folder()?;
        Ok((!linked.is_empty() || !links(&live)?.is_empty()).then(|| {
            format!("The previous files of each tablespace are kept too, under its name with `before-restore-of`. The links in {LINKS} of the previous data lead to them.")
        }))
    }
}

impl LiveDatabase {
    /// Whether restored files can take the place of those in the location of a tablespace.
    pub(in crate::backup) fn check_replaceable(&self, location: &Path) -> Result<(), String> {
        let shown = location.display();
        let Some(real) = location.canonicalize().ok().filter(|real| location.is_absolute() && real.is_dir())
        else {
            return Err(format!(
                "the database has a tablespace in {shown}, which does not exist on this host. Mount it, or create it on every host with `install -d -o postgres -g postgres -m 0700 {}`",
                super::shell_quote(&shown.to_string())
            ));
        };
        let live = self.data_folder()?;
        if real.starts_with(live.canonicalize().unwrap_or(live)) {
            return Err(format!(
                "the database has a tablespace in {shown}, inside of its data directory. Restore it with --as DIR"
            ));
        }
        let uses_it = |other: &Self| {
            // Another cluster that is broken must not block the restore of this one.
            other.data_folder().and_then(|data| links(&data)).is_ok_and(|links| {
                links.iter().any(|(link, _)| link.canonicalize().is_ok_and(|there| there == real))
            })
        };
        match self.same_version_clusters()?.find(uses_it) {
            Some(other) => Err(format!(
                "the database has a tablespace in {shown}, which PostgreSQL cluster {} uses on this host. Restore it with --as DIR",
                other.display_name()
            )),
            None => Ok(()),
        }
    }

    /// Plans that the staged tablespaces take the place of the live ones, after the data directory. The live ones are kept, and the links of
    /// the kept data directory lead to them.
    pub(in crate::backup) fn plan_tablespace_exchanges(
        &self,
        data: &RestoredPath,
        time: SystemTime,
        run: &JobRun<'_>,
    ) -> Result<Vec<FileExchange>, String> {
        let (layout, mut exchanges) = (MountLayout::read()?, Vec::new());
        let real = |(link, _): (PathBuf, PathBuf)| Some((link.canonicalize().ok()?, link));
        let live: BTreeMap<PathBuf, PathBuf> = links(&data.target)?.into_iter().filter_map(real).collect();
        let restored: BTreeSet<PathBuf> =
            links(&data.staged_path())?.iter().map(|(_, location)| resolve_path(location)).collect();
        let new_links = data.staging_folder.join(format!("{STAGE_PREFIX}links"));
        let mut relinked = data.set_aside_path.as_ref().map(|kept| {
            FileExchange::empty(&kept.join(LINKS), &new_links, &new_links.join("previous"), &layout)
        });
        // A location in the data directory is kept with that directory.
        let apart = live.keys().filter(|location| !location.starts_with(&data.target));
        for location in restored.iter().chain(apart).collect::<BTreeSet<_>>() {
            let (stage, kept) = (
                stage_of(location, &layout),
                set_aside_name(location, layout.is_mount_point(location), time),
            );
            if !restored.contains(location) {
                create_stage(&stage, run)?;
            }
            let (present, staged) = (self.own_folders(location)?, stage.join(RESTORED));
            let mut exchange = FileExchange::empty(location, &stage, &kept, &layout);
            for name in &present | &self.own_folders(&staged)? {
                exchange.plan_replacement(&name, location, &staged);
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
                relinked.plan_replacement(Path::new(oid), &data.target.join(LINKS), &new_links);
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
            let location = resolve_path(&location);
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
    chown_to_postgres(link)
}

fn make_for_postgres(folder: &Path) -> Result<(), String> {
    fs::DirBuilder::new().mode(0o700).create(folder).map_err(with_path(folder))?;
    chown_to_postgres(folder)
}

/// On the file system of a location.
fn stage_of(location: &Path, layout: &MountLayout) -> PathBuf {
    let name =
        format!("{STAGE_PREFIX}tablespace-{}", location.file_name().unwrap_or_default().to_string_lossy());
    location.parent().filter(|_| !layout.is_mount_point(location)).unwrap_or(location).join(name)
}

/// `CONTEXT:  WAL redo at 0/3000148 for Tablespace/CREATE: 16384 "/srv/fast"`
fn created(messages: &str) -> Option<&Path> {
    let (_, record) = messages.lines().rev().find_map(|line| line.split_once(" for Tablespace/CREATE: "))?;
    Some(Path::new(record.split_once('"')?.1.strip_suffix('"')?)).filter(|location| location.is_absolute())
}
