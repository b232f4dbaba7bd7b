//! The files in which Palisade tells PostgreSQL which primary to follow, which standbys to wait for, and whom to let in.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use palisade_client::copies::CopySettings;
use palisade_postgres::files::{
    ARCHIVE_SCRIPT, COPY_PASSWORD_FILE, PGBACKREST_FILE, RESTORING_FILE, SETTINGS_FILE,
};
use palisade_proto::HostId;

use super::retention::USUAL_MIB;
use super::server::{ROLE, Server, standby_name};
use crate::files::{at, write_if_changed};

pub(super) const HBA_BEGIN: &str =
    "# Palisade: logins of the other copies. The agent writes the lines up to \"Palisade: end\".";
pub(super) const HBA_END: &str = "# Palisade: end";

/// The log goes to the repository at least so often. Each time begins a new file of 16 MiB, which is kept for a standby that returns.
const ARCHIVE_TIMEOUT_S: u32 = 240;
/// The name of a standby that does not exist. The commits of a server that the agent has not promoted wait for it.
const NOBODY: &str = "palisade_not_promoted";
/// The name of another one, for which PostgreSQL waits while the keeper tests its settings.
pub(super) const TEST: &str = "palisade_test";
/// The name of a third one. It marks a list of standbys that do not count, of which `synchronous_strict` wants one to have each write.
const STRICT: &str = "palisade_strict";

/// The standbys that must have a write before PostgreSQL acknowledges it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WaitsFor {
    /// A standby that does not exist: the agent has not promoted this server, so its commits must not end.
    NotPromoted,
    /// All of these hosts.
    Hosts(Vec<HostId>),
    /// All of these hosts, and the test.
    Test(Vec<HostId>),
}

impl WaitsFor {
    /// The value of `synchronous_standby_names`.
    pub(super) fn names(&self, settings: &CopySettings) -> String {
        let all = |hosts: &[HostId], more: Option<&str>| {
            let names: Vec<String> =
                hosts.iter().copied().map(standby_name).chain(more.map(str::to_owned)).collect();
            format!("FIRST {} ({})", names.len(), names.join(", "))
        };
        match self {
            Self::NotPromoted => all(&[], Some(NOBODY)),
            Self::Test(hosts) => all(hosts, Some(TEST)),
            Self::Hosts(hosts) if !hosts.is_empty() => all(hosts, None),
            Self::Hosts(_) if settings.is_strict => {
                let others = settings.hosts.keys().copied().filter(|host| *host != settings.me);
                let names: Vec<String> = others.map(standby_name).chain([STRICT.to_owned()]).collect();
                format!("ANY 1 ({})", names.join(", "))
            }
            Self::Hosts(_) => String::new(),
        }
    }

    fn read(names: &str, settings: &CopySettings) -> Self {
        let has = |word: &str| names.split([' ', ',', '(', ')']).any(|one| one == word);
        let hosts = settings.hosts.keys().copied().filter(|host| has(&standby_name(*host)) && !has(STRICT));
        match (has(NOBODY), has(TEST)) {
            (true, _) => Self::NotPromoted,
            (false, true) => Self::Test(hosts.collect()),
            (false, false) => Self::Hosts(hosts.collect()),
        }
    }
}

impl Server {
    /// Writes the settings of this copy, and has a running server read them.
    pub(crate) fn configure(
        &self,
        settings: &CopySettings,
        primary: Option<HostId>,
        waits_for: &WaitsFor,
    ) -> Result<(), String> {
        let primary = primary.filter(|_| !self.is_on_trial.load(Ordering::Relaxed));
        let login = primary.and_then(|host| self.standby_login(settings, host));
        self.write_password(settings)?;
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
            waits_for.names(settings),
            self.archiving(settings)
        );
        write_if_changed(&self.config.join(SETTINGS_FILE), &text, 0o600)?;
        self.allow_logins(settings)?;
        self.reload()
    }

    /// Follows the primary on this host from now on.
    ///
    /// SAFE-13: a copy that may be ahead of a new primary is on trial. It does not connect until its WAL was compared with the primary's.
    /// PostgreSQL itself would take the copy's first report for a confirmation of commits. And if two hosts were promoted at the same
    /// position, their timelines have the same number, so the copy would overwrite its own WAL and go on with other data.
    pub(super) fn follow(
        &self,
        settings: &CopySettings,
        primary: HostId,
        may_be_ahead: bool,
    ) -> Result<(), String> {
        let is_new = self.written("primary_conninfo") != self.standby_login(settings, primary);
        self.is_on_trial.store(may_be_ahead && is_new, Ordering::Relaxed);
        self.configure(settings, Some(primary), &WaitsFor::NotPromoted)
    }

    fn standby_login(&self, settings: &CopySettings, primary: HostId) -> Option<String> {
        Some(self.login(&settings.hosts.get(&primary)?.address.to_string(), &standby_name(settings.me)))
    }

    /// The value that [`Server::configure`] has written for a setting, which need not be in effect.
    pub(super) fn written(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.config.join(SETTINGS_FILE)).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))?;
        Some(value.trim_matches('\'').to_owned())
    }

    pub(super) fn kept_wal_mib(&self) -> u64 {
        let written = || self.written("wal_keep_size")?.strip_suffix("MB")?.parse().ok();
        Some(self.kept_wal_mib.load(Ordering::Relaxed))
            .filter(|mib| *mib > 0)
            .or_else(written)
            .unwrap_or(USUAL_MIB)
    }

    /// What the last keeper has told PostgreSQL to wait for.
    pub(super) fn configured(&self, settings: &CopySettings) -> WaitsFor {
        self.written("synchronous_standby_names")
            .map_or(WaitsFor::NotPromoted, |names| WaitsFor::read(&names, settings))
    }

    /// Whether a server that starts now lets no commit end, whatever other files say.
    pub(super) fn holds_commits_back(&self) -> Result<bool, String> {
        Ok(self.cluster.setting("synchronous_standby_names")?.contains(NOBODY))
    }

    /// The settings by which PostgreSQL sends its log to the repository of a backup.
    fn archiving(&self, settings: &CopySettings) -> String {
        let Some(backup) = &settings.archive else {
            // `archive_mode` stays on until the next start, and without a command the log would fill the disk.
            let still_archives = self.written("archive_command").is_some() && self.pid().is_some();
            return if still_archives { "archive_command = 'true'\n".to_owned() } else { String::new() };
        };
        let [restoring, config, script] = [RESTORING_FILE, PGBACKREST_FILE, ARCHIVE_SCRIPT]
            .map(|name| self.config.join(name).display().to_string());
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
    pub(crate) fn login(&self, address: &str, name: &str) -> String {
        format!(
            "host={address} port={} dbname=postgres user={ROLE} passfile={} application_name={name} connect_timeout=3",
            self.port,
            self.password_file().display()
        )
    }

    fn password_file(&self) -> PathBuf {
        self.config.join(COPY_PASSWORD_FILE)
    }

    /// Writes the file that [`Server::login`] names.
    pub(crate) fn write_password(&self, settings: &CopySettings) -> Result<(), String> {
        write_if_changed(&self.password_file(), &format!("*:*:*:{ROLE}:{}\n", settings.password), 0o600)
    }

    /// Lets the other hosts log in, for replication and for `pg_rewind`.
    fn allow_logins(&self, settings: &CopySettings) -> Result<(), String> {
        let path = self.config.join("pg_hba.conf");
        let old = fs::read_to_string(&path).map_err(at(&path))?;
        let mut text = format!("{HBA_BEGIN}\n");
        for address in
            settings.hosts.iter().filter(|(host, _)| **host != settings.me).map(|(_, host)| host.address)
        {
            let length = if address.is_ipv4() { 32 } else { 128 };
            for database in ["replication", "postgres"] {
                let _ = writeln!(text, "host {database} {ROLE} {address}/{length} scram-sha-256");
            }
        }
        let _ = writeln!(text, "{HBA_END}");
        let mut is_own = false;
        for line in old.lines() {
            is_own |= line == HBA_BEGIN;
            if !is_own {
                let _ = writeln!(text, "{line}");
            }
            is_own &= line != HBA_END;
        }
        write_if_changed(&path, &text, 0o640)
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::copies::CopyHost;

    use super::*;

    #[test]
    fn a_new_keeper_reads_what_the_last_one_has_waited_for() {
        let [a, b, c] = [0, 1, 11].map(|number| HostId::new(number).unwrap());
        let host = CopyHost { name: String::new(), address: [10, 0, 0, 1].into() };
        let settings = |is_strict| CopySettings {
            me: a,
            hosts: [a, b, c].map(|id| (id, host.clone())).into(),
            data: String::new(),
            password: String::new(),
            reports_age: false,
            archive: None,
            machine: None,
            is_strict,
        };
        for (waits_for, is_strict, names) in [
            (WaitsFor::NotPromoted, true, "FIRST 1 (palisade_not_promoted)"),
            (WaitsFor::Hosts(vec![]), false, ""),
            (WaitsFor::Hosts(vec![]), true, "ANY 1 (palisade_1, palisade_11, palisade_strict)"),
            (WaitsFor::Hosts(vec![c]), true, "FIRST 1 (palisade_11)"),
            (WaitsFor::Test(vec![b, c]), false, "FIRST 3 (palisade_1, palisade_11, palisade_test)"),
        ] {
            assert_eq!(waits_for.names(&settings(is_strict)), names);
            assert_eq!(WaitsFor::read(names, &settings(is_strict)), waits_for);
        }
    }
}
