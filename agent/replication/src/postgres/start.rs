//! Classifies the data of a stopped server, and starts the server.
//!
//! The server starts as a standby unless Palisade's agent has ordered it to accept writes. Without
//! `standby.signal`, a former primary would accept writes immediately, and its data would silently diverge
//! from the new primary's.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use palisade_core::status::WalPosition;
use palisade_os::destroy::{DatalessFile, OwnershipCheck};
use palisade_os::file;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::ControlState;
use palisade_postgres::files::ServerMarkerFiles;
use palisade_proto::HostId;

use super::role::{StartMode, StoppedData};
use super::server::{LocalServer, standby_name};
use super::{lineage, required_settings, settings_guard};
use crate::files::with_path;

/// How often to check whether a starting server's process exists.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The settings that define where a recovery ends. They also apply to a standby.
const RECOVERY_TARGET_SETTINGS: [&str; 4] =
    ["recovery_target_time", "recovery_target_name", "recovery_target_lsn", "recovery_target_xid"];

/// Permits the deletion of these history files, which describe timelines that the data has never been on.
struct ForeignHistories(Vec<PathBuf>);

impl OwnershipCheck for ForeignHistories {
    fn owns(&self, path: &Path) -> bool {
        self.0.iter().any(|history| history == path)
    }
}

impl LocalServer {
    /// Classifies the data. Unreadable data is classified as `Standby`, so that the attempt to start it
    /// reports the error.
    pub(super) fn stopped_data(&self) -> StoppedData {
        if lineage::is_restored(&self.data_folder) {
            return StoppedData::Restored;
        }
        if self.awaits_recovery() {
            return StoppedData::PreparedRecovery;
        }
        if self.data_folder.join("backup_label").exists() {
            return StoppedData::UnstartedBaseBackup;
        }
        let Ok(control) = self.cluster.read_control_data(&self.data_folder) else {
            return StoppedData::Standby;
        };
        match (control.state, lineage::newest_timeline(&self.data_folder)) {
            (ControlState::StoppedPrimary, Ok(timeline)) => StoppedData::StoppedPrimary(WalPosition {
                system_identifier: control.system_id,
                timeline,
                lsn: control.checkpoint.0,
            }),
            (ControlState::StoppedPrimary | ControlState::Primary | ControlState::CrashRecovery, _) => {
                StoppedData::CrashedPrimary
            }
            (ControlState::Standby, _) => StoppedData::Standby,
        }
    }

    /// Whether an administrator has prepared a recovery. A `recovery.signal` alone does not count, because a
    /// restore by Palisade 0.4 leaves one behind.
    pub(super) fn awaits_recovery(&self) -> bool {
        // The result does not matter if the settings cannot be read, because no server starts then.
        let is_set = |name: &str| self.cluster.read_setting(name).is_ok_and(|value| !value.is_empty());
        match (self.recovery_signal_path().exists(), self.data_folder.join("backup_label").exists()) {
            (true, is_backup) => {
                is_backup || self.cluster.read_setting("restore_command") != Ok(String::new())
            }
            (false, true) => RECOVERY_TARGET_SETTINGS.into_iter().any(is_set),
            (false, false) => false,
        }
    }

    /// Removes a `recovery.signal` if no recovery is configured. PostgreSQL keeps the file if
    /// `standby.signal` exists too, and then fails to start as a primary.
    pub(super) fn remove_stale_recovery_signal(&self) -> Result<(), String> {
        let path = self.recovery_signal_path();
        // Fail if it is unknown whether the data is a backup, so that no server starts.
        file::exists(&self.data_folder.join("backup_label"))?;
        if !file::exists(&path)? || (self.awaits_recovery() && !lineage::is_restored(&self.data_folder)) {
            return Ok(());
        }
        eprintln!("removing {}, because no recovery from an archive is set up", path.display());
        DatalessFile.remove(&path).map_err(with_path(&path))
    }

    /// Removes the history files of timelines that this replica has never been on. A standby fetches them
    /// again if it needs them.
    ///
    /// SAFE-13: when a primary is restored from a backup, its standbys immediately fetch the history file of
    /// its new timeline. At its next start, such a standby would try to switch to that timeline. It would
    /// then either fail or skip its own later WAL, which may contain acknowledged writes.
    fn remove_foreign_histories(&self) -> Result<(), String> {
        // If the WAL cannot be read, the start fails and reports why.
        let foreign = ForeignHistories(lineage::foreign_history_files(&self.data_folder).unwrap_or_default());
        // A base backup gets its WAL only during its recovery.
        if foreign.0.is_empty()
            || file::exists(&self.data_folder.join("backup_label"))?
            || self.awaits_recovery()
        {
            return Ok(());
        }
        for path in &foreign.0 {
            eprintln!("removing {}, because this replica has never been on that timeline", path.display());
            foreign.remove(path).map_err(with_path(path))?;
        }
        Ok(())
    }

    pub(super) fn recovery_signal_path(&self) -> PathBuf {
        self.data_folder.join("recovery.signal")
    }

    /// Starts the server, and returns once its process exists. The caller must have written settings that
    /// block commits.
    pub(super) fn start(&self, mode: StartMode, local_host: HostId) -> Result<(), String> {
        let _restore_lock = self.lock()?;
        self.remove_foreign_histories()?;
        self.remove_stale_recovery_signal()?;
        settings_guard::remove_copied_settings(self)?;
        // A failure is harmless, because the command line overrides the file.
        drop(settings_guard::set_cluster_name_line(self, settings_guard::ClusterNameLine::CommentedOut));

        let mut settings = vec![format!("cluster_name={}", standby_name(local_host))];
        let fixed_settings =
            required_settings::COMMAND_LINE_SETTINGS.iter().map(|(name, value)| format!("{name}={value}"));
        if mode != StartMode::StandbyAfterSwitchover {
            settings.extend(self.required_overrides());
        }

        // Only a start as a primary keeps the rows of unlogged tables, and can lower a setting such as
        // `max_connections`. The data is classified again, because it may have been replaced before the lock
        // was taken. SAFE-13: no commit may complete before Palisade has configured the synchronous standbys.
        let resumes_as_primary = mode == StartMode::ResumePrimary
            && matches!(self.stopped_data(), StoppedData::StoppedPrimary(_))
            && self.would_block_commits()?;
        if mode == StartMode::ArchiveRecovery {
            if !self.would_block_commits()? {
                return Err(
                    "a file overrides Palisade's `synchronous_standby_names`. Remove that line".to_owned()
                );
            }
            // An existing file is left alone. It may belong to root, which PostgreSQL accepts.
            if !self.recovery_signal_path().exists() {
                File::create_new(self.recovery_signal_path())
                    .map_err(with_path(&self.recovery_signal_path()))?;
            }
            // By starting the workload, the operator has asked for writes to be accepted once the target is
            // reached.
            settings.push("recovery_target_action=promote".to_owned());
        } else {
            settings.extend(fixed_settings);
        }

        if resumes_as_primary || mode == StartMode::ArchiveRecovery {
            ServerMarkerFiles
                .remove(&self.standby_signal_path())
                .map_err(with_path(&self.standby_signal_path()))?;
        } else {
            self.make_standby()?;
        }

        if !resumes_as_primary && mode != StartMode::StandbyAfterSwitchover {
            settings.extend(self.minimum_overrides()?);
        }
        self.launch(&settings)
    }

    /// Returns overrides for the required settings that have a forbidden value in the files.
    fn required_overrides(&self) -> impl Iterator<Item = String> {
        let is_forbidden = |(name, _): &(&str, &str)| {
            self.cluster
                .read_setting(name)
                .is_ok_and(|value| required_settings::is_forbidden_setting(name, &value))
        };
        required_settings::STARTUP_SETTINGS
            .into_iter()
            .filter(is_forbidden)
            .map(|(name, value)| format!("{name}={value}"))
    }

    /// Returns overrides for the settings that are lower than on the primary that wrote the data, with which
    /// a standby would not start.
    fn minimum_overrides(&self) -> Result<Vec<String>, String> {
        let mut settings = Vec::new();
        // If the control file cannot be read, the start fails and reports why.
        for (name, minimum) in self
            .cluster
            .read_control_data(&self.data_folder)
            .map(|control| control.standby_minimums)
            .unwrap_or_default()
        {
            if self.cluster.read_setting(name)?.parse().is_ok_and(|value: u32| value < minimum) {
                settings.push(format!("{name}={minimum}"));
            }
        }
        Ok(settings)
    }

    /// Takes a shared lock on the configuration folder, which `palisade restore` locks while it replaces the
    /// data.
    fn lock(&self) -> Result<File, String> {
        let folder = File::open(&self.config_folder).map_err(with_path(&self.config_folder))?;
        folder.lock_shared().map_err(with_path(&self.config_folder))?;
        Ok(folder)
    }

    fn launch(&self, settings: &[String]) -> Result<(), String> {
        let mut command = Command::new("pg_ctlcluster");
        command.args(["--skip-systemctl-redirect", &self.version, &self.name, "start"]);
        command.args(settings.iter().flat_map(|setting| ["-o".to_owned(), format!("--{setting}")]));

        let (sender, result) = channel();
        // `pg_ctlcluster` runs on a thread, because it returns half a second or more after the server is
        // ready.
        std::thread::spawn(move || drop(sender.send(program::stdout(&mut command, TimeLimit::Unlimited))));
        while self.pid().is_none() {
            match result.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err("pg_ctlcluster has crashed".to_owned()),
                Ok(Ok(_)) => break,
                Ok(Err(error)) => {
                    return Err(self.cluster.last_error(&self.data_folder).unwrap_or_else(|| error.into()));
                }
            }
        }
        Ok(())
    }
}
