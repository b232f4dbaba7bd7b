//! Rebuilds a replica by copying all data from the primary with `pg_basebackup`.
//!
//! The new files are written to a staging folder inside each of the cluster's locations (the data directory,
//! the WAL folder and the tablespaces), and then replace the old replica. Marker files let an interrupted
//! rebuild resume safely:
//!
//! - [`KEEP_OLD_DATA_MARKER`] names the folder to which the old replica still has to be moved.
//! - [`OLD_DATA_KEPT_MARKER`] names that folder once the move is complete.
//! - [`MIXED_DATA_MARKER`] means that the data directory may be a mix of old and new files.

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
use palisade_postgres::{DataFolders, has_user_data};

use super::old_replica::{self, OldReplica, STAGING_FOLDER, WAL};
use super::reinitialise::{OldDataPolicy, RebuildOutcome, write_partial_file};
use super::remote::RemoteServer;
use super::server::LocalServer;
use super::tablespaces::Tablespaces;
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path, write_if_changed};
use crate::replica_file::ReplicaFile;

/// The size in bytes and the location of each of the primary's tablespaces, by OID. The location is empty for
/// the tablespaces in the data directory.
pub(super) type TablespaceSizes = BTreeMap<String, (u64, PathBuf)>;

/// Proof that the old replica may be deleted: it was a replica of the primary's database, an operator has
/// given it up, or it has been moved away.
pub(super) struct OutdatedReplica(());

impl OutdatedReplica {
    /// Makes sure that the data in this host's folders may be deleted. An old replica that has to be kept is
    /// moved away first.
    fn check(
        server: &LocalServer,
        primary: &mut RemoteServer<'_>,
        old_data: OldDataPolicy,
        old_replica: &OldReplica<'_>,
    ) -> Result<Self, String> {
        if old_data != OldDataPolicy::Remove
            && has_user_data(&server.data_folder)?
            && is_other_database(server, primary)?
        {
            mark_old_replica_as_kept(server)?;
        }
        move_aside(server, old_replica).map(Self)
    }

    #[cfg(test)]
    pub(super) fn for_tests() -> Self {
        Self(())
    }
}

/// Records on disk that the old replica has to be kept, so that the decision survives a crash.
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

/// Whether a full copy is needed, because an earlier attempt has left the old replica in a state that rules
/// out `pg_rewind`.
pub(super) fn is_needed(server: &LocalServer) -> bool {
    // A marker that cannot be read must not permit a rewind.
    [KEEP_OLD_DATA_MARKER, MIXED_DATA_MARKER]
        .into_iter()
        .any(|name| exists(&server.config_folder.join(name)).unwrap_or(true))
}

/// Fails if a later release of Palisade has written one of the markers.
pub(super) fn check_marker_formats(server: &LocalServer) -> Result<(), String> {
    let check = |name| REPLICA_MARKERS.check_file_version(&server.config_folder.join(name));
    [MIXED_DATA_MARKER, KEEP_OLD_DATA_MARKER, OLD_DATA_KEPT_MARKER]
        .into_iter()
        .try_for_each(check)
        .map_err(|error| error.to_string())
}

/// Removes the markers once the new replica has all of its files.
pub(super) fn finish(server: &LocalServer) -> Result<(), String> {
    check_marker_formats(server)?;
    [MIXED_DATA_MARKER, OLD_DATA_KEPT_MARKER]
        .into_iter()
        .try_for_each(|name| server.remove_generated_file(name))
}

pub(super) fn has_mixed_files(server: &LocalServer) -> bool {
    server.config_folder.join(MIXED_DATA_MARKER).exists()
}

/// Records that the old replica is about to be changed.
pub(super) fn mark_mixed_files(server: &LocalServer) -> Result<(), String> {
    // SAFE-13: the marker may be on another disk, so the replica file itself must rule out a return to the old
    // replica.
    if let Some(mut file) = ReplicaFile::find(&server.data_folder)?
        && file.sync_set_before_rebuild.take().is_some()
    {
        write_partial_file(server, &file)?;
    }
    write_if_changed(&server.config_folder.join(MIXED_DATA_MARKER), "", 0o600)
}

/// Removes the staging folders that an interrupted copy has left in the old replica.
pub(super) fn remove_incomplete_copy(server: &LocalServer) -> Result<(), String> {
    let data = &server.data_folder;
    let tablespaces = DataFolders::read(data)?.tablespaces.into_values();
    for location in tablespaces.chain([data.join(WAL), data.clone()]) {
        let folder = location.join(STAGING_FOLDER);
        PrivateFiles.remove_all(&folder).map_err(with_path(&folder))?;
    }
    Ok(())
}

/// Copies everything from the primary.
pub(super) fn copy_all(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
    old_data: OldDataPolicy,
) -> Result<RebuildOutcome, String> {
    let cluster = &server.cluster;
    let data = &server.data_folder;
    let staging_folder = data.join(STAGING_FOLDER);
    let sizes = read_primary_sizes(primary)?;
    let old_replica = OldReplica::find(cluster, data)?;
    old_replica.check_removable()?;
    let tablespaces = plan_tablespaces(server, &old_replica, &sizes)?;
    let wal_folder = old_replica.separate_wal_folder();

    let remove = |folder: &Path| PrivateFiles.remove_all(folder).map_err(with_path(folder));
    let remove_staging_folders = || {
        let mut locations = tablespaces.locations().chain(wal_folder.as_deref()).chain([data.as_path()]);
        locations.try_for_each(|location| remove(&location.join(STAGING_FOLDER)))
    };
    remove_staging_folders()?;
    // Palisade 0.3 had its staging folder next to the data directory.
    remove(&data.with_extension(STAGING_FOLDER))?;

    let outdated = OutdatedReplica::check(server, primary, old_data, &old_replica)?;
    if old_data == OldDataPolicy::Remove {
        mark_mixed_files(server)?;
        old_replica.remove(&outdated, &staging_folder)?;
    }
    check_free_space(
        data,
        &sizes,
        if server.has_data() { ", or remove the old replica with `palisade replica rebuild`" } else { "" },
    )?;

    let mut basebackup = server.program("pg_basebackup");
    basebackup.arg("--pgdata").arg(&staging_folder).arg("--dbname").arg(primary.connection_string());
    basebackup.args(tablespaces.basebackup_options()).args([
        "--wal-method=stream",
        "--checkpoint=fast",
        "--no-slot",
    ]);
    if let Some(wal_folder) = &wal_folder {
        basebackup.arg("--waldir").arg(wal_folder.join(STAGING_FOLDER));
    }
    if let Err(error) = program::stdout(&mut basebackup, TimeLimit::Unlimited) {
        remove_staging_folders()?;
        return Err(error.into());
    }

    // The copy may have taken hours, so the folders are examined again.
    let old_replica = OldReplica::find(cluster, data)?;
    old_replica.check_removable()?;
    mark_mixed_files(server)?;
    tablespaces.create_links(&staging_folder)?;
    old_replica.protect_foreign_files(&staging_folder)?;
    old_replica.remove(&outdated, &staging_folder)?;
    old_replica::move_new_replica_in(&staging_folder, data, || tablespaces.move_in(cluster))?;
    remove_staging_folders()?;

    // A read error is ignored, because the new replica is complete and this path is only displayed.
    let set_aside_folder = fs::read_to_string(server.config_folder.join(OLD_DATA_KEPT_MARKER)).ok();
    Ok(RebuildOutcome { description: "all data was copied from the primary".to_owned(), set_aside_folder })
}

/// Returns the locations of the primary's tablespaces. Fails if one of them cannot be used on this host.
pub(super) fn plan_tablespaces(
    server: &LocalServer,
    old_replica: &OldReplica<'_>,
    sizes: &TablespaceSizes,
) -> Result<Tablespaces, String> {
    let locations = sizes.iter().filter(|(_, (_, location))| location.is_absolute());
    let locations = locations.map(|(oid, (_, location))| (oid.clone(), location.clone())).collect();
    Tablespaces::new(&server.cluster, old_replica.data_folders(), locations)
}

/// Whether the data on this host may belong to a different database than the primary's, in which case it must
/// not be deleted.
fn is_other_database(server: &LocalServer, primary: &mut RemoteServer<'_>) -> Result<bool, String> {
    let primary_system_id = primary.system_identifier()?;
    match server.cluster.read_control_data(&server.data_folder) {
        Ok(control) => Ok(control.system_id != primary_system_id),
        // A missing control file is expected only if an earlier attempt has begun to replace the data.
        Err(_) => Ok(!server.config_folder.join(MIXED_DATA_MARKER).exists()),
    }
}

/// Moves the old replica away, if it is marked to be kept.
fn move_aside(server: &LocalServer, old_replica: &OldReplica<'_>) -> Result<(), String> {
    let marker_path = server.config_folder.join(KEEP_OLD_DATA_MARKER);
    if !exists(&marker_path)? {
        return Ok(());
    }

    let kept_folder = fs::read_to_string(&marker_path).map_err(with_path(&marker_path))?;
    mark_mixed_files(server)?;
    fs::create_dir_all(&kept_folder).map_err(with_path(Path::new(&kept_folder)))?;
    old_replica
        .move_to(Path::new(&kept_folder))
        .map_err(|error| format!("{error}. To discard the old replica, delete {}", marker_path.display()))?;

    eprintln!("the old replica is kept in {kept_folder}");
    let earlier =
        GeneratedFiles(&server.config_folder).claim(&server.config_folder.join(OLD_DATA_KEPT_MARKER));
    earlier.and_then(|earlier| earlier.replace_with(&marker_path)).map_err(with_path(&marker_path))?;
    sync_folder(&server.config_folder)
}

/// Creates a folder for data that has to be kept, with `label` and a timestamp in its name.
///
/// The folder must be outside the data directory, because anything inside it would be copied to other hosts
/// and deleted by `pg_rewind`.
pub(super) fn create_set_aside_folder(server: &LocalServer, label: &str) -> Result<PathBuf, String> {
    let now = unix_now().as_secs();
    create_first_possible(set_aside_paths(server, &format!("{label}-{now}"))?)
}

/// Returns the candidate paths for a folder with this suffix: next to the data directory, or else in Debian's
/// default location.
pub(super) fn set_aside_paths(server: &LocalServer, suffix: &str) -> Result<[PathBuf; 2], String> {
    let data = server.data_folder.canonicalize().map_err(with_path(&server.data_folder))?;
    let name = format!("{}.{suffix}", server.cluster.name);
    Ok([data, server.cluster.default_data_dir()].map(|data| data.with_file_name(&name)))
}

/// Creates the first folder, or the second if that fails. Returns the folder that was created.
pub(super) fn create_first_possible([first, second]: [PathBuf; 2]) -> Result<PathBuf, String> {
    let create = |folder: PathBuf| {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .map_err(with_path(&folder))
            .map(|()| folder)
    };
    create(first).or_else(|_| create(second))
}

pub(super) fn read_primary_sizes(primary: &mut RemoteServer<'_>) -> Result<TablespaceSizes, String> {
    let query = "select json_object_agg(oid, json_build_array(coalesce(pg_tablespace_size(oid), 0), pg_tablespace_location(oid)))::text from pg_tablespace";
    let json = primary.query_value(query)?;
    serde_json::from_str(&json)
        .map_err(|_| format!("PostgreSQL returned {json:?} instead of its tablespaces"))
}

/// Fails if a disk lacks the space for the new replica, because repeatedly filling it would harm everything
/// else on it. `hint` is appended to the error.
fn check_free_space(data: &Path, sizes: &TablespaceSizes, hint: &str) -> Result<(), String> {
    let mut disks = BTreeMap::new();
    for (bytes, location) in sizes.values() {
        let folder = if location.is_absolute() { location } else { data };
        let disk = fs::metadata(folder).map_err(with_path(folder))?.dev();
        let (_, disk_bytes) = disks.entry(disk).or_insert((folder, 0));
        *disk_bytes += bytes;
    }

    let data_disk = fs::metadata(data).map_err(with_path(data))?.dev();
    for (disk, (folder, bytes)) in disks {
        let free = free_bytes(folder)?;
        let needed = if disk == data_disk { bytes + MIN_FREE_BYTES } else { bytes };
        if free < needed {
            return Err(format!(
                "{} has {} MiB free, but a new replica needs {} MiB. Free some space{hint}",
                folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            ));
        }
    }
    Ok(())
}
