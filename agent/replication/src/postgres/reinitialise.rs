//! Rebuilds this host's replica from the primary, with `pg_rewind` if possible and with a full copy
//! otherwise.
//!
//! Before a rewind, the transactions that only this host has are listed and their WAL is saved. If clients
//! may have been told that such transactions are durable, the caller asks for the whole old replica to be
//! kept. The *replica file* is Palisade's metadata file in the data directory, which records whether the data
//! is usable.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::file;
use palisade_os::program::{self, OutputStream, ProcessGroup, TimeLimit};
use palisade_postgres::{Lsn, messages};
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::data_format::DataFormat;
use super::foreign_files;
use super::full_copy::{self, copy_all, create_set_aside_folder};
use super::lineage::is_wal_segment;
use super::old_replica::{OldReplica, RewindableReplica};
use super::remote::RemoteServer;
use super::server::LocalServer;
use crate::files::with_path;
use crate::replica_file::ReplicaFile;

/// What happens to the existing data in a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldDataPolicy {
    /// Rewind the old replica to the point where it diverged from the primary. If that is impossible, copy
    /// all data and then remove the old replica.
    Rewind,
    /// Copy all data and keep the old replica, which may have acknowledged writes that the primary lacks.
    Keep,
    /// Remove the old replica first, as an operator has requested.
    Remove,
}

/// PostgreSQL's control file, relative to the data directory.
const CONTROL_FILE: &str = "global/pg_control";
/// How long to wait for a checkpoint on the primary. This is the largest `checkpoint_timeout` that PostgreSQL
/// allows.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long `pg_rewind` is retried while it cannot log in, usually because clients use all connections. With
/// `synchronous_strict`, the primary frees some in the meantime (see `connection_limit.rs`).
const LOGIN_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The result of a successful rebuild.
pub(super) struct RebuildOutcome {
    /// A message for the log.
    pub(super) description: String,
    /// A folder with data that only this host had.
    pub(super) set_aside_folder: Option<String>,
}

/// Explains why a replica was not rewound, in which case all data has to be copied.
#[derive(Default)]
struct NotRewound {
    /// Empty if no rewind was attempted.
    reason: String,
    /// The folder in which the attempt has saved the writes that only this host had.
    set_aside_folder: Option<String>,
}

impl From<String> for NotRewound {
    fn from(reason: String) -> Self {
        Self { reason, set_aside_folder: None }
    }
}

/// The primary from which a replica was rebuilt. The replica becomes consistent only after it has replayed
/// this primary's WAL.
pub(super) struct RebuildSource {
    primary_start_time: String,
    /// Whether the replica was rewound. If so, a full copy may still help should it fail to start.
    pub(super) was_rewound: bool,
}

impl RebuildSource {
    /// Whether the primary has restarted since the rebuild. Its WAL may then not continue from the copied
    /// data, for example after a restore.
    pub(super) fn has_primary_restarted(
        &self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        primary: HostId,
    ) -> bool {
        let primary_start_time = RemoteServer::new(server, settings, primary)
            .and_then(|primary| Ok(primary.start_time_with_short_timeout()?));
        primary_start_time.is_ok_and(|primary_start_time| primary_start_time != self.primary_start_time)
    }
}

/// Rebuilds the replica, and leaves its server stopped. If the rebuild fails or is interrupted before it has
/// changed the old replica, [`restore_old_replica`] makes that replica usable again.
pub(super) fn reinitialise(
    server: &LocalServer,
    settings: &ReplicaSettings,
    primary: HostId,
    old_data: OldDataPolicy,
) -> Result<(RebuildOutcome, RebuildSource), String> {
    let partial_file = ReplicaFile::new(settings.local_host, ReplicaState::Partial, SyncSet::default());
    let control_path = server.data_folder.join(CONTROL_FILE);
    let previous_file =
        ReplicaFile::read(&server.data_folder, settings.local_host, file::exists(&control_path)?)?;
    full_copy::check_marker_formats(server)?;
    if old_data == OldDataPolicy::Keep {
        // The marker below rules out starting the old replica again, so a refusal has to come first.
        OldReplica::find(&server.cluster, &server.data_folder)?.check_removable()?;
    }

    if old_data == OldDataPolicy::Rewind
        && previous_file.state == ReplicaState::Partial
        && previous_file.has_complete_files
    {
        // The previous rebuild never became consistent. Its files contain changes that are missing from its
        // WAL, which `pg_rewind` would not undo.
        full_copy::mark_mixed_files(server)?;
    }
    if old_data == OldDataPolicy::Keep {
        full_copy::mark_old_replica_as_kept(server)?;
    }

    if file::exists(&control_path)? {
        // Mark the replica as partial, so that no host relies on it during the rebuild.
        write_partial_file(server, &previous_file.during_rebuild())?;
    }
    let rebuilt = replace_data(server, settings, primary, old_data)?;

    // The data of a primary that was restored by Palisade 0.4 contains this file.
    DatalessFile.remove(&server.recovery_signal_path()).map_err(with_path(&server.data_folder))?;
    ReplicaFile { has_complete_files: true, ..partial_file }.write(&server.data_folder)?;
    full_copy::finish(server)?;
    Ok(rebuilt)
}

/// Makes the old replica usable again if a rebuild has ended without changing it, and returns its replica
/// file. If the primary is lost for good, that replica is the only data that an operator can still start.
///
/// No rebuild may be running.
pub(super) fn restore_old_replica(
    server: &LocalServer,
    current_file: &ReplicaFile,
) -> Result<Option<ReplicaFile>, String> {
    let Some(previous_file) = current_file.before_rebuild() else { return Ok(None) };
    if full_copy::is_needed(server) {
        return Ok(None);
    }
    foreign_files::put_back(server)?;
    previous_file.write(&server.data_folder)?;
    // The replica is usable even if the incomplete copy cannot be removed.
    full_copy::remove_incomplete_copy(server).unwrap_or_else(|error| eprintln!("{error}"));
    Ok(Some(previous_file))
}

/// Writes the file of a partial replica. If the disk is full, removing the file has the same effect.
pub(super) fn write_partial_file(server: &LocalServer, partial_file: &ReplicaFile) -> Result<(), String> {
    partial_file.write(&server.data_folder).or_else(|_| ReplicaFile::remove(&server.data_folder))
}

/// Stops the server, and replaces its data with the primary's. Before the first change to the old replica, a
/// marker is written that makes [`full_copy::is_needed`] true.
fn replace_data(
    server: &LocalServer,
    settings: &ReplicaSettings,
    primary: HostId,
    old_data: OldDataPolicy,
) -> Result<(RebuildOutcome, RebuildSource), String> {
    server.stop()?;
    foreign_files::put_back(server)?;
    let primary = &mut RemoteServer::new(server, settings, primary)?;
    server.write_password(settings)?;
    let primary_start_time = primary.start_time()?;

    let control_path = server.data_folder.join(CONTROL_FILE);
    let rewound = match old_data {
        OldDataPolicy::Rewind if file::exists(&control_path)? && !full_copy::is_needed(server) => {
            try_to_rewind(server, primary)?
        }
        OldDataPolicy::Rewind | OldDataPolicy::Keep | OldDataPolicy::Remove => Err(NotRewound::default()),
    };
    let source = RebuildSource { primary_start_time, was_rewound: rewound.is_ok() };
    let outcome = match rewound {
        Ok(outcome) => outcome,
        Err(NotRewound { reason, set_aside_folder }) => {
            if !reason.is_empty() {
                eprintln!("copying all data from the primary, because {reason}");
            }
            let add_reason = |error| {
                if reason.is_empty() {
                    error
                } else {
                    format!("{error}. All data has to be copied, because {reason}")
                }
            };
            let copied = copy_all(server, primary, old_data).map_err(add_reason)?;
            RebuildOutcome {
                description: copied.description,
                set_aside_folder: copied.set_aside_folder.or(set_aside_folder),
            }
        }
    };
    Ok((outcome, source))
}

/// Tries to rewind the replica with `pg_rewind`. The inner error says why all data has to be copied instead.
fn try_to_rewind(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
) -> Result<Result<RebuildOutcome, NotRewound>, String> {
    let old_replica = OldReplica::find(&server.cluster, &server.data_folder)?;
    // Check for unusable tablespace locations now, because `pg_rewind` would notice them only after changing
    // the data.
    full_copy::plan_tablespaces(server, &old_replica, &full_copy::read_primary_sizes(primary)?)?;
    wait_for_checkpoint(primary)?;
    let primary_format = DataFormat::read(primary)?;

    let checked = foreign_files::set_aside(server, &old_replica).and_then(|()| {
        old_replica
            .check_rewindable()?
            .map_err(|file| format!("pg_rewind would delete or change {}", file.display()))
    });
    let rewound = match checked {
        Ok(checked) => rewind(server, &primary.connection_string(), primary_format, checked),
        Err(error) => Err(error.into()),
    };
    foreign_files::put_back(server)?;
    Ok(rewound)
}

/// Waits for the primary's first checkpoint after its promotion.
///
/// Until then, `pg_rewind` mistakes the primary's previous timeline for its current one, and produces a
/// replica that never starts. By default, PostgreSQL spreads that checkpoint over 4.5 minutes.
fn wait_for_checkpoint(primary: &mut RemoteServer<'_>) -> Result<(), String> {
    let has_checkpoint_query = "select left(redo_wal_file, 8) = left(pg_walfile_name(pg_current_wal_lsn()), 8) from pg_control_checkpoint()";
    let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
    if !primary.query_bool(has_checkpoint_query)? {
        // A primary with Palisade 0.3 does not grant the right to request a checkpoint. The loop below then
        // waits for the regular one.
        drop(primary.checkpoint());
    }
    while !primary.query_bool(has_checkpoint_query)? {
        if Instant::now() > deadline {
            return Err("the primary has not completed a checkpoint since its promotion".to_owned());
        }
        crate::pause(Duration::from_millis(500));
    }
    Ok(())
}

/// Runs `pg_rewind`, which undoes the writes that the primary lacks.
fn rewind(
    server: &LocalServer,
    connection_string: &str,
    primary_format: DataFormat,
    _: RewindableReplica,
) -> Result<RebuildOutcome, NotRewound> {
    let run_pg_rewind = |options: &[&str]| {
        let mut command = server.program("pg_rewind");
        command.arg("--target-pgdata").arg(&server.data_folder).arg("--source-server").arg(connection_string);
        command.arg("--config-file").arg(server.config_folder.join("postgresql.conf")).args(options);
        let deadline = Instant::now() + LOGIN_RETRY_TIMEOUT;
        loop {
            let output = program::output(&mut command, TimeLimit::Unlimited)?;
            // Retrying is safe, because `pg_rewind` logs in before it changes anything.
            if !messages::is_login_failure(&output.stderr) || Instant::now() > deadline {
                return Ok::<_, String>(output);
            }
            server.note_connection_refused();
            crate::pause(LOGIN_RETRY_DELAY);
        }
    };

    let dry_run = run_pg_rewind(&["--dry-run"])?;
    if messages::is_login_failure(&dry_run.stderr) {
        return Err(format!("pg_rewind cannot log in: {}", dry_run.stderr.trim().replace('\n', "; ")).into());
    }
    // `pg_rewind` prints its progress to stderr.
    let dry_run_output = dry_run.stderr + &dry_run.stdout;
    if messages::is_rewind_unnecessary(&dry_run_output) {
        return Err("the replica cannot follow the primary, although it has no writes of its own"
            .to_owned()
            .into());
    }

    let set_aside_folder = match messages::parse_divergence(&dry_run_output) {
        Some((position, timeline)) => save_diverged_writes(server, &position, &timeline)?,
        None => None,
    };
    let own_format = DataFormat::from_control(&server.cluster.read_control_data(&server.data_folder)?);
    full_copy::mark_mixed_files(server)?;
    // This check comes after the dry run, so that the replica's own writes are saved before a full copy too.
    if let Some(reason) = own_format.difference_from(primary_format) {
        return Err(NotRewound { reason, set_aside_folder });
    }
    let rewound = run_pg_rewind(&[])?;
    if !rewound.status.success() {
        let reason = format!("pg_rewind failed: {}", rewound.stderr.trim().replace('\n', "; "));
        return Err(NotRewound { reason, set_aside_folder });
    }
    Ok(RebuildOutcome {
        description: "the replica was rewound to the point where it diverged from the primary".to_owned(),
        set_aside_folder,
    })
}

/// Saves a list of the transactions that only this replica has, together with their WAL. No client was told
/// that these transactions are durable. Returns the folder, or `None` if there are no such transactions.
fn save_diverged_writes(
    server: &LocalServer,
    position: &str,
    timeline: &str,
) -> Result<Option<String>, String> {
    let wal_folder = server.data_folder.join("pg_wal");
    let mut dump = server.program("pg_waldump");
    dump.arg("--path").arg(&wal_folder).args([
        "--timeline",
        timeline,
        "--start",
        position,
        "--rmgr",
        "Transaction",
    ]);
    let mut commits = String::new();
    let mut collect_commit = |stream: OutputStream, line: &str| {
        if stream == OutputStream::Stdout && line.contains("COMMIT") && commits.len() < program::OUTPUT_MAX {
            commits.extend([line, "\n"]);
        }
    };
    // The exit status is ignored, because `pg_waldump` always fails when it reaches the end of the WAL.
    program::stream_lines::<String>(
        &mut dump,
        Stdio::null(),
        ProcessGroup::Shared,
        TimeLimit::Unlimited,
        &mut || Ok(()),
        &mut collect_commit,
    )?;
    if commits.is_empty() {
        return Ok(None);
    }

    let folder = create_set_aside_folder(server, "own-writes")?;
    let segment_bytes = server.cluster.read_control_data(&server.data_folder)?.segment_bytes;
    let write = || -> std::io::Result<()> {
        fs::write(folder.join("transactions.txt"), &commits)?;
        let first_segment = segment_name(position, timeline, segment_bytes);
        for entry in file::entries(&wal_folder) {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // The first eight digits are the timeline. If the first segment is unknown, all segments are
            // saved.
            let is_after_divergence =
                first_segment.as_ref().is_none_or(|first| name.get(..8) == first.get(..8) && name >= *first);
            if is_wal_segment(&name) && is_after_divergence {
                fs::copy(entry.path(), folder.join(&name))?;
            }
        }
        Ok(())
    };
    write().map_err(with_path(&folder))?;
    Ok(Some(folder.display().to_string()))
}

/// Returns the name of the WAL segment that contains a position, or `None` if the arguments cannot be parsed.
fn segment_name(position: &str, timeline: &str, segment_bytes: u64) -> Option<String> {
    Some(format!(
        "{:08X}{}",
        timeline.parse::<u32>().ok()?,
        position.parse::<Lsn>().ok()?.segment_name(segment_bytes)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_named_after_its_timeline_and_position() {
        assert_eq!(segment_name("16/B374D848", "2", 16 << 20).as_deref(), Some("0000000200000016000000B3"));
    }
}
