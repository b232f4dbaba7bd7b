//! The files in which Palisade tells PostgreSQL which primary to follow, which standbys to wait for, and whom to let in.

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

/// The log goes to the repository at least so often. Each time begins a new file of 16 MiB, which is kept for a standby that returns.
const ARCHIVE_TIMEOUT_S: u32 = 240;
/// After its backup was removed, `archive_mode` stays on until the next start, and without a command the log would fill the disk.
const DISCARD_WAL: &str = "archive_command = 'true'\n";
/// The name of a standby that does not exist. The commits of a server that the agent has not promoted wait for it.
const NOBODY: &str = "palisade_not_promoted";
/// The name of another one, for which PostgreSQL waits while the keeper tests its settings.
pub(super) const TEST_STANDBY_NAME: &str = "palisade_test";
/// The name of a third one. It marks a list of standbys that do not count, of which `synchronous_strict` wants one to have each write.
const STRICT: &str = "palisade_strict";

/// The standbys that must have a write before PostgreSQL acknowledges it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SyncStandbys {
    /// A standby that does not exist: the agent has not promoted this server, so its commits must not end.
    NotPromoted,
    /// All of these hosts.
    Hosts(Vec<HostId>),
    /// All of these hosts, and the test.
    HostsAndTestStandby(Vec<HostId>),
}

/// What the keeper wants in its files.
#[derive(Debug, Default)]
pub(super) struct DesiredSettings {
    /// The text of [`SETTINGS_FILE`], and the settings from which the other files follow. `None`: this keeper has written nothing yet.
    files: Option<(String, ReplicaSettings)>,
    edit: Option<Edit>,
}

/// One of the keeper's files was found changed.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) file: PathBuf,
    /// Commits may have ended without the standbys.
    pub(super) affects_sync_commit: bool,
}

impl SyncStandbys {
    /// The value of `synchronous_standby_names`.
    pub(super) fn setting_value(&self, settings: &ReplicaSettings) -> String {
        let all = |hosts: &[HostId], more: Option<&str>| {
            let names: Vec<String> =
                hosts.iter().copied().map(standby_name).chain(more.map(str::to_owned)).collect();
            format!("FIRST {} ({})", names.len(), names.join(", "))
        };
        match self {
            Self::NotPromoted => all(&[], Some(NOBODY)),
            Self::HostsAndTestStandby(hosts) => all(hosts, Some(TEST_STANDBY_NAME)),
            Self::Hosts(hosts) if !hosts.is_empty() => all(hosts, None),
            Self::Hosts(_) if settings.is_synchronous_strict => {
                let others = settings.hosts.keys().copied().filter(|host| *host != settings.local_host);
                let names: Vec<String> = others.map(standby_name).chain([STRICT.to_owned()]).collect();
                format!("ANY 1 ({})", names.join(", "))
            }
            Self::Hosts(_) => String::new(),
        }
    }

    pub(super) fn read(names: &str, settings: &ReplicaSettings) -> Self {
        let has = |word: &str| names.split([' ', ',', '(', ')']).any(|one| one == word);
        let hosts = settings.hosts.keys().copied().filter(|host| has(&standby_name(*host)) && !has(STRICT));
        match (has(NOBODY), has(TEST_STANDBY_NAME)) {
            (true, _) => Self::NotPromoted,
            (false, true) => Self::HostsAndTestStandby(hosts.collect()),
            (false, false) => Self::Hosts(hosts.collect()),
        }
    }
}

impl LocalServer {
    /// Writes the settings of this copy, and has a running server read them.
    pub(crate) fn configure(
        &self,
        settings: &ReplicaSettings,
        primary: Option<HostId>,
        waits_for: &SyncStandbys,
    ) -> Result<(), String> {
        let login = primary.and_then(|host| self.standby_login(settings, host));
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
            login.unwrap_or_default(),
            waits_for.setting_value(settings),
            self.archiving(settings)
        );
        self.find_edit();
        self.write_files(&text, settings)
    }

    /// Writes the keeper's files again if one of them was changed or deleted.
    pub(super) fn rewrite_changed_files(&self) -> Result<(), String> {
        self.find_edit().map_or(Ok(()), |(text, settings)| self.write_files(&text, &settings))
    }

    /// The change that was found since the last call.
    pub(super) fn take_external_edit(&self) -> Option<Edit> {
        self.lock_wanted().edit.take()
    }

    /// Returns what the keeper wants, if its files have something else.
    fn find_edit(&self) -> Option<(String, ReplicaSettings)> {
        let (text, settings) = self.lock_wanted().files.clone()?;
        // A file that cannot be read counts as edited, and writing it anew reports the failure.
        let read = |path: &PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let (own, hba) = (self.config_folder.join(SETTINGS_FILE), self.config_folder.join("pg_hba.conf"));
        let (found, rules) = (read(&own), read(&hba));
        let file = if found != text {
            own
        } else if read(&self.password_file()) != password_line(&settings) {
            self.password_file()
        // An editor empties the file before it writes.
        } else if !rules.is_empty() && !rules.contains(&login_rules(&settings)) {
            hba
        } else {
            return None;
        };
        let is_about_waiting = |line: &&str| line.to_lowercase().contains("synchronous_");
        let differs = found.lines().filter(is_about_waiting).ne(text.lines().filter(is_about_waiting));
        let edit = &mut self.lock_wanted().edit;
        *edit = edit
            .take()
            .filter(|earlier| earlier.affects_sync_commit)
            .or(Some(Edit { file, affects_sync_commit: differs }));
        Some((text, settings))
    }

    fn write_files(&self, text: &str, settings: &ReplicaSettings) -> Result<(), String> {
        self.write_password(settings)?;
        let path = self.config_folder.join(SETTINGS_FILE);
        path.parent().map_or(Ok(()), fs::create_dir_all).map_err(with_path(&path))?;
        write_if_changed(&path, text, 0o600)?;
        self.lock_wanted().files = Some((text.to_owned(), settings.clone()));
        self.allow_logins(settings).and(self.reload())
    }

    fn lock_wanted(&self) -> MutexGuard<'_, DesiredSettings> {
        lock(&self.desired_settings)
    }

    /// The host that the settings name as the primary.
    pub(super) fn configured_primary(&self, settings: &ReplicaSettings) -> Option<HostId> {
        let login = self.desired_value("primary_conninfo")?;
        settings
            .hosts
            .keys()
            .copied()
            .find(|host| self.standby_login(settings, *host).as_ref() == Some(&login))
    }

    /// SAFE-13: it has no `application_name`, so the standby logs in under the `cluster_name` of its command line. A server that starts with
    /// a copy of these files has another name, and cannot confirm commits.
    fn standby_login(&self, settings: &ReplicaSettings, primary: HostId) -> Option<String> {
        let name = self.has_legacy_standby_name().then(|| standby_name(settings.local_host));
        Some(self.connection_string(settings.hosts.get(&primary)?.address, name.as_deref()))
    }

    /// Whether a standby that release 0.4 has started still runs. It keeps its name in the file until it stops or disconnects.
    pub(super) fn has_legacy_standby_name(&self) -> bool {
        self.desired_value("primary_conninfo").is_some_and(|login| login.contains(" application_name="))
            && self.pid().is_some()
    }

    /// The value that [`LocalServer::configure`] has last given a setting, which need not be in effect. A new keeper takes it from the file.
    pub(super) fn desired_value(&self, name: &str) -> Option<String> {
        let own = self.lock_wanted().files.as_ref().map(|(text, _)| text.clone());
        let text = own.or_else(|| fs::read_to_string(self.config_folder.join(SETTINGS_FILE)).ok())?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))?;
        Some(value.trim_matches('\'').to_owned())
    }

    pub(super) fn kept_wal_mib(&self) -> u64 {
        let written = || self.desired_value("wal_keep_size")?.strip_suffix("MB")?.parse().ok();
        Some(self.kept_wal_mib.load(Ordering::Relaxed))
            .filter(|mib| *mib > 0)
            .or_else(written)
            .unwrap_or(DEFAULT_KEEP_MIB)
    }

    /// What the running server waits for. Its file counts only if the server does not say it.
    pub(super) fn configured_sync_standbys(&self, settings: &ReplicaSettings) -> SyncStandbys {
        let name = "synchronous_standby_names";
        let shown = LocalSession::open(self, REPLICATION_ROLE)
            .and_then(|mut session| session.query_value(&format!("show {name}")));
        // An `ALTER SYSTEM` must not turn a promotion by hand into one of the agent.
        match self.desired_value(name) {
            Some(names)
                if names.contains(NOBODY)
                    && !shown.as_ref().is_ok_and(|shown| shown.contains(REPLICATION_ROLE)) =>
            {
                SyncStandbys::NotPromoted
            }
            names => SyncStandbys::read(&shown.ok().or(names).unwrap_or_default(), settings),
        }
    }

    /// Whether a server that starts now lets no commit end, whatever other files say.
    pub(super) fn would_block_commits(&self) -> Result<bool, String> {
        Ok(self.cluster.read_setting("synchronous_standby_names")?.contains(NOBODY))
    }

    /// The settings by which PostgreSQL sends its log to the repository of a backup.
    fn archiving(&self, settings: &ReplicaSettings) -> String {
        let Some(backup) = &settings.wal_archive_backup else {
            let still_archives = self.desired_value("archive_command").is_some() && self.pid().is_some();
            return if still_archives { DISCARD_WAL.to_owned() } else { String::new() };
        };
        let [restoring, config, script] = [RESTORING_MARKER, LEGACY_PGBACKREST_FILE, ARCHIVE_SCRIPT]
            .map(|name| self.config_folder.join(name).display().to_string());
        let mut send = format!("pgbackrest --config={config} --stanza={backup} archive-push %p");
        if let Some(machine) = &settings.machine {
            send = format!("if test -e {script}; then sh {script} {machine} %p; else {send}; fi");
        }
        format!(
            "archive_mode = on\n\
             archive_timeout = {ARCHIVE_TIMEOUT_S}\n\
             archive_command = 'test ! -e {restoring} && {send}'\n"
        )
    }

    /// How PostgreSQL's programs reach the server on another host. The password is in a file, because everybody can read the arguments of a
    /// process, and PostgreSQL writes a changed setting to its log.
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

    /// Writes the file that [`LocalServer::connection_string`] names.
    pub(crate) fn write_password(&self, settings: &ReplicaSettings) -> Result<(), String> {
        write_if_changed(&self.password_file(), &password_line(settings), 0o600)
    }

    /// Whether PostgreSQL archives into a backup of Palisade, to which the next primary sends what is missing.
    pub(super) fn uses_palisade_archive(&self) -> bool {
        self.desired_value("archive_command").is_some_and(|command| command.contains("archive-push"))
    }

    /// For a server with an administrator's `archive_command`, which [`DISCARD_WAL`] would override.
    pub(super) fn stop_discarding_wal(&self) -> Result<(), String> {
        let Some((text, settings)) = self.lock_wanted().files.clone() else { return Ok(()) };
        text.strip_suffix(DISCARD_WAL).map_or(Ok(()), |rest| self.write_files(rest, &settings))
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

/// The keeper's lines of `pg_hba.conf`.
fn login_rules(settings: &ReplicaSettings) -> String {
    let mut text = format!("{HBA_BEGIN}\n");
    for address in
        settings.hosts.iter().filter(|(host, _)| **host != settings.local_host).map(|(_, host)| host.address)
    {
        let length = if address.is_ipv4() { 32 } else { 128 };
        for database in ["replication", "postgres"] {
            let _ = writeln!(text, "host {database} {REPLICATION_ROLE} {address}/{length} scram-sha-256");
        }
    }
    format!("{text}{HBA_END}\n")
}

/// The administrator's lines of `pg_hba.conf`, also those between the keeper's, or after a block that has lost its end.
pub(super) fn without_login_rules(text: &str) -> String {
    let mut is_in_block = false;
    let is_foreign = |line: &&str| {
        let is_mark = [HBA_BEGIN, HBA_END].contains(line);
        is_in_block = if is_mark { *line == HBA_BEGIN } else { is_in_block };
        !(is_mark || (is_in_block && line.split_whitespace().nth(2) == Some(REPLICATION_ROLE)))
    };
    text.lines().filter(is_foreign).flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use palisade_client::replication::ReplicaHost;

    use super::*;

    #[test]
    fn an_administrators_rules_survive_any_edit_of_the_block() {
        let (ours, theirs) = ("host postgres palisade 10.0.0.2/32 scram-sha-256", "host all app all md5\n");
        for text in [
            format!("{HBA_BEGIN}\r\n{ours}\r\n{HBA_END}\r\n{theirs}"),
            format!("{HBA_BEGIN}\n{theirs}{ours}\n{HBA_END}\n"),
            format!("{HBA_BEGIN}\n{ours}\n{theirs}"),
        ] {
            assert_eq!(without_login_rules(&text), theirs, "{text}");
        }
    }

    #[test]
    fn a_new_keeper_reads_what_the_last_one_has_waited_for() {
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
        for (waits_for, is_strict, names) in [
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
            assert_eq!(waits_for.setting_value(&settings(is_strict)), names);
            assert_eq!(SyncStandbys::read(names, &settings(is_strict)), waits_for);
        }
    }
}
