//! A copy of all data. It is made in a folder within each place of the cluster, and then takes the place of the old copy.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use palisade_client::format_versions::REPLICA_MARKERS;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::exists;
use palisade_os::program::{self, TimeLimit};
use palisade_os::time::unix_now;
use palisade_postgres::files::{
    GeneratedFiles, KEEP_OLD_DATA_MARKER, MIXED_DATA_MARKER, OLD_DATA_KEPT_MARKER,
};
use palisade_postgres::has_user_data;

use super::old_replica::{self, OldReplica, STAGING_FOLDER};
use super::reinitialise::{OldDataPolicy, RebuildOutcome};
use super::remote::RemoteServer;
use super::server::LocalServer;
use super::tablespaces::Tablespaces;
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path, write_if_changed};

/// The tablespaces of the primary by their numbers, each with its size and its location. That of the data directory is empty.
pub(super) type Sizes = BTreeMap<String, (u64, PathBuf)>;

/// Shows that the old copy may be deleted: it was a copy of the primary's data, an operator has given it up, or it has been moved away.
pub(super) struct OutdatedReplica(());

impl OutdatedReplica {
    /// Moves the old copy away first, if it has to be kept.
    fn check(
        server: &LocalServer,
        primary: &mut RemoteServer<'_>,
        old: OldDataPolicy,
        old_copy: &OldReplica<'_>,
    ) -> Result<Self, String> {
        if old != OldDataPolicy::Remove
            && has_user_data(&server.data_folder)?
            && is_other_database(server, primary)?
        {
            mark_old_replica_as_kept(server)?;
        }
        move_aside(server, old_copy).map(Self)
    }

    #[cfg(test)]
    pub(super) fn for_tests() -> Self {
        Self(())
    }
}

/// Decides for good that the old copy is kept.
pub(super) fn mark_old_replica_as_kept(server: &LocalServer) -> Result<(), String> {
    if exists(&server.config_folder.join(KEEP_OLD_DATA_MARKER))?
        || !exists(&server.data_folder.join("PG_VERSION"))?
    {
        return Ok(());
    }
    write_if_changed(
        &server.config_folder.join(KEEP_OLD_DATA_MARKER),
        &create_set_aside_folder(server, "before")?.display().to_string(),
        0o600,
    )
}

/// Whether an earlier attempt has left the old copy in a state that only a copy of all data can follow.
pub(super) fn is_needed(server: &LocalServer) -> bool {
    // A mark that cannot be read must not permit a rewind.
    [KEEP_OLD_DATA_MARKER, MIXED_DATA_MARKER]
        .into_iter()
        .any(|name| exists(&server.config_folder.join(name)).unwrap_or(true))
}

/// Fails if a later release has written one of the marks.
pub(super) fn check_marker_formats(server: &LocalServer) -> Result<(), String> {
    let check = |name| REPLICA_MARKERS.check_file_version(&server.config_folder.join(name));
    [MIXED_DATA_MARKER, KEEP_OLD_DATA_MARKER, OLD_DATA_KEPT_MARKER]
        .into_iter()
        .try_for_each(check)
        .map_err(|error| error.to_string())
}

/// The new copy has all its files.
pub(super) fn finish(server: &LocalServer) -> Result<(), String> {
    check_marker_formats(server)?;
    [MIXED_DATA_MARKER, OLD_DATA_KEPT_MARKER]
        .into_iter()
        .try_for_each(|name| server.remove_generated_file(name))
}

pub(super) fn has_mixed_files(server: &LocalServer) -> bool {
    server.config_folder.join(MIXED_DATA_MARKER).exists()
}

pub(super) fn mark_mixed_files(server: &LocalServer) -> Result<(), String> {
    write_if_changed(&server.config_folder.join(MIXED_DATA_MARKER), "", 0o600)
}

/// Copies everything from the primary.
pub(super) fn copy_all(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
    old: OldDataPolicy,
) -> Result<RebuildOutcome, String> {
    let (cluster, data, new) =
        (&server.cluster, &server.data_folder, server.data_folder.join(STAGING_FOLDER));
    let sizes = read_primary_sizes(primary)?;
    let old_copy = OldReplica::find(cluster, data)?;
    let tablespaces = plan_tablespaces(server, &old_copy, &sizes)?;
    let wal = old_copy.separate_wal_folder();
    let remove = |folder: &Path| PrivateFiles.remove_all(folder).map_err(with_path(folder));
    let remove_new = || {
        let mut places = tablespaces.locations().chain(wal.as_deref()).chain([data.as_path()]);
        places.try_for_each(|place| remove(&place.join(STAGING_FOLDER)))
    };
    remove_new()?;
    // Release 0.3 made the copy there.
    remove(&data.with_extension(STAGING_FOLDER))?;
    let outdated = OutdatedReplica::check(server, primary, old, &old_copy)?;
    if old == OldDataPolicy::Remove {
        mark_mixed_files(server)?;
        old_copy.remove(&outdated, &new)?;
    }
    has_room(
        data,
        &sizes,
        if server.has_data() { ", or remove the old replica with `palisade replica rebuild`" } else { "" },
    )?;
    let mut copy = server.program("pg_basebackup");
    copy.arg("--pgdata").arg(&new).arg("--dbname").arg(primary.connection_string());
    copy.args(tablespaces.basebackup_options()).args([
        "--wal-method=stream",
        "--checkpoint=fast",
        "--no-slot",
    ]);
    if let Some(wal) = &wal {
        copy.arg("--waldir").arg(wal.join(STAGING_FOLDER));
    }
    if let Err(why) = program::stdout(&mut copy, TimeLimit::Unlimited) {
        remove_new()?;
        return Err(why.into());
    }
    mark_mixed_files(server)?;
    tablespaces.create_links(&new)?;
    let old_copy = OldReplica::find(cluster, data)?;
    old_copy.protect_foreign_files(&new)?;
    old_copy.remove(&outdated, &new)?;
    old_replica::move_new_replica_in(&new, data, || tablespaces.move_in(cluster))?;
    remove_new()?;
    // It is only shown, and the new replica is complete.
    let kept_aside = fs::read_to_string(server.config_folder.join(OLD_DATA_KEPT_MARKER)).ok();
    Ok(RebuildOutcome {
        description: "all data was copied from the primary".to_owned(),
        set_aside_folder: kept_aside,
    })
}

/// Fails if this host has no place for one of the primary's tablespaces.
pub(super) fn plan_tablespaces(
    server: &LocalServer,
    old_copy: &OldReplica<'_>,
    sizes: &Sizes,
) -> Result<Tablespaces, String> {
    let locations = sizes.iter().filter(|(_, (_, location))| location.is_absolute());
    let locations = locations.map(|(oid, (_, location))| (oid.clone(), location.clone())).collect();
    Tablespaces::new(&server.cluster, old_copy.data_folders(), locations)
}

/// Whether the data on this host may never have been a copy of the primary's, so that it is not ours to delete.
fn is_other_database(server: &LocalServer, primary: &mut RemoteServer<'_>) -> Result<bool, String> {
    let system = primary.system_identifier()?;
    // A copy that is being replaced has no control file.
    let own = server.cluster.read_control_data(&server.data_folder);
    Ok(own.map_or_else(
        |_| !server.config_folder.join(MIXED_DATA_MARKER).exists(),
        |own| own.system_id != system,
    ))
}

/// Moves an old copy that has to be kept out of the way.
fn move_aside(server: &LocalServer, old_copy: &OldReplica<'_>) -> Result<(), String> {
    let file = server.config_folder.join(KEEP_OLD_DATA_MARKER);
    if !exists(&file)? {
        return Ok(());
    }
    let kept = fs::read_to_string(&file).map_err(with_path(&file))?;
    mark_mixed_files(server)?;
    fs::create_dir_all(&kept).map_err(with_path(Path::new(&kept)))?;
    old_copy
        .move_to(Path::new(&kept))
        .map_err(|why| format!("{why}. To give up the old replica, delete {}", file.display()))?;
    eprintln!("the old replica is kept in {kept}");
    let earlier =
        GeneratedFiles(&server.config_folder).claim(&server.config_folder.join(OLD_DATA_KEPT_MARKER));
    earlier.and_then(|earlier| earlier.replace_with(&file)).map_err(with_path(&file))?;
    sync_folder(&server.config_folder)
}

/// Creates a folder with the time in its name, beside the data or else where Debian has data. In the data directory, it would be copied to
/// other hosts, and deleted by `pg_rewind`.
pub(super) fn create_set_aside_folder(server: &LocalServer, what: &str) -> Result<PathBuf, String> {
    let now = unix_now().as_secs();
    create_first_possible(set_aside_paths(server, &format!("{what}-{now}"))?)
}

/// The places for a folder with this ending, the better one first.
pub(super) fn set_aside_paths(server: &LocalServer, ending: &str) -> Result<[PathBuf; 2], String> {
    let data = server.data_folder.canonicalize().map_err(with_path(&server.data_folder))?;
    let name = format!("{}.{ending}", server.cluster.name);
    Ok([data, server.cluster.default_data_dir()].map(|data| data.with_file_name(&name)))
}

pub(super) fn create_first_possible([first, second]: [PathBuf; 2]) -> Result<PathBuf, String> {
    let make = |folder: PathBuf| {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .map_err(with_path(&folder))
            .map(|()| folder)
    };
    make(first).or_else(|_| make(second))
}

pub(super) fn read_primary_sizes(primary: &mut RemoteServer<'_>) -> Result<Sizes, String> {
    let query = "select json_object_agg(oid, json_build_array(coalesce(pg_tablespace_size(oid), 0), pg_tablespace_location(oid)))::text from pg_tablespace";
    let all = primary.query_value(query)?;
    serde_json::from_str(&all)
        .map_err(|_| format!("PostgreSQL has returned {all:?} instead of its tablespaces"))
}

/// A copy that fills a disk again and again would harm everything else on it.
fn has_room(data: &Path, sizes: &Sizes, way_out: &str) -> Result<(), String> {
    let mut disks = BTreeMap::new();
    for (bytes, location) in sizes.values() {
        let folder = if location.is_absolute() { location } else { data };
        disks.entry(fs::metadata(folder).map_err(with_path(folder))?.dev()).or_insert((folder, 0)).1 += bytes;
    }
    let data_disk = fs::metadata(data).map_err(with_path(data))?.dev();
    for (disk, (folder, bytes)) in disks {
        let (free, needed) =
            (free_bytes(folder)?, bytes + if disk == data_disk { MIN_FREE_BYTES } else { 0 });
        if free < needed {
            return Err(format!(
                "{} has {} MiB free, and a new replica needs {} MiB. Free some space{way_out}",
                folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            ));
        }
    }
    Ok(())
}
