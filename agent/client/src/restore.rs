//! A restore as other programs see it: its plan, and the host that has the restored files. It reads no clock and no file.

use std::path::PathBuf;
use std::time::SystemTime;

use crate::notes::NoteHead;
use crate::status::{HostState, NoteState};
use crate::{Status, time};

/// The name of the run of `palisade restore`. One at a time: two would rename each other's files.
pub const RESTORE_JOB: &str = "restore";
/// This and a workload's name make the name of a note. While that is held, only the host that has written it has the restored files.
pub const RESTORED_NOTE_PREFIX: &str = "restored-";

/// What a restore is going to do. The command and the web UI show it before they ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// When the backup was made.
    pub backup_time: SystemTime,
    /// The id of the backup.
    pub backup_id: String,
    /// The place of its repository.
    pub repository: String,
    /// Absent without a WAL.
    pub wal_replay: Option<WalReplay>,
    /// The host that gets the data.
    pub host: String,
    /// The saved paths that are restored.
    pub paths: Vec<PathBuf>,
    /// Whether the backup has passed a restore test.
    pub is_restore_tested: bool,
}

/// Which writes after its backup a database gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalReplay {
    /// It gets only the backup.
    None,
    /// Those up to this moment.
    Until(SystemTime),
    /// All that the archive has.
    All,
}

impl WalReplay {
    /// By the time that an operator has chosen, and whether the operator has named a backup.
    #[must_use]
    pub fn from_choice(at: Option<SystemTime>, names_backup: bool) -> Self {
        at.map_or(if names_backup { Self::None } else { Self::All }, Self::Until)
    }
}

impl RestorePlan {
    /// Which data goes to which host, without a full stop.
    #[must_use]
    pub fn headline(&self) -> String {
        let writes = match self.wal_replay {
            None => String::new(),
            Some(WalReplay::None) => ", without later writes".to_owned(),
            Some(WalReplay::Until(at)) => format!(", with the writes until {}", time::format_utc(at)),
            Some(WalReplay::All) => ", with all later writes that the archive has".to_owned(),
        };
        // A machine that the configuration does not know has no name.
        let host = if self.host.is_empty() { "this host" } else { &self.host };
        format!(
            "The backup {} of {} will be restored on {host} from {}{writes}",
            self.backup_id,
            time::format_utc(self.backup_time),
            self.repository
        )
    }

    /// A sentence on its restore test.
    #[must_use]
    pub fn describe_restore_test(&self) -> &'static str {
        if self.is_restore_tested {
            "This backup has passed a restore test."
        } else {
            "This backup has not passed a restore test."
        }
    }
}

/// The workload that has not run since its restore, by the head of a note.
#[must_use]
pub fn workload_awaiting_start(head: &NoteHead) -> Option<&str> {
    head.name.strip_prefix(RESTORED_NOTE_PREFIX).filter(|_| head.state == NoteState::Held)
}

/// Why the host with this status must not start a workload. The loss of the host with the restored files is an ordinary failover.
#[must_use]
pub fn start_obstacle(status: &Status, workload: &str) -> Option<String> {
    let head = status.notes.iter().find(|head| workload_awaiting_start(head) == Some(workload))?;
    let there = status.host_named(&head.written_by)?;
    let can_start_there = there.state == HostState::Member && !there.drained;
    let name = &there.name;
    (*name != status.host && can_start_there && status.workload_named(workload)?.running_host().is_none()).then(|| {
        format!("its files were restored on {name}, so it starts there. To start it elsewhere, run `palisade host drain {name}`")
    })
}
