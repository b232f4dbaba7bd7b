//! One PostgreSQL cluster of Debian: its folders, its processes, and the settings that Palisade needs there.
//!
//! The server always starts as a standby: without `standby.signal`, a former primary would accept writes at once, and its copy would differ
//! from the new primary's without a trace.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::copies::{
    ARCHIVE_SCRIPT, CopySettings, PGBACKREST_FILE, RESTORING_FILE, postgres_setting as setting,
};
use palisade_proto::HostId;

use crate::files::{at, output, sync_folder, write_if_changed};

/// The role by which the copies follow each other.
pub(crate) const ROLE: &str = "palisade";
/// Settings that `ALTER SYSTEM` and a copied `postgresql.auto.conf` may contain, and that only [`SETTINGS_FILE`] may set.
const OWN_SETTINGS: [&str; 3] = ["primary_conninfo", "synchronous_standby_names", "primary_slot_name"];
const SETTINGS_FILE: &str = "conf.d/palisade.conf";
const HBA_BEGIN: &str =
    "# Palisade: logins of the other copies. The agent writes the lines up to \"Palisade: end\".";
const HBA_END: &str = "# Palisade: end";

/// The log goes to the repository at least so often. Each time takes 16 MiB of the 1 GB that is kept for a standby that returns.
const ARCHIVE_TIMEOUT_S: u32 = 240;
/// How often the process of a server that starts is looked for.
const START_LOOK: Duration = Duration::from_millis(10);
/// The name of a standby that does not exist. The commits of a server that the agent has not promoted wait for it.
const NOBODY: &str = "palisade_not_promoted";
/// The name of another one, for which PostgreSQL waits while the keeper tests its settings.
pub(super) const TEST: &str = "palisade_test";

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

/// The cluster, as `pg_lsclusters` describes it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) version: String,
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) data: PathBuf,
    pub(crate) config: PathBuf,
    programs: PathBuf,
    /// The second file with the number of the server's process, which Debian's programs read.
    pid_file: PathBuf,
}

/// The name under which the standby on this host logs in to the primary.
pub(crate) fn standby_name(host: HostId) -> String {
    format!("{ROLE}_{}", host.number())
}

impl Server {
    /// Looks for a cluster such as `15/main`.
    pub(crate) fn find(cluster: &str) -> Result<Self, String> {
        let (version, name) =
            cluster.split_once('/').ok_or_else(|| format!("{cluster}: write VERSION/NAME"))?;
        let config = Path::new("/etc/postgresql").join(version).join(name);
        let settings = fs::read_to_string(config.join("postgresql.conf")).map_err(|_| {
            format!(
                "PostgreSQL cluster {cluster} does not exist on this host. Create it with `pg_createcluster {version} {name}`"
            )
        })?;
        let usual = || format!("/var/lib/postgresql/{version}/{name}");
        Ok(Self {
            version: version.to_owned(),
            name: name.to_owned(),
            port: setting(&settings, "port").and_then(|port| port.parse().ok()).unwrap_or(5432),
            data: setting(&settings, "data_directory").unwrap_or_else(usual).into(),
            pid_file: setting(&settings, "external_pid_file").unwrap_or_default().into(),
            config,
            programs: Path::new("/usr/lib/postgresql").join(version).join("bin"),
        })
    }

    /// One of the programs that belong to this version.
    pub(crate) fn program(&self, name: &str) -> Command {
        Command::new(self.programs.join(name))
    }

    /// Whether there is any data.
    pub(crate) fn has_data(&self) -> bool {
        self.data.join("PG_VERSION").exists()
    }

    /// The process of the running server.
    pub(crate) fn pid(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data.join("postmaster.pid")).ok()?;
        let pid = Pid::from_raw(file.lines().next()?.trim().parse().ok()?);
        // The file stays after a crash, and its number may belong to another program then.
        let program = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        program.trim_end().starts_with("postgres").then_some(pid)
    }

    /// Kills what a server has left that was killed itself. PostgreSQL does not start beside these processes.
    pub(crate) fn end_orphans(&self) {
        if self.pid().is_none() {
            self.kill();
            // Another process can have the number in these files by now. PostgreSQL or `pg_ctlcluster` would take it for a server.
            for file in [&self.data.join("postmaster.pid"), &self.pid_file] {
                drop(fs::remove_file(file));
            }
        }
    }

    /// Kills the server with all its processes.
    pub(crate) fn kill(&self) {
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let name = entry.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse().ok()).map(Pid::from_raw) else {
                continue;
            };
            let comm = fs::read_to_string(entry.path().join("comm"));
            let is_postgres = comm.is_ok_and(|comm| comm.starts_with("postgres"));
            if is_postgres && fs::read_link(entry.path().join("cwd")).is_ok_and(|folder| folder == self.data)
            {
                // It may have ended by itself.
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
    }

    /// Whether the running server accepts writes, or is about to. PostgreSQL removes the file when a promotion begins.
    pub(crate) fn is_primary(&self) -> bool {
        self.pid().is_some() && !self.standby_signal().exists()
    }

    fn standby_signal(&self) -> PathBuf {
        self.data.join("standby.signal")
    }

    /// Starts the server as a standby, and returns when its process exists.
    pub(crate) fn start(&self) -> Result<(), String> {
        // `palisade restore` locks this folder while it exchanges the data.
        let folder = File::open(&self.config).map_err(at(&self.config))?;
        folder.lock_shared().map_err(at(&self.config))?;
        File::create(self.standby_signal())
            .and_then(|file| file.sync_all())
            .map_err(at(&self.standby_signal()))?;
        sync_folder(&self.data)?;
        self.forget_foreign_settings()?;
        let (sender, ended) = channel();
        let server = self.clone();
        // Debian's program returns half a second or more after the server answers.
        std::thread::spawn(move || drop(sender.send(server.control("start", &[]))));
        while self.pid().is_none() {
            match ended.recv_timeout(START_LOOK) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err("pg_ctlcluster has crashed".to_owned()),
                Ok(done) => return done,
            }
        }
        Ok(())
    }

    /// Stops the server. Sessions are ended, and standbys receive all writes first.
    pub(crate) fn stop(&self) -> Result<(), String> {
        if self.pid().is_none() {
            return Ok(());
        }
        self.control("stop", &["--mode", "fast"])
    }

    fn control(&self, action: &str, options: &[&str]) -> Result<(), String> {
        let mut command = Command::new("pg_ctlcluster");
        command.args(["--skip-systemctl-redirect", &self.version, &self.name, action]).args(options);
        output(&mut command).map(drop)
    }

    /// Writes the settings of this copy, and has a running server read them.
    pub(crate) fn configure(
        &self,
        settings: &CopySettings,
        primary: Option<HostId>,
        waits_for: &WaitsFor,
    ) -> Result<(), String> {
        let host = primary.and_then(|host| settings.hosts.get(&host));
        let login = host.map(|host| self.login(&host.address.to_string(), &standby_name(settings.me)));
        self.write_password(settings)?;
        let text = text(login.as_deref(), waits_for) + &self.archiving(settings);
        write_if_changed(&self.config.join(SETTINGS_FILE), &text, 0o600)?;
        self.allow_logins(settings)?;
        match self.pid() {
            Some(pid) => {
                kill(pid, Signal::SIGHUP).map_err(|error| format!("cannot reload PostgreSQL: {error}"))
            }
            None => Ok(()),
        }
    }

    /// The settings by which PostgreSQL sends its log to the repository of a backup.
    fn archiving(&self, settings: &CopySettings) -> String {
        let Some(backup) = &settings.archive else {
            // `archive_mode` stays on until the next start, and without a command the log would fill the disk.
            let old = fs::read_to_string(self.config.join(SETTINGS_FILE)).unwrap_or_default();
            let still_archives = setting(&old, "archive_command").is_some() && self.pid().is_some();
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

    /// What the settings say that PostgreSQL waits for.
    pub(super) fn configured(&self, settings: &CopySettings) -> WaitsFor {
        let text = fs::read_to_string(self.config.join(SETTINGS_FILE)).unwrap_or_default();
        let names = setting(&text, "synchronous_standby_names").unwrap_or_else(|| NOBODY.to_owned());
        if names.contains(NOBODY) {
            return WaitsFor::NotPromoted;
        }
        let hosts = settings.hosts.keys().copied();
        let hosts = hosts.filter(|host| has_word(&names, &standby_name(*host))).collect();
        if has_word(&names, TEST) { WaitsFor::Test(hosts) } else { WaitsFor::Hosts(hosts) }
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
        self.config.join("palisade.pass")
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

    /// `pg_rewind` and `pg_basebackup` bring the `postgresql.auto.conf` of the other host, which would win over our settings.
    fn forget_foreign_settings(&self) -> Result<(), String> {
        let path = self.data.join("postgresql.auto.conf");
        let Ok(old) = fs::read_to_string(&path) else { return Ok(()) };
        let is_own = |line: &&str| {
            let name = line.split('=').next().unwrap_or_default().trim();
            !OWN_SETTINGS.contains(&name)
        };
        let kept: String = old.lines().filter(is_own).map(|line| format!("{line}\n")).collect();
        write_if_changed(&path, &kept, 0o600)
    }
}

fn has_word(text: &str, word: &str) -> bool {
    text.split(|end: char| !end.is_ascii_alphanumeric() && end != '_').any(|one| one == word)
}

fn text(login: Option<&str>, waits_for: &WaitsFor) -> String {
    let of = |hosts: &[HostId]| hosts.iter().map(|host| standby_name(*host)).collect::<Vec<_>>();
    let names = match waits_for {
        WaitsFor::NotPromoted => vec![NOBODY.to_owned()],
        WaitsFor::Hosts(hosts) => of(hosts),
        WaitsFor::Test(hosts) => [of(hosts), vec![TEST.to_owned()]].concat(),
    };
    let names = match names.len() {
        0 => String::new(),
        count => format!("FIRST {count} ({})", names.join(", ")),
    };
    let login = login.unwrap_or_default();
    format!(
        "# Written by the Palisade agent, which overwrites all changes.\n\
         listen_addresses = '*'\n\
         wal_log_hints = on\n\
         recovery_init_sync_method = syncfs\n\
         wal_keep_size = '1GB'\n\
         wal_retrieve_retry_interval = '100ms'\n\
         primary_conninfo = '{login}'\n\
         synchronous_standby_names = '{names}'\n"
    )
}
