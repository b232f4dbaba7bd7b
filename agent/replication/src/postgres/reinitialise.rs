//! Makes the copy on this host anew from the primary. What only this host has is listed, and kept if clients were told that it is safe.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::file;
use palisade_os::program::{self, OutputStream, ProcessGroup, TimeLimit};
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::data_format::DataFormat;
use super::foreign_files;
use super::full_copy::{self, copy_all, create_set_aside_folder};
use super::old_replica::{OldReplica, RewindableReplica};
use super::remote::RemoteServer;
use super::server::LocalServer;
use crate::files::with_path;
use crate::replica_file::ReplicaFile;

/// How a copy is made anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldDataPolicy {
    /// Change the old copy back to where it had left the primary's data. If that is not possible, copy all data, and remove the old copy
    /// afterwards.
    Rewind,
    /// Copy all data, and keep the old copy: it may have acknowledged writes that the primary lacks.
    Keep,
    /// Remove the old copy first, as an operator has asked.
    Remove,
}

/// The longest `checkpoint_timeout` of PostgreSQL.
const CHECKPOINT: Duration = Duration::from_secs(24 * 3600);
/// So long `pg_rewind` is repeated while clients use all connections. In strict mode, the primary's keeper frees some meanwhile (`connection_limit.rs`).
const CROWDED_TIMEOUT: Duration = Duration::from_secs(10);
const CROWDED_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The reason that follows these words of `pg_rewind` is in the server's language.
const NO_LOGIN: &str = "connection to server at";

/// A copy was made anew.
pub(super) struct RebuildOutcome {
    /// For people.
    pub(super) description: String,
    /// A folder with data that only this host had.
    pub(super) set_aside_folder: Option<String>,
}

/// A replica was not rewound, so all data has to be copied.
#[derive(Default)]
struct NotRewound {
    /// Empty if no rewind was attempted.
    why: String,
    /// The folder in which the attempt has saved the writes that only this host had.
    kept_aside: Option<String>,
}

impl From<String> for NotRewound {
    fn from(why: String) -> Self {
        Self { why, kept_aside: None }
    }
}

/// The primary from which a copy was made. The copy is whole only when it has read this primary's log.
pub(super) struct RebuildSource {
    start: String,
    /// The copy was rewound, so a copy of all data may still help if it does not start.
    pub(super) was_rewound: bool,
}

impl RebuildSource {
    /// Whether this host runs another primary, whose log may not lead on from the copy, such as after a restore.
    pub(super) fn has_primary_changed(
        &self,
        server: &LocalServer,
        settings: &ReplicaSettings,
        primary: HostId,
    ) -> bool {
        let start = RemoteServer::new(server, settings, primary)
            .and_then(|primary| Ok(primary.start_time_quickly()?));
        start.is_ok_and(|start| start != self.start)
    }
}

/// Makes the copy anew. The server is stopped at the end.
pub(super) fn reinitialise(
    server: &LocalServer,
    settings: &ReplicaSettings,
    primary: HostId,
    old: OldDataPolicy,
) -> Result<(RebuildOutcome, RebuildSource), String> {
    let file = ReplicaFile::new(settings.local_host, ReplicaState::Partial, SyncSet::default());
    let control = server.data_folder.join("global/pg_control");
    let before = ReplicaFile::read(&server.data_folder, settings.local_host, file::exists(&control)?)?;
    full_copy::check_marker_formats(server)?;
    if old == OldDataPolicy::Rewind && before.state == ReplicaState::Partial && before.has_complete_files {
        // The last copy has never become whole: it has changes that its log lacks, which `pg_rewind` would not take back.
        full_copy::mark_mixed_files(server)?;
    }
    if old == OldDataPolicy::Keep {
        full_copy::mark_old_replica_as_kept(server)?;
    }
    if file::exists(&control)? {
        // A power failure from now on leaves a copy that nobody starts.
        // On a full disk, only the other way is possible: data without the file is partial, too.
        file.write(&server.data_folder).or_else(|_| ReplicaFile::remove(&server.data_folder))?;
    }
    server.stop()?;
    foreign_files::put_back(server)?;
    let primary = &mut RemoteServer::new(server, settings, primary)?;
    server.write_password(settings)?;
    let start = primary.start_time()?;
    let rewound = match old {
        OldDataPolicy::Rewind if file::exists(&control)? && !full_copy::is_needed(server) => {
            try_to_rewind(server, primary)?
        }
        OldDataPolicy::Rewind | OldDataPolicy::Keep | OldDataPolicy::Remove => Err(NotRewound::default()),
    };
    let source = RebuildSource { start, was_rewound: rewound.is_ok() };
    let done = match rewound {
        Ok(done) => done,
        Err(NotRewound { why, kept_aside }) => {
            if !why.is_empty() {
                eprintln!("PostgreSQL copies all data from the primary, because {why}");
            }
            let failed = |error| {
                if why.is_empty() {
                    error
                } else {
                    format!("{error}. All data has to be copied, because {why}")
                }
            };
            let copied = copy_all(server, primary, old).map_err(failed)?;
            RebuildOutcome {
                description: copied.description,
                set_aside_folder: copied.set_aside_folder.or(kept_aside),
            }
        }
    };
    // A primary that release 0.4 has restored has this file.
    DatalessFile.remove(&server.recovery_signal_path()).map_err(with_path(&server.data_folder))?;
    ReplicaFile { has_complete_files: true, ..file }.write(&server.data_folder)?;
    full_copy::finish(server)?;
    Ok((done, source))
}

/// The inner error says why all data has to be copied instead.
fn try_to_rewind(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
) -> Result<Result<RebuildOutcome, NotRewound>, String> {
    let old_copy = OldReplica::find(&server.cluster, &server.data_folder)?;
    // `pg_rewind` would notice that only after it has changed the data.
    full_copy::plan_tablespaces(server, &old_copy, &full_copy::read_primary_sizes(primary)?)?;
    await_checkpoint(primary)?;
    let primary_format = DataFormat::read(primary)?;
    let checked = foreign_files::set_aside(server, &old_copy).and_then(|()| {
        old_copy
            .check_rewindable()?
            .map_err(|file| format!("pg_rewind would delete or change {}", file.display()))
    });
    let rewound = match checked {
        Ok(checked) => rewind(server, &primary.connection_string(), primary_format, checked),
        Err(why) => Err(why.into()),
    };
    foreign_files::put_back(server)?;
    Ok(rewound)
}

/// Until the first checkpoint after a promotion, `pg_rewind` takes the primary's previous timeline for its present one, and leaves a copy that
/// never starts. By default, PostgreSQL spreads that checkpoint over 4.5 minutes.
fn await_checkpoint(primary: &mut RemoteServer<'_>) -> Result<(), String> {
    let has_it = "select left(redo_wal_file, 8) = left(pg_walfile_name(pg_current_wal_lsn()), 8) from pg_control_checkpoint()";
    let end = Instant::now() + CHECKPOINT;
    if !primary.query_bool(has_it)? {
        // A primary of release 0.3 does not permit it.
        drop(primary.checkpoint());
    }
    while !primary.query_bool(has_it)? {
        if Instant::now() > end {
            return Err("the primary has not completed a checkpoint since its promotion".to_owned());
        }
        crate::pause(Duration::from_millis(500));
    }
    Ok(())
}

/// Takes back the writes that the primary lacks, which is quick.
fn rewind(
    server: &LocalServer,
    login: &str,
    primary_format: DataFormat,
    _: RewindableReplica,
) -> Result<RebuildOutcome, NotRewound> {
    let rewind = |options: &[&str]| {
        let mut command = server.program("pg_rewind");
        command.arg("--target-pgdata").arg(&server.data_folder).arg("--source-server").arg(login);
        command.arg("--config-file").arg(server.config_folder.join("postgresql.conf")).args(options);
        let end = Instant::now() + CROWDED_TIMEOUT;
        loop {
            let ended = program::output(&mut command, TimeLimit::Unlimited)?;
            // It logs in before it changes anything.
            if !ended.stderr.contains(NO_LOGIN) || Instant::now() > end {
                return Ok::<_, String>(ended);
            }
            server.note_connection_refused();
            crate::pause(CROWDED_RETRY_DELAY);
        }
    };
    let tried = rewind(&["--dry-run"])?;
    if tried.stderr.contains(NO_LOGIN) {
        return Err(format!("pg_rewind cannot log in: {}", tried.stderr.trim().replace('\n', "; ")).into());
    }
    // The program writes its progress as errors.
    let words = tried.stderr + &tried.stdout;
    if words.contains("no rewind required") {
        return Err("the replica cannot follow the primary, although it has no writes of its own"
            .to_owned()
            .into());
    }
    let kept_aside = match fork(&words) {
        Some((position, timeline)) => keep_own_writes(server, &position, &timeline)?,
        None => None,
    };
    let own_format = DataFormat::from_control(&server.cluster.read_control_data(&server.data_folder)?);
    full_copy::mark_mixed_files(server)?;
    // This check comes after the dry run, so that the replica's own writes are saved before a full copy too.
    if let Some(why) = own_format.difference_from(primary_format) {
        return Err(NotRewound { why, kept_aside });
    }
    let rewound = rewind(&[])?;
    if !rewound.status.success() {
        let why = format!("pg_rewind has failed: {}", rewound.stderr.trim().replace('\n', "; "));
        return Err(NotRewound { why, kept_aside });
    }
    Ok(RebuildOutcome {
        description: "the replica was changed back to where it had left the primary's data".to_owned(),
        set_aside_folder: kept_aside,
    })
}

/// `servers diverged at WAL location 0/3000060 on timeline 1`
fn fork(words: &str) -> Option<(String, String)> {
    let (_, place) = words.split_once("diverged at WAL location ")?;
    let (position, rest) = place.split_once(" on timeline ")?;
    Some((position.to_owned(), rest.split_whitespace().next()?.to_owned()))
}

/// Lists the transactions that only this copy has, and keeps their part of the log. No client was told that they are safe.
fn keep_own_writes(server: &LocalServer, position: &str, timeline: &str) -> Result<Option<String>, String> {
    let log = server.data_folder.join("pg_wal");
    let mut dump = server.program("pg_waldump");
    dump.arg("--path").arg(&log).args(["--timeline", timeline, "--start", position, "--rmgr", "Transaction"]);
    let mut commits = String::new();
    let mut keep = |stream: OutputStream, line: &str| {
        if stream == OutputStream::Stdout && line.contains("COMMIT") && commits.len() < program::OUTPUT_MAX {
            commits.extend([line, "\n"]);
        }
    };
    // It ends with an error at the end of the log.
    program::stream_lines::<String>(
        &mut dump,
        Stdio::null(),
        ProcessGroup::Shared,
        TimeLimit::Unlimited,
        &mut || Ok(()),
        &mut keep,
    )?;
    if commits.is_empty() {
        return Ok(None);
    }
    let kept = create_set_aside_folder(server, "own-writes")?;
    let segment_bytes = server.cluster.read_control_data(&server.data_folder)?.segment_bytes;
    let write = || -> std::io::Result<()> {
        fs::write(kept.join("transactions.txt"), &commits)?;
        let first = segment(position, timeline, segment_bytes);
        for entry in file::entries(&log) {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_segment = name.len() == 24 && name.chars().all(|one| one.is_ascii_hexdigit());
            if is_segment
                && first.as_ref().is_none_or(|first| name.get(..8) == first.get(..8) && name >= *first)
            {
                fs::copy(entry.path(), kept.join(&name))?;
            }
        }
        Ok(())
    };
    write().map_err(with_path(&kept))?;
    Ok(Some(kept.display().to_string()))
}

/// The file of the log that holds a position. `None`: keep all files.
fn segment(position: &str, timeline: &str, segment_bytes: u64) -> Option<String> {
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
    fn the_place_where_two_copies_parted_is_read_from_pg_rewind() {
        let words =
            "pg_rewind: servers diverged at WAL location 0/3000060 on timeline 1\npg_rewind: rewinding";
        assert_eq!(fork(words), Some(("0/3000060".to_owned(), "1".to_owned())));
        assert_eq!(fork("pg_rewind: no rewind required"), None);
        assert_eq!(segment("16/B374D848", "2", 16 << 20).as_deref(), Some("0000000200000016000000B3"));
    }
}
