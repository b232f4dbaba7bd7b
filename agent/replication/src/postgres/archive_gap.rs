//! Detects gaps in the WAL archive that an administrator maintains with their own `archive_command`.
//!
//! A primary that loses its role may still have WAL files that it has not archived. It archives nothing as a
//! standby, and the next primary assumes that these files were archived, so a recovery from that archive
//! cannot get past them. This module lists the files, and reports the gap until the administrator deletes the
//! list.

use std::path::Path;

use palisade_os::file::{self, ReadError};
use palisade_postgres::files::UNARCHIVED_WAL_FILE;

use super::lineage::is_wal_segment;
use super::server::LocalServer;
use crate::files::write_if_changed;

/// Returns the names of the WAL files that are waiting to be archived.
pub(super) fn unarchived_files(data_folder: &Path) -> Result<Vec<String>, ReadError> {
    let status_files = file::list_names(&data_folder.join("pg_wal/archive_status"))?;
    Ok(status_files.iter().filter_map(|name| name.strip_suffix(".ready")).map(str::to_owned).collect())
}

/// Records the WAL segments that a former primary has left unarchived. The list keeps the alarm active even
/// after PostgreSQL has removed the segments.
pub(super) fn record_gap(server: &LocalServer) -> Result<(), String> {
    let mut files = unarchived_files(&server.data_folder)?;
    files.retain(|name| is_wal_segment(name));
    // With `archive_mode = always`, the standby archives the segments itself.
    if files.is_empty()
        || server.uses_palisade_archive()
        || server.cluster.read_setting("archive_mode")? != "on"
    {
        return Ok(());
    }

    let list_path = server.config_folder.join(UNARCHIVED_WAL_FILE);
    files.extend(file::read_text_or_empty(&list_path)?.lines().map(str::to_owned));
    files.sort_unstable();
    files.dedup();
    write_if_changed(&list_path, &(files.join("\n") + "\n"), 0o644)
}

/// Returns the alarm text if a gap has been recorded.
pub(super) fn describe_gap(server: &LocalServer) -> Option<String> {
    let list_path = server.config_folder.join(UNARCHIVED_WAL_FILE);
    if !list_path.exists() {
        return None;
    }
    Some(format!(
        "your `archive_command` did not archive all WAL before another host took over, so your archive has a gap. Make a new base backup, or archive the files that {} lists from pg_wal. Then delete that list",
        list_path.display()
    ))
}
