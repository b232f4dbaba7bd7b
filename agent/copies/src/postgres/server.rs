//! The processes of one PostgreSQL cluster: how they start, stop and are killed.
//!
//! The server starts as a standby unless the agent has ordered writes: without `standby.signal`, a former primary would accept writes at once,
//! and its copy would differ from the new primary's without a trace.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::copies::COPY_FILE;
use palisade_os::destroy::Owner as _;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{Generated, ServerMarks};
use palisade_postgres::{Cluster, Running, State};
use palisade_proto::HostId;
use palisade_proto::copies::SyncSet;

use super::settings::Wanted;
use super::{guard, relied};
use crate::files::{at, sync_folder};
use crate::hung_disk::{self, HungDisk};

/// The role by which the copies follow each other.
pub(crate) const ROLE: &str = palisade_postgres::COPY_ROLE;
/// How often the process of a server that starts or stops is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stop is waited for, as by `pg_ctl`. The server goes on stopping afterwards.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that stops waits until each client of its replication has confirmed all WAL. Only the copies get longer than this.
const SUBSCRIBERS_TIMEOUT: Duration = Duration::from_secs(1);
/// A session that has not ended after so long hangs, for example in a file on a lost share.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// At last it waits for its archive. After this time, the next primary sends what the archive lacks.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster, as `pg_lsclusters` describes it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) cluster: Cluster,
    pub(crate) version: String,
    pub(crate) name: String,
    /// The port of the last start, which is the same on every host.
    pub(crate) port: u16,
    pub(crate) data: PathBuf,
    pub(crate) config: PathBuf,
    /// `wal_keep_size`. Zero: as the last keeper has left it.
    pub(super) kept_wal_mib: Arc<AtomicU64>,
    /// The standby does not connect to its primary yet: see [`Server::follow`].
    pub(super) is_on_trial: Arc<AtomicBool>,
    pub(super) wanted: Arc<Mutex<Wanted>>,
    /// When the primary last had no connection for this copy.
    pub(super) turned_away: Arc<Mutex<Option<Instant>>>,
}

/// The name under which the standby on this host logs in to the primary.
pub(crate) fn standby_name(host: HostId) -> String {
    format!("{ROLE}_{}", host.number())
}

impl Server {
    /// Looks for a cluster such as `15/main`.
    pub(crate) fn find(cluster: Cluster) -> Result<Self, palisade_postgres::Error> {
        let usual = cluster.usual_data();
        let (data, port) = match cluster.running() {
            Some(running) => (running.data, running.port),
            None => match cluster.setting("data_directory") {
                Ok(data) => (data.into(), configured_port(&cluster).unwrap_or_default()),
                // The keeper runs in spite of a fault in the files, so that it can report this fault.
                Err(_) if cluster.exists() && usual.join(COPY_FILE).exists() => (usual, 5432),
                Err(why) => return Err(why),
            },
        };
        Ok(Self {
            version: cluster.version.to_string(),
            name: cluster.name.clone(),
            config: cluster.config_folder(),
            port,
            data,
            cluster,
            kept_wal_mib: Arc::default(),
            is_on_trial: Arc::default(),
            wanted: Arc::default(),
            turned_away: Arc::default(),
        })
    }

    /// Takes the port from the files, as the next start does. True if it is another one.
    pub(super) fn read_port(&mut self) -> bool {
        configured_port(&self.cluster).is_some_and(|port| std::mem::replace(&mut self.port, port) != port)
    }

    /// One of the programs that belong to this version. Its messages are in English.
    pub(crate) fn program(&self, name: &str) -> Command {
        let mut program = Command::new(self.cluster.program_file(name));
        program.env_remove("LC_ALL").env_remove("LANGUAGE").env("LC_MESSAGES", "C");
        program
    }

    /// Whether there is any data.
    pub(crate) fn has_data(&self) -> bool {
        self.data.join("PG_VERSION").exists()
    }

    pub(crate) fn running(&self) -> Option<Running> {
        Running::in_folder(&self.data)
    }

    /// The process of the running server.
    pub(crate) fn pid(&self) -> Option<Pid> {
        self.running().map(|running| running.pid)
    }

    /// Adds PostgreSQL's own last error to the words about a state.
    pub(super) fn with_last_error(&self, state: &str) -> String {
        self.cluster
            .last_error(&self.data)
            .map_or_else(|| state.to_owned(), |error| format!("{state}: {error}"))
    }

    /// Removes one of Palisade's files from the folder of the configuration.
    pub(super) fn remove_generated(&self, name: &str) -> Result<(), String> {
        let path = self.config.join(name);
        Generated(&self.config).remove(&path).map_err(at(&path))
    }

    /// Kills what a server has left that was killed itself. PostgreSQL does not start beside these processes.
    pub(crate) fn end_orphans(&self) {
        if self.pid().is_none() {
            self.kill();
        }
        if self.pid().is_none() && self.data.join("postmaster.pid").exists() {
            // Another process can have the number in these files by now. PostgreSQL or `pg_ctlcluster` would take it for a server.
            drop(self.cluster.setting("external_pid_file").map(|file| ServerMarks.remove(file.as_ref())));
            drop(ServerMarks.remove(&self.data.join("postmaster.pid")));
        }
    }

    /// Kills the server with all its processes.
    pub(crate) fn kill(&self) {
        for pid in Running::processes(&self.data) {
            // It may have ended by itself.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    /// Kills a server that hangs, and finds out whether its disk is the cause. While its main process is left, the agent sees it running.
    pub(super) fn kill_hung(&self, sync_set: Option<SyncSet>) -> Option<HungDisk> {
        self.kill();
        let disk = self.hung_disk(sync_set?, hung_disk::PATIENCE).filter(|_| self.pid().is_none());
        // It may have started a process during the first round.
        self.kill();
        disk
    }

    /// `None`: the disks of the data and the WAL have taken a write within this time.
    pub(super) fn hung_disk(&self, sync_set: SyncSet, patience: Duration) -> Option<HungDisk> {
        HungDisk::find(vec![self.data.clone(), self.data.join("pg_wal")], sync_set, patience)
    }

    /// Ends one session of this server.
    pub(super) fn end_process(&self, pid: i32) {
        if let Some(pid) = Running::processes(&self.data).find(|own| own.as_raw() == pid) {
            // It may have ended by itself.
            let _ = kill(pid, Signal::SIGTERM);
        }
    }

    /// Has a running server read its files.
    pub(crate) fn reload(&self) -> Result<(), String> {
        let reload =
            |pid| kill(pid, Signal::SIGHUP).map_err(|error| format!("cannot reload PostgreSQL: {error}"));
        self.pid().map_or(Ok(()), reload)
    }

    /// Whether the running server accepts writes, or is about to. PostgreSQL removes the file when a promotion begins.
    pub(crate) fn is_primary(&self) -> bool {
        self.pid().is_some() && !self.standby_signal().exists()
    }

    /// What the last server has done with the data, if PostgreSQL can tell.
    pub(super) fn state(&self) -> Option<State> {
        self.cluster.control(&self.data).ok().map(|control| control.state)
    }

    /// Whether the data is that of a primary which has stopped cleanly, and can go on where it has stopped. Restored data cannot: it needs a
    /// timeline that the archive knows.
    pub(super) fn is_stopped_primary(&self) -> bool {
        self.pid().is_none() && !self.is_restored() && self.state() == Some(State::StoppedPrimary)
    }

    /// Whether the data comes from a backup, and has not been promoted since.
    pub(super) fn is_restored(&self) -> bool {
        self.data.join("recovery.signal").exists()
    }

    fn standby_signal(&self) -> PathBuf {
        self.data.join("standby.signal")
    }

    /// From now on, the server starts as a standby, also by hand.
    pub(super) fn make_standby(&self) -> Result<(), String> {
        let path = self.standby_signal();
        let create = || {
            let (file, owner) = (File::create_new(&path)?, fs::metadata(&self.data)?);
            // `palisade keep-copy stop` runs as root.
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.sync_all()
        };
        if !path.exists() {
            create().map_err(at(&path))?;
        }
        sync_folder(&self.data)
    }

    /// The settings on which the copies rely, and which the files have lost.
    fn corrections(&self) -> Vec<String> {
        let is_broken = |(name, _): &(&str, &str)| {
            self.cluster.setting(name).is_ok_and(|value| relied::forbids(name, &value))
        };
        relied::AT_START
            .into_iter()
            .filter(is_broken)
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    /// Starts the server as a standby, and returns when its process exists. `trusts_files` saves the time for reading each setting.
    pub(crate) fn start(&self, trusts_files: bool) -> Result<(), String> {
        let _unchanged = self.lock()?;
        self.make_standby()?;
        guard::forget_copied_settings(self)?;
        if trusts_files {
            return self.launch(&[]);
        }
        let mut settings = self.corrections();
        let minimums = self.cluster.control(&self.data).map(|control| control.minimums).unwrap_or_default();
        for (name, minimum) in minimums {
            if self.cluster.setting(name)?.parse().is_ok_and(|value: u32| value < minimum) {
                settings.push(format!("{name}={minimum}"));
            }
        }
        self.launch(&settings)
    }

    /// Starts a [stopped primary](Self::is_stopped_primary) as a primary. Only such a start keeps the rows of unlogged tables, and can lower
    /// a setting such as `max_connections`. False if the data is not fit for it.
    pub(super) fn resume(&self) -> Result<bool, String> {
        let _unchanged = self.lock()?;
        guard::forget_copied_settings(self)?;
        // SAFE-13: no commit may end before the keeper has looked at the server.
        if !self.is_stopped_primary() || !self.holds_commits_back()? {
            return Ok(false);
        }
        ServerMarks.remove(&self.standby_signal()).map_err(at(&self.standby_signal()))?;
        self.launch(&self.corrections()).map(|()| true)
    }

    /// `palisade restore` locks this folder while it exchanges the data.
    fn lock(&self) -> Result<File, String> {
        let folder = File::open(&self.config).map_err(at(&self.config))?;
        folder.lock_shared().map_err(at(&self.config))?;
        Ok(folder)
    }

    fn launch(&self, settings: &[String]) -> Result<(), String> {
        let fixed = relied::FIXED.iter().map(|(name, value)| format!("{name}={value}"));
        let options =
            fixed.chain(settings.iter().cloned()).flat_map(|one| ["-o".to_owned(), format!("--{one}")]);
        let mut command = self.control("start");
        command.args(options);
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

    /// Begins a fast shutdown (PostgreSQL's manual, "Shutting Down the Server").
    pub(super) fn begin_stop(&self) -> Option<Pid> {
        self.pid().filter(|pid| kill(*pid, Signal::SIGINT) != Err(nix::errno::Errno::ESRCH))
    }

    /// Stops the server. Sessions are ended, and standbys receive all writes first. Unlike Debian's program, this needs no valid configuration.
    pub(crate) fn stop(&self) -> Result<(), String> {
        let Some(pid) = self.begin_stop() else { return Ok(()) };
        let begun = Instant::now();
        let (mut next_look, mut only_archives_since) = (begun + SUBSCRIBERS_TIMEOUT, None);
        while self.pid().is_some() {
            let now = Instant::now();
            if now > begun + STOP_TIMEOUT {
                return Err(self.with_last_error("PostgreSQL does not stop"));
            }
            if now > next_look {
                next_look = now + POLL_INTERVAL * 10;
                let is_complete = !self.end_other_senders() && self.state() == Some(State::StoppedPrimary);
                if is_complete && now > *only_archives_since.get_or_insert(now) + ARCHIVER_TIMEOUT {
                    // The last checkpoint is written, so this immediate shutdown needs no recovery.
                    let _ = kill(pid, Signal::SIGQUIT);
                }
                // The copies that count have each acknowledged commit already.
                if now > begun + SESSIONS_TIMEOUT
                    && Running::titles(&self.data).any(|(_, title)| is_session(&title))
                {
                    let _ = kill(pid, Signal::SIGQUIT);
                }
            }
            crate::pause(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Ends the replication to all clients but the copies. Returns whether a copy still receives WAL.
    fn end_other_senders(&self) -> bool {
        let senders = Running::titles(&self.data).filter(|(_, title)| title.contains(": walsender "));
        let is_own = |title: &str| {
            title.contains(&format!(": walsender {ROLE} ")) && !title.contains("sending backup")
        };
        let (own, others): (Vec<_>, Vec<_>) = senders.partition(|(_, title)| is_own(title));
        for (pid, _) in others {
            // It may have ended by itself.
            let _ = kill(pid, Signal::SIGTERM);
        }
        !own.is_empty()
    }

    fn control(&self, action: &str) -> Command {
        let mut command = Command::new("pg_ctlcluster");
        command.args(["--skip-systemctl-redirect", &self.version, &self.name, action]);
        command
    }
}

fn configured_port(cluster: &Cluster) -> Option<u16> {
    cluster.setting("port").ok()?.parse().ok()
}

/// Whether a process with this title serves a client: `postgres: 15/main: USER DATABASE 10.0.0.9(40112) COPY`.
fn is_session(title: &str) -> bool {
    let is_client = |word: &str| {
        word == "[local]"
            || word
                .strip_suffix(')')
                .and_then(|word| word.split_once('('))
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    !title.contains(": walsender ") && title.split(' ').any(is_client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_process_of_a_client_is_a_session() {
        for (title, expected) in [
            ("app shop 10.0.0.9(40112) COPY", true),
            ("postgres postgres [local] idle", true),
            ("walsender palisade 10.0.0.2(40112) streaming 0/3000148", false),
            ("checkpointer performing shutdown checkpoint", false),
            ("archiver archiving 000000010000000000000003", false),
        ] {
            assert_eq!(is_session(&format!("postgres: 15/main: {title}")), expected, "{title}");
        }
    }
}
