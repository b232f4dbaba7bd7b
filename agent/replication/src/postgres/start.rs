//! What the data of a stopped server is, and how a server starts with it.
//!
//! The server starts as a standby unless the agent has ordered writes: without `standby.signal`, a former primary would accept writes at once,
//! and its copy would differ from the new primary's without a trace.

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

/// How often the process of a server that starts is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A standby obeys them too.
const TARGETS: [&str; 4] =
    ["recovery_target_time", "recovery_target_name", "recovery_target_lsn", "recovery_target_xid"];

/// Owns these history files, which describe timelines that the data has never been on.
struct ForeignHistories(Vec<PathBuf>);

impl OwnershipCheck for ForeignHistories {
    fn owns(&self, path: &Path) -> bool {
        self.0.iter().any(|history| history == path)
    }
}

impl LocalServer {
    /// Data that cannot be read counts as that of a standby, whose start shows the fault.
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

    /// Whether an administrator has prepared a recovery. A restore by release 0.4 has left only a `recovery.signal`.
    pub(super) fn awaits_recovery(&self) -> bool {
        // With a fault in the files, no server starts in either case.
        let is_set = |name: &str| self.cluster.read_setting(name).is_ok_and(|value| !value.is_empty());
        match (self.recovery_signal_path().exists(), self.data_folder.join("backup_label").exists()) {
            (true, is_backup) => {
                is_backup || self.cluster.read_setting("restore_command") != Ok(String::new())
            }
            (false, true) => TARGETS.into_iter().any(is_set),
            (false, false) => false,
        }
    }

    /// Removes a `recovery.signal` that asks for no recovery. PostgreSQL keeps it if `standby.signal` exists too, and then fails to start
    /// as a primary.
    pub(super) fn remove_stale_recovery_signal(&self) -> Result<(), String> {
        let path = self.recovery_signal_path();
        // No server starts while it is not known whether the data is a backup.
        file::exists(&self.data_folder.join("backup_label"))?;
        if !file::exists(&path)? || (self.awaits_recovery() && !lineage::is_restored(&self.data_folder)) {
            return Ok(());
        }
        eprintln!("{} is removed, because no recovery from an archive is set up", path.display());
        DatalessFile.remove(&path).map_err(with_path(&path))
    }

    /// SAFE-13: a standby fetches the history of restored data as soon as that data runs. At its next start, PostgreSQL would head for that
    /// timeline, and either fail or leave out its own later WAL. A standby fetches a history again if it needs it.
    fn remove_foreign_histories(&self) -> Result<(), String> {
        // Data whose WAL cannot be read does not start, and the start says why.
        let foreign = ForeignHistories(lineage::foreign_history_files(&self.data_folder).unwrap_or_default());
        // A base backup gets its WAL only during its recovery.
        if foreign.0.is_empty()
            || file::exists(&self.data_folder.join("backup_label"))?
            || self.awaits_recovery()
        {
            return Ok(());
        }
        for path in &foreign.0 {
            eprintln!("{} is removed, because this replica has never been on that timeline", path.display());
            foreign.remove(path).map_err(with_path(path))?;
        }
        Ok(())
    }

    pub(super) fn recovery_signal_path(&self) -> PathBuf {
        self.data_folder.join("recovery.signal")
    }

    /// Returns when the process of the server exists. Its settings must not let commits end.
    pub(super) fn start(&self, how: StartMode, me: HostId) -> Result<(), String> {
        let _unchanged = self.lock()?;
        self.remove_foreign_histories()?;
        self.remove_stale_recovery_signal()?;
        settings_guard::remove_copied_settings(self)?;
        // The command line wins in any case.
        drop(settings_guard::set_cluster_name_enabled(self, false));
        let mut settings = vec![format!("cluster_name={}", standby_name(me))];
        let fixed =
            required_settings::COMMAND_LINE_SETTINGS.iter().map(|(name, value)| format!("{name}={value}"));
        if how != StartMode::StandbyAfterSwitchover {
            settings.extend(self.corrections());
        }
        // Only a start as a primary keeps the rows of unlogged tables, and can lower a setting such as `max_connections`. The data may
        // have been exchanged before the lock. SAFE-13: no commit may end before the keeper has looked at the server.
        let resumes = how == StartMode::ResumePrimary
            && matches!(self.stopped_data(), StoppedData::StoppedPrimary(_))
            && self.would_block_commits()?;
        if how == StartMode::ArchiveRecovery {
            if !self.would_block_commits()? {
                return Err(
                    "a file overrides Palisade's `synchronous_standby_names`. Remove that line".to_owned()
                );
            }
            // The administrator's file may belong to root, which PostgreSQL accepts.
            if !self.recovery_signal_path().exists() {
                File::create_new(self.recovery_signal_path())
                    .map_err(with_path(&self.recovery_signal_path()))?;
            }
            // The start of the workload is the order to accept writes at the target.
            settings.push("recovery_target_action=promote".to_owned());
        } else {
            settings.extend(fixed);
        }
        if resumes || how == StartMode::ArchiveRecovery {
            ServerMarkerFiles
                .remove(&self.standby_signal_path())
                .map_err(with_path(&self.standby_signal_path()))?;
        } else {
            self.make_standby()?;
        }
        if !resumes && how != StartMode::StandbyAfterSwitchover {
            settings.extend(self.minimums()?);
        }
        self.launch(&settings)
    }

    /// The settings on which the replicas rely, and which the files have lost.
    fn corrections(&self) -> impl Iterator<Item = String> {
        let is_broken = |(name, _): &(&str, &str)| {
            self.cluster
                .read_setting(name)
                .is_ok_and(|value| required_settings::is_forbidden_setting(name, &value))
        };
        required_settings::STARTUP_SETTINGS
            .into_iter()
            .filter(is_broken)
            .map(|(name, value)| format!("{name}={value}"))
    }

    /// The settings that must be as high as on the primary that wrote the data, and are lower.
    fn minimums(&self) -> Result<Vec<String>, String> {
        let mut settings = Vec::new();
        // The start shows why the control file cannot be read.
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

    /// `palisade restore` locks this folder while it exchanges the data.
    fn lock(&self) -> Result<File, String> {
        let folder = File::open(&self.config_folder).map_err(with_path(&self.config_folder))?;
        folder.lock_shared().map_err(with_path(&self.config_folder))?;
        Ok(folder)
    }

    fn launch(&self, settings: &[String]) -> Result<(), String> {
        let mut command = Command::new("pg_ctlcluster");
        command.args(["--skip-systemctl-redirect", &self.version, &self.name, "start"]);
        command.args(settings.iter().flat_map(|one| ["-o".to_owned(), format!("--{one}")]));
        let (sender, ended) = channel();
        // Debian's program returns half a second or more after the server answers.
        std::thread::spawn(move || drop(sender.send(program::stdout(&mut command, TimeLimit::Unlimited))));
        while self.pid().is_none() {
            match ended.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err("pg_ctlcluster has crashed".to_owned()),
                Ok(Ok(_)) => break,
                Ok(Err(why)) => {
                    return Err(self.cluster.last_error(&self.data_folder).unwrap_or_else(|| why.into()));
                }
            }
        }
        Ok(())
    }
}
