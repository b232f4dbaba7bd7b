//! Writes the files that tell PostgreSQL which primary to follow, which standbys to wait for, and which hosts
//! may log in.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. It remembers
//! what it has written, and restores these files if someone else changes them.

use std::fmt::Write as _;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;

use palisade_client::replication::ReplicaSettings;
use palisade_os::sync::lock;
use palisade_postgres::files::{
    ARCHIVE_SCRIPT, LEGACY_PGBACKREST_FILE, REPLICATION_PASSWORD_FILE, RESTORING_MARKER, SETTINGS_FILE,
};
use palisade_proto::HostId;

use super::server::{LocalServer, REPLICATION_ROLE, standby_name};
use super::session::LocalSession;
use super::wal_retention::DEFAULT_KEEP_MIB;
use crate::files::{with_path, write_if_changed};

pub(super) const HBA_BEGIN: &str =
    "# Palisade: logins of the other copies. The agent writes the lines up to \"Palisade: end\".";
pub(super) const HBA_END: &str = "# Palisade: end";

/// WAL is archived at least this often. The interval is long, because each forced archiving starts a new 16
/// MiB segment, which also has to be retained for an absent standby.
const ARCHIVE_TIMEOUT_S: u32 = 240;
/// An `archive_command` that discards the WAL. It is used after the backup was removed from Palisade's
/// configuration. `archive_mode` stays on until the next start, and without a command the WAL would fill the
/// disk.
const DISCARD_WAL_SETTING: &str = "archive_command = 'true'\n";
/// A dummy standby that never connects. The commits of a server that the agent has not promoted wait for it.
const NOT_PROMOTED_STANDBY_NAME: &str = "palisade_not_promoted";
/// A dummy standby that commits wait for while the keeper tests the settings (see `sync_gate.rs`).
pub(super) const TEST_STANDBY_NAME: &str = "palisade_test";
/// A dummy standby that is listed when `synchronous_strict` is set and no standby is synchronous. Any one of
/// the other hosts may then confirm a commit, and this name distinguishes that list from a list of
/// synchronous standbys.
const STRICT_STANDBY_NAME: &str = "palisade_strict";

/// The standbys that must have a write before PostgreSQL acknowledges it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SyncStandbys {
    /// Only a dummy standby. The agent has not promoted this server, so its commits must not complete.
    NotPromoted,
    /// All of these hosts.
    Hosts(Vec<HostId>),
    /// All of these hosts, and [`TEST_STANDBY_NAME`].
    HostsAndTestStandby(Vec<HostId>),
}

/// The content that the keeper wants its files to have.
#[derive(Debug, Default)]
pub(super) struct DesiredSettings {
    /// The text of [`SETTINGS_FILE`], and the settings from which the other files are generated. `None` until
    /// this keeper has written them.
    files: Option<(String, ReplicaSettings)>,
    edit: Option<ExternalEdit>,
}

/// A change that someone else has made to one of the keeper's files.
#[derive(Debug)]
pub(super) struct ExternalEdit {
    pub(super) file: PathBuf,
    /// Whether commits may have completed without the standbys because of it.
    pub(super) affects_sync_commit: bool,
}

impl SyncStandbys {
    /// The value of `synchronous_standby_names`.
    pub(super) fn setting_value(&self, settings: &ReplicaSettings) -> String {
        let wait_for_all = |hosts: &[HostId], dummy_standby: Option<&str>| {
            let names: Vec<String> =
                hosts.iter().copied().map(standby_name).chain(dummy_standby.map(str::to_owned)).collect();
            format!("FIRST {} ({})", names.len(), names.join(", "))
        };
        match self {
            Self::NotPromoted => wait_for_all(&[], Some(NOT_PROMOTED_STANDBY_NAME)),
            Self::HostsAndTestStandby(hosts) => wait_for_all(hosts, Some(TEST_STANDBY_NAME)),
            Self::Hosts(hosts) if !hosts.is_empty() => wait_for_all(hosts, None),
            Self::Hosts(_) if settings.is_synchronous_strict => {
                let others = settings.hosts.keys().copied().filter(|host| *host != settings.local_host);
                let names: Vec<String> =
                    others.map(standby_name).chain([STRICT_STANDBY_NAME.to_owned()]).collect();
                format!("ANY 1 ({})", names.join(", "))
            }
            Self::Hosts(_) => String::new(),
        }
    }

    /// Parses a value of `synchronous_standby_names`.
    pub(super) fn read(names: &str, settings: &ReplicaSettings) -> Self {
        let contains = |word: &str| names.split([' ', ',', '(', ')']).any(|token| token == word);
        let hosts = settings
            .hosts
            .keys()
            .copied()
            .filter(|host| contains(&standby_name(*host)) && !contains(STRICT_STANDBY_NAME));
        if contains(NOT_PROMOTED_STANDBY_NAME) {
            Self::NotPromoted
        } else if contains(TEST_STANDBY_NAME) {
            Self::HostsAndTestStandby(hosts.collect())
        } else {
            Self::Hosts(hosts.collect())
        }
    }
}

impl LocalServer {
    /// Writes the settings of this replica, and makes a running server reload them.
    pub(crate) fn configure(
        &self,
        settings: &ReplicaSettings,
        primary: Option<HostId>,
        sync_standbys: &SyncStandbys,
    ) -> Result<(), String> {
        let conninfo = primary.and_then(|host| self.primary_conninfo(settings, host));
        let text = format!(
            "# Written by the Palisade agent, which overwrites all changes.\n\
             listen_addresses = '*'\n\
             wal_log_hints = on\n\
             recovery_init_sync_method = syncfs\n\
             wal_keep_size = '{}MB'\n\
             wal_retrieve_retry_interval = '100ms'\n\
             primary_conninfo = '{}'\n\
             synchronous_standby_names = '{}'\n\
             {}",
            self.kept_wal_mib(),
            conninfo.unwrap_or_default(),
            sync_standbys.setting_value(settings),
            self.archive_settings(settings)
        );
        // An external edit has to be recorded before it is overwritten.
        self.detect_external_edit();
        self.write_files(&text, settings)
    }

    /// Writes the keeper's files again if one of them was changed or deleted.
    pub(super) fn rewrite_changed_files(&self) -> Result<(), String> {
        self.detect_external_edit().map_or(Ok(()), |(text, settings)| self.write_files(&text, &settings))
    }

    /// Returns the external edit that was detected since the last call, if any.
    pub(super) fn take_external_edit(&self) -> Option<ExternalEdit> {
        self.lock_desired().edit.take()
    }

    /// Checks the keeper's files for an external edit. If there is one, records it and returns the desired
    /// content.
    fn detect_external_edit(&self) -> Option<(String, ReplicaSettings)> {
        let (text, settings) = self.lock_desired().files.clone()?;
        // A file that cannot be read counts as edited, and writing it anew reports the failure.
        let read = |path: &PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let settings_path = self.config_folder.join(SETTINGS_FILE);
        let hba_path = self.config_folder.join("pg_hba.conf");
        let actual_text = read(&settings_path);
        let rules = read(&hba_path);
        // An empty pg_hba.conf is left alone, because an editor truncates the file before it writes.
        let file = if actual_text != text {
            settings_path
        } else if read(&self.password_file()) != password_line(&settings) {
            self.password_file()
        } else if !rules.is_empty() && !rules.contains(&login_rules(&settings)) {
            hba_path
        } else {
            return None;
        };

        let is_sync_setting = |line: &&str| line.to_lowercase().contains("synchronous_");
        let affects_sync_commit =
            actual_text.lines().filter(is_sync_setting).ne(text.lines().filter(is_sync_setting));
        let edit = &mut self.lock_desired().edit;
        // An unreported edit that affects commits must not be replaced by a harmless one.
        if !edit.as_ref().is_some_and(|earlier| earlier.affects_sync_commit) {
            *edit = Some(ExternalEdit { file, affects_sync_commit });
        }
        Some((text, settings))
    }

    fn write_files(&self, text: &str, settings: &ReplicaSettings) -> Result<(), String> {
        self.write_password(settings)?;
        let path = self.config_folder.join(SETTINGS_FILE);
        path.parent().map_or(Ok(()), fs::create_dir_all).map_err(with_path(&path))?;
        write_if_changed(&path, text, 0o600)?;
        self.lock_desired().files = Some((text.to_owned(), settings.clone()));
        self.allow_logins(settings).and(self.reload())
    }

    fn lock_desired(&self) -> MutexGuard<'_, DesiredSettings> {
        lock(&self.desired_settings)
    }

    /// Returns the host that the server is configured to follow.
    pub(super) fn configured_primary(&self, settings: &ReplicaSettings) -> Option<HostId> {
        let conninfo = self.desired_value("primary_conninfo")?;
        settings
            .hosts
            .keys()
            .copied()
            .find(|host| self.primary_conninfo(settings, *host).as_ref() == Some(&conninfo))
    }

    /// Returns the `primary_conninfo` for following `primary`.
    ///
    /// SAFE-13: only a real standby may confirm commits. The string has no `application_name`, so the standby
    /// connects under the `cluster_name` from its command line. A server that is started with a copy of these
    /// files thus has a different name.
    fn primary_conninfo(&self, settings: &ReplicaSettings, primary: HostId) -> Option<String> {
        let name =
            if self.has_legacy_standby_name() { Some(standby_name(settings.local_host)) } else { None };
        Some(self.connection_string(settings.hosts.get(&primary)?.address, name.as_deref()))
    }

    /// Whether a standby that Palisade 0.4 started is still running. Such a standby gets its name from
    /// `application_name` in `primary_conninfo`, which therefore has to stay until the standby stops or
    /// disconnects.
    pub(super) fn has_legacy_standby_name(&self) -> bool {
        self.desired_value("primary_conninfo").is_some_and(|conninfo| conninfo.contains(" application_name="))
            && self.pid().is_some()
    }

    /// Returns the value that [`LocalServer::configure`] last gave a setting, which may not be in effect yet.
    /// A keeper that has not written the file yet reads the value from it.
    pub(super) fn desired_value(&self, name: &str) -> Option<String> {
        let cached_text = self.lock_desired().files.as_ref().map(|(text, _)| text.clone());
        let text = cached_text.or_else(|| fs::read_to_string(self.config_folder.join(SETTINGS_FILE)).ok())?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))?;
        Some(value.trim_matches('\'').to_owned())
    }

    pub(super) fn kept_wal_mib(&self) -> u64 {
        let chosen_mib = self.kept_wal_mib.load(Ordering::Relaxed);
        if chosen_mib > 0 {
            return chosen_mib;
        }
        let written_mib =
            self.desired_value("wal_keep_size").and_then(|value| value.strip_suffix("MB")?.parse().ok());
        written_mib.unwrap_or(DEFAULT_KEEP_MIB)
    }

    /// Returns the standbys that the running server waits for. The settings file is used if the server cannot
    /// be asked.
    pub(super) fn configured_sync_standbys(&self, settings: &ReplicaSettings) -> SyncStandbys {
        let name = "synchronous_standby_names";
        let live_value = LocalSession::open(self, REPLICATION_ROLE)
            .and_then(|mut session| session.query_value(&format!("show {name}")));
        // If the keeper's file says that the server was never promoted, trust the file unless the live value
        // lists Palisade's standbys. Otherwise an administrator who promotes the server and overrides the
        // setting with `ALTER SYSTEM` would make it look like a primary that the agent has promoted.
        match self.desired_value(name) {
            Some(names)
                if names.contains(NOT_PROMOTED_STANDBY_NAME)
                    && !live_value.as_ref().is_ok_and(|live_value| live_value.contains(REPLICATION_ROLE)) =>
            {
                SyncStandbys::NotPromoted
            }
            names => SyncStandbys::read(&live_value.ok().or(names).unwrap_or_default(), settings),
        }
    }

    /// Whether a server that started now would block all commits, taking all configuration files into
    /// account.
    pub(super) fn would_block_commits(&self) -> Result<bool, String> {
        Ok(self.cluster.read_setting("synchronous_standby_names")?.contains(NOT_PROMOTED_STANDBY_NAME))
    }

    /// Returns the settings that make PostgreSQL archive its WAL to the repository of a Palisade backup.
    fn archive_settings(&self, settings: &ReplicaSettings) -> String {
        let Some(backup) = &settings.wal_archive_backup else {
            let still_archives = self.desired_value("archive_command").is_some() && self.pid().is_some();
            return if still_archives { DISCARD_WAL_SETTING.to_owned() } else { String::new() };
        };

        let [restoring, config, script] = [RESTORING_MARKER, LEGACY_PGBACKREST_FILE, ARCHIVE_SCRIPT]
            .map(|name| self.config_folder.join(name).display().to_string());
        let mut archive_command = format!("pgbackrest --config={config} --stanza={backup} archive-push %p");
        if let Some(machine) = &settings.machine {
            archive_command =
                format!("if test -e {script}; then sh {script} {machine} %p; else {archive_command}; fi");
        }
        format!(
            "archive_mode = on\n\
             archive_timeout = {ARCHIVE_TIMEOUT_S}\n\
             archive_command = 'test ! -e {restoring} && {archive_command}'\n"
        )
    }

    /// Returns the connection string with which PostgreSQL's programs reach the server on another host. The
    /// password is in a file, because every user can read the arguments of a process, and PostgreSQL logs
    /// changed settings.
    pub(crate) fn connection_string(&self, address: IpAddr, name: Option<&str>) -> String {
        let name = name.map(|name| format!(" application_name={name}")).unwrap_or_default();
        format!(
            "host={address} port={} dbname=postgres user={REPLICATION_ROLE} passfile={}{name} connect_timeout=3",
            self.port,
            self.password_file().display()
        )
    }

    fn password_file(&self) -> PathBuf {
        self.config_folder.join(REPLICATION_PASSWORD_FILE)
    }

    /// Writes the password file that [`LocalServer::connection_string`] refers to.
    pub(crate) fn write_password(&self, settings: &ReplicaSettings) -> Result<(), String> {
        write_if_changed(&self.password_file(), &password_line(settings), 0o600)
    }

    /// Whether PostgreSQL archives to a Palisade backup, to which the next primary sends any missing WAL.
    pub(super) fn uses_palisade_archive(&self) -> bool {
        self.desired_value("archive_command").is_some_and(|command| command.contains("archive-push"))
    }

    /// Removes [`DISCARD_WAL_SETTING`] from the settings, so that it does not override an administrator's own
    /// `archive_command`.
    pub(super) fn stop_discarding_wal(&self) -> Result<(), String> {
        let Some((text, settings)) = self.lock_desired().files.clone() else { return Ok(()) };
        text.strip_suffix(DISCARD_WAL_SETTING).map_or(Ok(()), |rest| self.write_files(rest, &settings))
    }

    /// Lets the other hosts log in, for replication and for `pg_rewind`.
    fn allow_logins(&self, settings: &ReplicaSettings) -> Result<(), String> {
        let path = self.config_folder.join("pg_hba.conf");
        let old = fs::read_to_string(&path).map_err(with_path(&path))?;
        write_if_changed(&path, &(login_rules(settings) + &without_login_rules(&old)), 0o640)
    }
}

fn password_line(settings: &ReplicaSettings) -> String {
    format!("*:*:*:{REPLICATION_ROLE}:{}\n", settings.password)
}

/// Returns the block that the keeper adds to `pg_hba.conf`.
fn login_rules(settings: &ReplicaSettings) -> String {
    let mut text = format!("{HBA_BEGIN}\n");
    for address in
        settings.hosts.iter().filter(|(host, _)| **host != settings.local_host).map(|(_, host)| host.address)
    {
        let prefix_length = if address.is_ipv4() { 32 } else { 128 };
        for database in ["replication", "postgres"] {
            let _ =
                writeln!(text, "host {database} {REPLICATION_ROLE} {address}/{prefix_length} scram-sha-256");
        }
    }
    format!("{text}{HBA_END}\n")
}

/// Removes the keeper's lines from `pg_hba.conf`. The administrator's lines are kept, even inside the
/// keeper's block or after a block that has lost its end marker.
pub(super) fn without_login_rules(text: &str) -> String {
    let mut is_in_block = false;
    let mut kept = String::new();
    for line in text.lines() {
        if line == HBA_BEGIN || line == HBA_END {
            is_in_block = line == HBA_BEGIN;
            continue;
        }
        let is_keeper_rule = is_in_block && line.split_whitespace().nth(2) == Some(REPLICATION_ROLE);
        if !is_keeper_rule {
            kept.extend([line, "\n"]);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use palisade_client::replication::ReplicaHost;

    use super::*;

    #[test]
    fn an_administrators_rules_survive_any_edit_of_the_block() {
        let palisade_rule = "host postgres palisade 10.0.0.2/32 scram-sha-256";
        let admin_rule = "host all app all md5\n";
        for text in [
            format!("{HBA_BEGIN}\r\n{palisade_rule}\r\n{HBA_END}\r\n{admin_rule}"),
            format!("{HBA_BEGIN}\n{admin_rule}{palisade_rule}\n{HBA_END}\n"),
            format!("{HBA_BEGIN}\n{palisade_rule}\n{admin_rule}"),
        ] {
            assert_eq!(without_login_rules(&text), admin_rule, "{text}");
        }
    }

    #[test]
    fn sync_standbys_survive_a_round_trip_through_the_setting() {
        let [a, b, c] = [0, 1, 11].map(|number| HostId::new(number).unwrap());
        let host = ReplicaHost { name: String::new(), address: [10, 0, 0, 1].into() };
        let settings = |is_strict| ReplicaSettings {
            hang_timeout_ms: None,
            local_host: a,
            hosts: [a, b, c].map(|id| (id, host.clone())).into(),
            data_locator: String::new(),
            password: String::new(),
            reports_data_age: false,
            wal_archive_backup: None,
            machine: None,
            is_synchronous_strict: is_strict,
            supports_ask_others: true,
        };
        for (sync_standbys, is_strict, names) in [
            (SyncStandbys::NotPromoted, true, "FIRST 1 (palisade_not_promoted)"),
            (SyncStandbys::Hosts(vec![]), false, ""),
            (SyncStandbys::Hosts(vec![]), true, "ANY 1 (palisade_1, palisade_11, palisade_strict)"),
            (SyncStandbys::Hosts(vec![c]), true, "FIRST 1 (palisade_11)"),
            (
                SyncStandbys::HostsAndTestStandby(vec![b, c]),
                false,
                "FIRST 3 (palisade_1, palisade_11, palisade_test)",
            ),
        ] {
            assert_eq!(sync_standbys.setting_value(&settings(is_strict)), names);
            assert_eq!(SyncStandbys::read(names, &settings(is_strict)), sync_standbys);
        }
    }
}
