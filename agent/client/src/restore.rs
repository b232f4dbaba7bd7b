//! Describes what a restore is going to do, and makes sure that a restored workload starts on the host that
//! has the restored files. This module does no I/O.

use std::path::PathBuf;
use std::time::SystemTime;

use crate::notes::NoteHead;
use crate::status::{HostState, NoteState};
use crate::{Status, time};

/// The job name under which `palisade restore` runs. All restores share it, because two at once would rename
/// each other's files.
pub const RESTORE_JOB: &str = "restore";
/// The name prefix of the note (a document that all hosts share) that marks a restored workload. The
/// workload's name follows it. While the note is in the state `Held`, only the host that wrote the note has
/// the restored files.
pub const RESTORED_NOTE_PREFIX: &str = "restored-";

/// What a restore is going to do. The command and the web UI show this before they ask for confirmation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// When the backup was made.
    pub backup_time: SystemTime,
    /// The id of the backup.
    pub backup_id: String,
    /// The location of the backup's repository.
    pub repository: String,
    /// How much of PostgreSQL's write-ahead log (WAL) is replayed. Absent if the backup has no WAL archive.
    pub wal_replay: Option<WalReplay>,
    /// The host that gets the data.
    pub host: String,
    /// The saved paths that are restored.
    pub paths: Vec<PathBuf>,
    /// Whether the backup has passed a restore test.
    pub is_restore_tested: bool,
}

/// Which of the writes made after a backup are replayed into the restored database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalReplay {
    /// No later writes.
    None,
    /// The writes up to this time.
    Until(SystemTime),
    /// All writes in the archive.
    All,
}

impl WalReplay {
    /// Chooses the replay from the operator's request: up to a given time, none for a specific backup, and
    /// otherwise all.
    #[must_use]
    pub fn from_choice(time: Option<SystemTime>, is_specific_backup: bool) -> Self {
        match time {
            Some(time) => Self::Until(time),
            None if is_specific_backup => Self::None,
            None => Self::All,
        }
    }
}

impl RestorePlan {
    /// Describes which data is restored on which host, as a sentence without a full stop.
    #[must_use]
    pub fn headline(&self) -> String {
        let writes = match self.wal_replay {
            None => String::new(),
            Some(WalReplay::None) => ", without later writes".to_owned(),
            Some(WalReplay::Until(until)) => format!(", with the writes until {}", time::format_utc(until)),
            Some(WalReplay::All) => ", with all later writes that the archive has".to_owned(),
        };
        // A machine that is not in the configuration has no name.
        let host = if self.host.is_empty() { "this host" } else { &self.host };
        format!(
            "The backup {} of {} will be restored on {host} from {}{writes}",
            self.backup_id,
            time::format_utc(self.backup_time),
            self.repository
        )
    }

    /// Says in a sentence whether the backup has passed a restore test.
    #[must_use]
    pub fn describe_restore_test(&self) -> &'static str {
        if self.is_restore_tested {
            "This backup has passed a restore test."
        } else {
            "This backup has not passed a restore test."
        }
    }
}

/// Returns the workload that `head` marks as restored and not yet started, if it is such a note.
#[must_use]
pub fn workload_awaiting_start(head: &NoteHead) -> Option<&str> {
    if head.state != NoteState::Held {
        return None;
    }
    head.name.strip_prefix(RESTORED_NOTE_PREFIX)
}

/// Returns why the host that reported `status` must leave the start of a restored workload to another host.
///
/// If the host with the restored files is lost or drained, there is no obstacle, and the workload fails over
/// as usual.
#[must_use]
pub fn start_obstacle(status: &Status, workload: &str) -> Option<String> {
    let head = status.notes.iter().find(|head| workload_awaiting_start(head) == Some(workload))?;
    let restore_host = status.host_named(&head.written_by)?;
    let name = &restore_host.name;
    let can_start_there = restore_host.state == HostState::Member && !restore_host.drained;
    let is_running = status.workload_named(workload)?.running_host().is_some();
    if *name == status.host || !can_start_there || is_running {
        return None;
    }
    Some(format!(
        "its files were restored on {name}, so it starts there. To start it elsewhere, run `palisade host drain {name}`"
    ))
}
