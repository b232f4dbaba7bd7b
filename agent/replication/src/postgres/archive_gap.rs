//! WAL that a previous primary has not archived with an administrator's command. A standby archives nothing, and the next primary takes
//! these files for archived. So no recovery from that archive can pass them.

use std::path::Path;

use palisade_os::file::{self, ReadError};
use palisade_postgres::files::UNARCHIVED_WAL_FILE;

use super::lineage::is_wal_segment;
use super::server::LocalServer;
use crate::files::write_if_changed;

/// The files of the WAL that wait for the archiver.
pub(super) fn unarchived_files(data: &Path) -> Result<Vec<String>, ReadError> {
    let marks = file::list_names(&data.join("pg_wal/archive_status"))?;
    Ok(marks.iter().filter_map(|mark| mark.strip_suffix(".ready")).map(str::to_owned).collect())
}

/// For a host that has become a standby. It raises an alarm that outlasts the files.
pub(super) fn record_gap(server: &LocalServer) -> Result<(), String> {
    let mut files = unarchived_files(&server.data_folder)?;
    files.retain(|name| is_wal_segment(name));
    // With `always`, the standby archives them.
    if files.is_empty()
        || server.uses_palisade_archive()
        || server.cluster.read_setting("archive_mode")? != "on"
    {
        return Ok(());
    }
    let list = server.config_folder.join(UNARCHIVED_WAL_FILE);
    files.extend(file::read_text_or_empty(&list)?.lines().map(str::to_owned));
    files.sort_unstable();
    files.dedup();
    write_if_changed(&list, &(files.join("\n") + "\n"), 0o644)
}

pub(super) fn describe_gap(server: &LocalServer) -> Option<String> {
    let list = server.config_folder.join(UNARCHIVED_WAL_FILE);
    list.exists().then(|| {
        format!(
            "your `archive_command` has not archived all WAL before another host took over, so your archive has a gap. Make a new base backup, or archive the files that {} lists from pg_wal. Then delete that list",
            list.display()
        )
    })
}
