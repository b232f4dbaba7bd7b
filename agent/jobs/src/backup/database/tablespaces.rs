//! Restores PostgreSQL tablespaces without touching those of the live database.
//!
//! A tablespace is a symbolic link in `pg_tblspc` that points to a *location* outside the data directory. The
//! live database keeps its own files in that location. Restored tablespaces are therefore written to
//! temporary *staging* folders. For a separate copy, they are then moved into its data directory. For
//! `restore --replace`, they are renamed into their locations in the last step.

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
use crate::backup::restore::{STAGE_PREFIX, create_staging_folder};
use crate::backup::restore_paths::RestoredPath;
use crate::backup::swap::{FileExchange, set_aside_name};
use crate::disks::{SpaceBudget, bytes_in};
use crate::job::JobError;
use crate::mounts::{MountLayout, resolve_path};
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::with_path;

const LINKS_FOLDER: &str = "pg_tblspc";
/// The subfolder of a location's staging folder that holds the restored files.
const RESTORED_FOLDER: &str = "restored";
/// The subfolder of a separate copy's data directory that holds its tablespaces.
const EMBEDDED_FOLDER: &str = "palisade-tablespaces";

/// The temporary folders that stand in for the tablespace locations.
pub(in crate::backup) struct StagedTablespaces {
    parent: PathBuf,
    tablespaces: Vec<Tablespace>,
}

struct Tablespace {
    location: PathBuf,
    folder: PathBuf,
    /// Whether the sandbox mounts `folder` at `location`. That is needed if the WAL refers to the location.
    is_mounted_at_location: bool,
}

impl StagedTablespaces {
    pub(super) fn new(parent: &Path) -> Self {
        Self { parent: parent.to_owned(), tablespaces: Vec::new() }
    }

    /// Creates and returns the folder that stands in for `location`.
    pub(in crate::backup) fn add(&mut self, location: &Path) -> Result<PathBuf, String> {
        let folder = self.parent.join(format!("tablespace-{}", self.tablespaces.len()));
        create_postgres_folder(&folder)?;
        self.tablespaces.push(Tablespace {
            location: location.to_owned(),
            folder: folder.clone(),
            is_mounted_at_location: false,
        });
        Ok(folder)
    }

    /// If the server has failed to create a tablespace during WAL replay, makes that location available to
    /// the next server. Returns whether another attempt is worthwhile.
    pub(super) fn expose_missing_location(&mut self, server_log: &str) -> Result<bool, String> {
        let Some(location) = palisade_postgres::messages::failed_tablespace_location(server_log) else {
            return Ok(false);
        };
        if !self.tablespaces.iter().any(|tablespace| tablespace.location == location) {
            self.add(location)?;
        }
        match self.tablespaces.iter_mut().find(|tablespace| tablespace.location == location) {
            Some(tablespace) if !tablespace.is_mounted_at_location => {
                tablespace.is_mounted_at_location = true;
                Ok(true)
            }
            Some(_) | None => Ok(false),
        }
    }

    pub(super) fn add_to_sandbox(&self, mut sandbox: Sandbox) -> Sandbox {
        let mut mounts = BTreeSet::new();
        for tablespace in &self.tablespaces {
            sandbox = sandbox.with_bind_mount(&tablespace.folder, &tablespace.folder);
            if tablespace.is_mounted_at_location {
                mounts.insert((&tablespace.location, &tablespace.folder));
            }
        }
        // Locations can be nested. In sorted order, the outer one is mounted first.
        for (location, folder) in mounts {
            sandbox = sandbox.with_bind_mount(folder, location);
        }
        sandbox
    }

    /// Pairs each link in a stopped data directory with the tablespace that it points to.
    fn resolve_links(&self, data: &Path) -> Result<Vec<(PathBuf, &Tablespace)>, String> {
        if !data.join(LINKS_FOLDER).symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            return Err(format!("the restored data is missing the directory {LINKS_FOLDER}"));
        }

        let mut resolved = Vec::new();
        for (link, target) in links(data)? {
            let is_target = |tablespace: &&Tablespace| {
                tablespace.folder == target
                    || (tablespace.is_mounted_at_location && tablespace.location == target)
            };
            let Some(tablespace) = self.tablespaces.iter().find(is_target) else {
                return Err(format!(
                    "the restored data has a tablespace in {}, which was not restored",
                    target.display()
                ));
            };
            resolved.push((link, tablespace));
        }
        Ok(resolved)
    }
}

impl ScratchDatabase<'_> {
    /// Moves the tablespaces into the data directory. The new links are relative, so they remain valid if the
    /// directory is moved.
    pub(in crate::backup) fn move_tablespaces_into_data(&self) -> Result<(), String> {
        let linked = self.tablespaces.resolve_links(&self.data)?;
        let embedded = self.data.join(EMBEDDED_FOLDER);
        if !linked.is_empty() {
            create_postgres_folder(&embedded)?;
        }
        for (link, tablespace) in linked {
            let oid = link.file_name().unwrap_or_default();
            rename_no_replace(&tablespace.folder, &embedded.join(oid))
                .map_err(with_path(&tablespace.folder))?;
            relink(&link, &Path::new("..").join(EMBEDDED_FOLDER).join(oid))?;
        }
        Ok(())
    }

    /// Moves each tablespace to the file system of its location, and points its link to that location.
    /// Returns a hint for the operator if any tablespaces are involved.
    pub(in crate::backup) fn stage_tablespaces(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        let linked = self.tablespaces.resolve_links(&self.data)?;
        for (link, Tablespace { location, folder, .. }) in &linked {
            self.database.check_replaceable(location)?;
            let staging_folder = staging_folder_for(&resolve_path(location), &MountLayout::read()?);
            create_staging_folder(&staging_folder, run)?;
            if crate::disks::share_a_disk(folder, &staging_folder).is_ok_and(|shares| !shares) {
                run.space_budget.replace(Some(SpaceBudget::new(
                    &staging_folder,
                    bytes_in(folder),
                    u64::MAX,
                )?));
            }
            run.run_checked(
                Command::new("mv")
                    .args(["--no-target-directory", "--"])
                    .arg(folder)
                    .arg(staging_folder.join(RESTORED_FOLDER)),
            )?;
            relink(link, location)?;
        }

        let live = self.database.data_folder()?;
        if linked.is_empty() && links(&live)?.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "The previous files of each tablespace are kept too, under its name with `before-restore-of`. The links in {LINKS_FOLDER} of the previous data point to them."
        )))
    }
}

impl LiveDatabase {
    /// Checks that restored files can safely replace those in a tablespace location.
    pub(in crate::backup) fn check_replaceable(&self, location: &Path) -> Result<(), String> {
        let location_text = location.display();
        let real_location = location.canonicalize().ok();
        let Some(real_location) = real_location.filter(|path| location.is_absolute() && path.is_dir()) else {
            return Err(format!(
                "the database has a tablespace in {location_text}, which does not exist on this host. Mount it, or create it on every host with `install -d -o postgres -g postgres -m 0700 {}`",
                super::shell_quote(&location_text.to_string())
            ));
        };

        let live = self.data_folder()?;
        if real_location.starts_with(live.canonicalize().unwrap_or(live)) {
            return Err(format!(
                "the database has a tablespace in {location_text}, inside its data directory. Restore it with --as DIR"
            ));
        }

        let shares_location = |other: &Self| {
            // Another cluster that is broken must not block the restore of this one.
            other.data_folder().and_then(|data| links(&data)).is_ok_and(|links| {
                links.iter().any(|(link, _)| link.canonicalize().is_ok_and(|target| target == real_location))
            })
        };
        match self.same_version_clusters()?.find(shares_location) {
            Some(other) => Err(format!(
                "the database has a tablespace in {location_text}, which PostgreSQL cluster {} uses on this host. Restore it with --as DIR",
                other.display_name()
            )),
            None => Ok(()),
        }
    }

    /// Plans the renames that replace the live tablespaces with the staged ones. They are applied after those
    /// of the data directory `data`. The live tablespaces are set aside, and the links in the previous data
    /// directory are updated to point to them.
    pub(in crate::backup) fn plan_tablespace_exchanges(
        &self,
        data: &RestoredPath,
        time: SystemTime,
        run: &JobRun<'_>,
    ) -> Result<Vec<FileExchange>, String> {
        let layout = MountLayout::read()?;
        let by_location = |(link, _): (PathBuf, PathBuf)| Some((link.canonicalize().ok()?, link));
        let live_links: BTreeMap<PathBuf, PathBuf> =
            links(&data.target)?.into_iter().filter_map(by_location).collect();
        let restored_locations: BTreeSet<PathBuf> =
            links(&data.staged_path())?.iter().map(|(_, location)| resolve_path(location)).collect();
        let new_links = data.staging_folder.join(format!("{STAGE_PREFIX}links"));
        let mut link_exchange = data.set_aside_path.as_ref().map(|set_aside| {
            FileExchange::empty(
                &set_aside.join(LINKS_FOLDER),
                &new_links,
                &new_links.join("previous"),
                &layout,
            )
        });

        // A location inside the data directory is set aside together with that directory.
        let external_locations = live_links.keys().filter(|location| !location.starts_with(&data.target));
        let mut exchanges = Vec::new();
        for location in restored_locations.iter().chain(external_locations).collect::<BTreeSet<_>>() {
            let staging_folder = staging_folder_for(location, &layout);
            let set_aside = set_aside_name(location, layout.is_mount_point(location), time);
            if !restored_locations.contains(location) {
                create_staging_folder(&staging_folder, run)?;
            }

            let live_folders = self.version_folders(location)?;
            let staged = staging_folder.join(RESTORED_FOLDER);
            let mut exchange = FileExchange::empty(location, &staging_folder, &set_aside, &layout);
            for name in &live_folders | &self.version_folders(&staged)? {
                exchange.plan_replacement(&name, location, &staged);
            }
            exchanges.push(exchange);
            if live_folders.is_empty() {
                continue;
            }

            create_postgres_folder(&set_aside)?;
            if let Some(link_exchange) = &mut link_exchange
                && let Some(oid) = live_links.get(location).and_then(|link| link.file_name())
            {
                fs::create_dir_all(&new_links).map_err(with_path(&new_links))?;
                relink(&new_links.join(oid), &set_aside)?;
                link_exchange.plan_replacement(Path::new(oid), &data.target.join(LINKS_FOLDER), &new_links);
            }
        }
        if let Some(link_exchange) = link_exchange
            && new_links.exists()
        {
            exchanges.push(link_exchange);
        }
        Ok(exchanges)
    }

    /// Keeps the data of a rolled-back restore from pointing to the live tablespaces.
    ///
    /// `set_aside` lists the restored folders that the rollback has kept because the workload had changed
    /// them. Each tablespace link in those folders is redirected to the kept copy of its tablespace, or
    /// removed if there is no such copy.
    pub(in crate::backup) fn detach_tablespaces(&self, set_aside: &[PathBuf]) -> Result<(), String> {
        let folders: Vec<&PathBuf> = set_aside.iter().filter(|folder| folder.is_dir()).collect();
        let links_by_folder = folders.iter().map(|data| links(data)).collect::<Result<Vec<_>, _>>()?;
        for (link, location) in links_by_folder.concat() {
            let location = resolve_path(&location);
            let mut kept_tablespace = None;
            for folder in &folders {
                let belongs_to_location =
                    folder.parent() == Some(&location) || folder.with_extension("") == location;
                if belongs_to_location && !self.version_folders(folder)?.is_empty() {
                    kept_tablespace = kept_tablespace.or(Some(folder));
                }
            }
            match kept_tablespace {
                Some(folder) => relink(&link, folder)?,
                None => DatalessFile.remove(&link).map_err(with_path(&link))?,
            }
        }
        Ok(())
    }

    /// Returns the names of the folders in `location` that belong to this PostgreSQL version.
    fn version_folders(&self, location: &Path) -> Result<BTreeSet<PathBuf>, String> {
        let folders = self.cluster().tablespace_folders(location)?;
        Ok(folders.iter().filter_map(|folder| folder.file_name()).map(PathBuf::from).collect())
    }
}

/// Returns each link in `pg_tblspc` together with its target.
fn links(data: &Path) -> Result<Vec<(PathBuf, PathBuf)>, String> {
    let mut links = Vec::new();
    for link in file::list(&data.join(LINKS_FOLDER))? {
        if let Some(target) = file::link_target(&link)? {
            links.push((link, target));
        }
    }
    Ok(links)
}

fn relink(link: &Path, target: &Path) -> Result<(), String> {
    DatalessFile.remove(link).map_err(with_path(link))?;
    symlink(target, link).map_err(with_path(link))?;
    chown_to_postgres(link)
}

fn create_postgres_folder(folder: &Path) -> Result<(), String> {
    fs::DirBuilder::new().mode(0o700).create(folder).map_err(with_path(folder))?;
    chown_to_postgres(folder)
}

/// Returns a staging folder on the same file system as `location`, so that files can be renamed into place.
fn staging_folder_for(location: &Path, layout: &MountLayout) -> PathBuf {
    let name =
        format!("{STAGE_PREFIX}tablespace-{}", location.file_name().unwrap_or_default().to_string_lossy());
    match location.parent() {
        Some(parent) if !layout.is_mount_point(location) => parent.join(name),
        Some(_) | None => location.join(name),
    }
}
