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

use super::role::{Data, Start};
use super::server::{Server, standby_name};
use super::{guard, lineage, relied};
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

impl Server {
    /// Data that cannot be read counts as that of a standby, whose start shows the fault.
    pub(super) fn stopped_data(&self) -> Data {
        if lineage::is_restored(&self.data) {
            return Data::Restored;
        }
        if self.awaits_recovery() {
            return Data::Recovery;
        }
        if self.data.join("backup_label").exists() {
            return Data::Backup;
        }
        let Ok(control) = self.cluster.read_control_data(&self.data) else { return Data::Standby };
        match (control.state, lineage::newest_timeline(&self.data)) {
            (ControlState::StoppedPrimary, Ok(timeline)) => Data::StoppedPrimary(WalPosition {
                system_identifier: control.system_id,
                timeline,
                lsn: control.checkpoint.0,
            }),
            (ControlState::StoppedPrimary | ControlState::Primary | ControlState::CrashRecovery, _) => {
                Data::CrashedPrimary
            }
            (ControlState::Standby, _) => Data::Standby,
        }
    }

    /// Whether an administrator has prepared a recovery. A restore by release 0.4 has left only a `recovery.signal`.
    pub(super) fn awaits_recovery(&self) -> bool {
        // With a fault in the files, no server starts in either case.
        let is_set = |name: &str| self.cluster.read_setting(name).is_ok_and(|value| !value.is_empty());
        match (self.recovery_signal().exists(), self.data.join("backup_label").exists()) {
            (true, is_backup) => {
                is_backup || self.cluster.read_setting("restore_command") != Ok(String::new())
            }
            (false, true) => TARGETS.into_iter().any(is_set),
            (false, false) => false,
        }
    }

    /// Removes a `recovery.signal` that asks for no recovery. PostgreSQL keeps it if `standby.signal` exists too, and then fails to start
    /// as a primary.
    pub(super) fn remove_idle_signal(&self) -> Result<(), String> {
        let path = self.recovery_signal();
        // No server starts while it is not known whether the data is a backup.
        file::exists(&self.data.join("backup_label"))?;
        if !file::exists(&path)? || (self.awaits_recovery() && !lineage::is_restored(&self.data)) {
            return Ok(());
        }
        eprintln!("{} is removed, because no recovery from an archive is set up", path.display());
        DatalessFile.remove(&path).map_err(with_path(&path))
    }

    /// SAFE-13: a standby fetches the history of restored data as soon as that data runs. At its next start, PostgreSQL would head for that
    /// timeline, and either fail or leave out its own later WAL. A standby fetches a history again if it needs it.
    fn remove_foreign_histories(&self) -> Result<(), String> {
        // Data whose WAL cannot be read does not start, and the start says why.
        let foreign = ForeignHistories(lineage::foreign_histories(&self.data).unwrap_or_default());
        // A base backup gets its WAL only during its recovery.
        if foreign.0.is_empty() || file::exists(&self.data.join("backup_label"))? || self.awaits_recovery() {
            return Ok(());
        }
        for path in &foreign.0 {
            eprintln!("{} is removed, because this replica has never been on that timeline", path.display());
            foreign.remove(path).map_err(with_path(path))?;
        }
        Ok(())
    }

    pub(super) fn recovery_signal(&self) -> PathBuf {
        self.data.join("recovery.signal")
    }

    /// Returns when the process of the server exists. Its settings must not let commits end.
    pub(super) fn start(&self, how: Start, me: HostId) -> Result<(), String> {
        let _unchanged = self.lock()?;
        self.remove_foreign_histories()?;
        self.remove_idle_signal()?;
        guard::forget_copied_settings(self)?;
        // The command line wins in any case.
        drop(guard::switch_name(self, false));
        let mut settings = vec![format!("cluster_name={}", standby_name(me))];
        let fixed = relied::FIXED.iter().map(|(name, value)| format!("{name}={value}"));
        if how != Start::HandedOver {
            settings.extend(self.corrections());
        }
        // Only a start as a primary keeps the rows of unlogged tables, and can lower a setting such as `max_connections`. The data may
        // have been exchanged before the lock. SAFE-13: no commit may end before the keeper has looked at the server.
        let resumes = how == Start::Resume
            && matches!(self.stopped_data(), Data::StoppedPrimary(_))
            && self.holds_commits_back()?;
        if how == Start::Recovery {
            if !self.holds_commits_back()? {
                return Err(
                    "a file overrides Palisade's `synchronous_standby_names`. Remove that line".to_owned()
                );
            }
            // The administrator's file may belong to root, which PostgreSQL accepts.
            if !self.recovery_signal().exists() {
                File::create_new(self.recovery_signal()).map_err(with_path(&self.recovery_signal()))?;
            }
            // The start of the workload is the order to accept writes at the target.
            settings.push("recovery_target_action=promote".to_owned());
        } else {
            settings.extend(fixed);
        }
        if resumes || how == Start::Recovery {
            ServerMarkerFiles.remove(&self.standby_signal()).map_err(with_path(&self.standby_signal()))?;
        } else {
            self.make_standby()?;
        }
        if !resumes && how != Start::HandedOver {
            settings.extend(self.minimums()?);
        }
        self.launch(&settings)
    }

    /// The settings on which the replicas rely, and which the files have lost.
    fn corrections(&self) -> impl Iterator<Item = String> {
        let is_broken = |(name, _): &(&str, &str)| {
            self.cluster.read_setting(name).is_ok_and(|value| relied::forbids(name, &value))
        };
        relied::AT_START.into_iter().filter(is_broken).map(|(name, value)| format!("{name}={value}"))
    }

    /// The settings that must be as high as on the primary that wrote the data, and are lower.
    fn minimums(&self) -> Result<Vec<String>, String> {
        let mut settings = Vec::new();
        // The start shows why the control file cannot be read.
        for (name, minimum) in self
            .cluster
            .read_control_data(&self.data)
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
        let folder = File::open(&self.config).map_err(with_path(&self.config))?;
        folder.lock_shared().map_err(with_path(&self.config))?;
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
                    return Err(self.cluster.last_error(&self.data).unwrap_or_else(|| why.into()));
                }
            }
        }
        Ok(())
    }
}
