//! Data that an administrator's own programs copy. `agent/manual/reference/replication.md` says what the programs do, and what their environment tells them.
//!
//! The data never waits for its copies, so no standby counts as complete. One takes over only if its loss is accepted.

mod orphan_follower;
mod program;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palisade_client::replication::{ReplicaDetails, ReplicaSettings};
use palisade_config::part::CustomReplica;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_os::program::RunningProgram;
use palisade_os::time;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};
use program::Environment;

use crate::agent_link::AgentLink;
use crate::files::with_path;
use crate::keeper::ReplicaStore;
use crate::replica_file::ReplicaFile;

/// How often `state` runs.
const ASK: Duration = Duration::from_secs(1);
/// How long `state` may take. The agent takes a program for hung that does not begin with a command within 10 s.
const ANSWER: Duration = Duration::from_secs(3);
/// How long `stop` may take. The agent has a limit of its own, `stop_timeout`, after which it kills the program.
const STOP: Duration = Duration::from_secs(3600);
/// Before a `follow` that has failed runs again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The exit status of `state` for data that accepts no writes on this host.
const STOPPED: i32 = 3;
/// The exit status of `follow` for a copy with writes that the primary lacks.
const DIFFERS: i32 = 4;
/// The line of `state` that says how old a standby's data is.
const BEHIND: &str = "behind_ms=";

/// The data of one part of kind `copy`.
pub(crate) struct ScriptedReplica {
    programs: CustomReplica,
    settings: Option<ReplicaSettings>,
    found: Option<ReplicaReport>,
    next_ask: Instant,
    promotion: Option<RunningProgram>,
    following: Option<HostId>,
    follow: Option<RunningProgram>,
    /// Where a keeper records the process of `follow`.
    follow_file: Option<PathBuf>,
    next_follow: Instant,
    /// `follow` may overwrite data that only this host has.
    may_replace: bool,
    /// That data has acknowledged writes, so it is put aside before.
    keeps_old: bool,
    /// Why `follow` has failed, until it succeeds.
    failure: Option<String>,
    /// The last report says that this copy cannot follow the primary.
    asks_to_reinitialise: bool,
    details: ReplicaDetails,
}

impl ScriptedReplica {
    /// All settings of the part as a JSON text.
    pub(crate) fn from_json(settings: &str) -> Result<Self, String> {
        let now = Instant::now();
        Ok(Self {
            programs: read(settings)?,
            settings: None,
            found: None,
            next_ask: now,
            promotion: None,
            following: None,
            follow: None,
            follow_file: None,
            next_follow: now,
            may_replace: false,
            keeps_old: false,
            failure: None,
            asks_to_reinitialise: false,
            details: ReplicaDetails::default(),
        })
    }

    fn settings(&self) -> Result<&ReplicaSettings, String> {
        self.settings.as_ref().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }

    fn folder(&self) -> PathBuf {
        PathBuf::from(&self.programs.folder)
    }

    /// SAFE-14: a folder that cannot be read must not count as absent, or `follow` would be allowed to replace it.
    fn has_folder(&self) -> Result<bool, String> {
        match fs::metadata(self.folder()) {
            Ok(found) => Ok(found.is_dir()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(with_path(&self.folder())(error)),
        }
    }

    fn file(&self) -> Result<ReplicaFile, String> {
        ReplicaFile::read(&self.folder(), self.settings()?.local_host, self.has_folder()?)
    }

    fn write(&mut self, file: &ReplicaFile, agent: &AgentLink) -> Result<(), String> {
        file.write(&self.folder())?;
        self.report_data(agent)
    }

    fn report_data(&mut self, agent: &AgentLink) -> Result<(), String> {
        let found = self.file()?.to_report();
        if self.found.as_ref() != Some(&found) {
            agent.report(found.clone());
            self.found = Some(found);
        }
        Ok(())
    }

    fn environment(&self) -> Environment {
        Environment::from([("PALISADE_FOLDER", self.programs.folder.clone())])
    }

    /// Whether the data accepts writes on this host, and the output of `state`.
    fn ask(&self) -> Result<(bool, String), String> {
        let words = &self.programs.state;
        match program::run(words, &self.environment(), ANSWER)? {
            (0, output) => Ok((true, output)),
            (STOPPED, output) => Ok((false, output)),
            (status, _) => Err(format!(
                "{}: exit status {status}, so nobody knows whether the data accepts writes on this host",
                words.join(" ")
            )),
        }
    }

    fn ask_to_reinitialise(&mut self, agent: &AgentLink) {
        self.asks_to_reinitialise = true;
        agent.report(ReplicaReport::CannotFollow);
    }

    fn end_follow(&mut self) {
        if let Some(mut follow) = self.follow.take() {
            follow.kill();
        }
    }

    /// Starts `follow` for this primary.
    fn start_follow(&mut self, primary: HostId, agent: &AgentLink) -> Result<(), String> {
        self.next_follow = Instant::now() + RETRY_DELAY;
        let file = self.file()?;
        let was_primary = file.sync_set.written_by.is_some_and(|by| by.host == file.host);
        if !self.may_replace && (was_primary || file.state != ReplicaState::Usable) {
            // It may have writes that the new primary lacks, or have nothing to do with that primary's data.
            "waits until the data on this host may be replaced".clone_into(&mut self.details.activity);
            self.ask_to_reinitialise(agent);
            return Ok(());
        }
        let settings = self.settings()?;
        let there = settings.hosts.get(&primary).ok_or_else(|| format!("host {primary} has no replica"))?;
        let mut environment = self.environment();
        environment.insert("PALISADE_PRIMARY", there.name.clone());
        environment.insert("PALISADE_PRIMARY_ADDRESS", there.address.to_string());
        environment.insert("PALISADE_REPLACE", if self.may_replace { "yes" } else { "" }.to_owned());
        // Each attempt uses one name, so that a copy that fails often does not fill the disk.
        let old = if self.keeps_old { format!("old-{}", file.sync_set.term) } else { String::new() };
        environment
            .insert("PALISADE_KEEP_AS", file.set_aside_name.filter(|_| self.may_replace).unwrap_or(old));
        let does = format!("copies from {}", there.name);
        let pid = self.follow.insert(program::start(&self.programs.follow, &environment)?).id();
        self.details.activity = does;
        self.follow_file.as_ref().map_or(Ok(()), |file| orphan_follower::record_pid(file, pid))
    }

    fn look_at_follow(&mut self, agent: &AgentLink) -> Result<(), String> {
        let Some(primary) = self.following else {
            "waits for a primary".clone_into(&mut self.details.activity);
            return Ok(());
        };
        let Some(running) = &mut self.follow else {
            return if Instant::now() < self.next_follow {
                Ok(())
            } else {
                self.start_follow(primary, agent)
            };
        };
        let Some(status) = program::poll_exit_status(running)? else { return Ok(()) };
        let begun = running.started_at();
        self.follow = None;
        self.next_follow = Instant::now() + RETRY_DELAY;
        match status {
            0 => {
                let settings = self.settings()?;
                let (me, reports_age) = (settings.local_host, settings.reports_data_age);
                let name = settings.hosts.get(&primary).map_or("", |there| &there.name);
                self.details.activity = format!("follows {name}");
                let every = self.programs.follow_interval.map(|every| Duration::from_millis(every.0));
                // Without `every`, the copy goes on by itself. A look once a year does no harm.
                self.next_follow = begun + every.unwrap_or(Duration::from_secs(365 * 24 * 3600));
                (self.may_replace, self.keeps_old, self.failure) = (false, false, None);
                if self.file()?.state != ReplicaState::Usable {
                    self.write(&ReplicaFile::new(me, ReplicaState::Usable, SyncSet::default()), agent)?;
                }
                if reports_age && every.is_some() {
                    self.report_age(time::duration_ms(begun.elapsed()), agent);
                }
                Ok(())
            }
            DIFFERS => {
                // SAFE-13: this copy has only followed, so the primary has lost these writes, as by a snapshot of its disk.
                let file = self.file()?;
                if !self.may_replace && file.set_aside_name.is_none() {
                    let keep_as = Some(format!("old-{}", time::unix_now().as_secs()));
                    self.write(&ReplicaFile { set_aside_name: keep_as, ..file }, agent)?;
                }
                self.ask_to_reinitialise(agent);
                Ok(())
            }
            status => Err(failed(&self.programs.follow, status)),
        }
    }

    /// This copy has every write that the primary had acknowledged so long ago.
    fn report_age(&mut self, ms: u64, agent: &AgentLink) {
        self.details.newest_write_ms = Some(time::now_ms().saturating_sub(ms));
        agent.report(ReplicaReport::LagMeasured { lag_ms: ms });
    }

    fn look_at_data(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.report_data(agent)?;
        let (accepts_writes, output) = self.ask()?;
        if accepts_writes {
            "is the primary".clone_into(&mut self.details.activity);
            self.details.newest_write_ms = None;
            return Ok(());
        }
        if let Err(why) = self.look_at_follow(agent) {
            self.failure = Some(why.clone());
            return Err(why);
        }
        let Some(behind) = output.lines().find_map(|line| line.trim().strip_prefix(BEHIND)) else {
            return Ok(());
        };
        let ms = behind.parse().map_err(|_| {
            let program = self.programs.state.join(" ");
            format!("{program}: {behind:?} after {BEHIND} is not a whole number of milliseconds")
        })?;
        // An unfinished copy is as old as it likes.
        if self.settings()?.reports_data_age
            && self.follow.is_none()
            && self.file()?.state == ReplicaState::Usable
        {
            self.report_age(ms, agent);
        }
        Ok(())
    }
}

/// What is missing on this host, for people.
pub(crate) fn missing_requirements(copy: &CustomReplica) -> Vec<String> {
    let folder = &copy.folder;
    let no_folder =
        (!PathBuf::from(folder).is_dir()).then(|| format!("there is no folder {folder}. Create it"));
    let programs =
        [("promote", &copy.promote), ("follow", &copy.follow), ("stop", &copy.stop), ("state", &copy.state)];
    let unusable = programs.into_iter().filter_map(|(setting, words)| {
        let program = words.first()?;
        match fs::metadata(program) {
            Ok(found) if found.is_file() && found.permissions().mode() & 0o111 != 0 => None,
            Ok(_) => {
                Some(format!("`{setting}`: {program} is not executable. Run `chmod +x` on it on this host"))
            }
            Err(error) => Some(format!("`{setting}`: {program}: {error}. Install it on this host")),
        }
    });
    no_folder.into_iter().chain(unusable).collect()
}

fn read(settings: &str) -> Result<CustomReplica, String> {
    serde_json::from_str(settings).map_err(|error| format!("{settings}: {error}"))
}

fn failed(words: &[String], status: i32) -> String {
    format!("{}: exit status {status}. `journalctl -u 'palisade*'` may show why", words.join(" "))
}

impl ReplicaStore for ScriptedReplica {
    fn user(&self) -> Option<&'static str> {
        None
    }

    fn clean_up_previous_keeper(&mut self, socket: &Path) -> Result<(), String> {
        orphan_follower::kill_recorded(self.follow_file.insert(socket.with_added_extension("follow")))
    }

    fn accepts_writes(&self) -> Result<bool, String> {
        self.ask().map(|(accepts_writes, _)| accepts_writes)
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        let missing = missing_requirements(&self.programs);
        if !missing.is_empty() {
            return Err(missing.join("\n"));
        }
        ReplicaFile::for_origin(host).write(&self.folder())
    }

    fn forget_order_numbers(&mut self) {}

    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String> {
        self.programs = read(&settings.data_locator)?;
        self.settings = Some(settings);
        self.found = None;
        self.next_follow = Instant::now();
        self.report_data(agent)
    }

    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String> {
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let file = self.file()?;
                self.write(&ReplicaFile { sync_set: sync_set.clone(), ..file }, agent)?;
                agent.report(ReplicaReport::SyncSetStored(sync_set));
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } if hosts.is_empty() => {
                agent.report(ReplicaReport::WaitOrderConfirmed(order))
            }
            ReplicaOrder::WaitForStandbys { .. } => {
                return Err(format!(
                    "the data in {} does not wait for its replicas. To accept the loss, use `palisade workload start` with --accept-loss",
                    self.programs.folder
                ));
            }
            // No copy counts as complete.
            ReplicaOrder::AwaitCatchUp { .. } => {}
            ReplicaOrder::FollowPrimary(host) => {
                self.end_follow();
                self.following = Some(host);
                self.next_follow = Instant::now();
            }
            // The keeper does that for every kind of data.
            ReplicaOrder::StopReplicating => {}
            // The engine orders these only for a database.
            ReplicaOrder::RunTask(_) => {}
            // The engine orders this only for DRBD.
            ReplicaOrder::OpenForMigration => {}
            ReplicaOrder::Rebuild => {
                self.end_follow();
                self.ask_to_reinitialise(agent);
            }
            ReplicaOrder::Reinitialise { keeps_old_replica: keeps_old, .. }
                if std::mem::take(&mut self.asks_to_reinitialise) =>
            {
                self.found = None;
                // The sync set stays until the copy is complete: it tells that this host has writes of its own, also after a restart.
                let file = self.file()?;
                if self.has_folder()? {
                    self.write(
                        &ReplicaFile { state: ReplicaState::Partial, has_complete_files: false, ..file },
                        agent,
                    )?;
                }
                (self.may_replace, self.keeps_old) = (true, keeps_old);
                self.next_follow = Instant::now();
            }
            // The copy was made anew since it last asked for that.
            ReplicaOrder::Reinitialise { .. } => self.found = None,
        }
        Ok(())
    }

    fn promote(&mut self, _agent: &AgentLink) -> Result<(), String> {
        self.end_follow();
        self.following = None;
        (self.may_replace, self.keeps_old, self.failure) = (false, false, None);
        self.promotion = Some(program::start(&self.programs.promote, &self.environment())?);
        Ok(())
    }

    fn promotion_result(&mut self) -> Option<Result<(), String>> {
        let ended = program::poll_exit_status(self.promotion.as_mut()?).transpose()?;
        self.promotion = None;
        Some(match ended {
            Ok(0) => match self.accepts_writes() {
                Ok(true) => Ok(()),
                Ok(false) => Err(format!(
                    "{} has ended without an error, but the data accepts no writes, says {}",
                    self.programs.promote.join(" "),
                    self.programs.state.join(" ")
                )),
                Err(why) => Err(why),
            },
            Ok(status) => Err(failed(&self.programs.promote, status)),
            Err(why) => Err(why),
        })
    }

    fn demote(&mut self) -> Result<(), String> {
        if let Some(mut promotion) = self.promotion.take() {
            promotion.kill();
        }
        self.end_follow();
        self.following = None;
        let words = &self.programs.stop;
        match program::run(words, &self.environment(), STOP)? {
            (0, _) if self.accepts_writes()? => Err(format!(
                "{} has ended without an error, but the data still accepts writes, says {}",
                words.join(" "),
                self.programs.state.join(" ")
            )),
            (0, _) => Ok(()),
            (status, _) => Err(failed(words, status)),
        }
    }

    fn poll(&mut self, agent: &AgentLink) -> Result<(), String> {
        let now = Instant::now();
        if now < self.next_ask || self.promotion.is_some() {
            return Ok(());
        }
        let looked = self.look_at_data(agent);
        self.next_ask = Instant::now() + ASK;
        self.details.problem = looked.clone().err().or_else(|| self.failure.clone());
        looked
    }

    fn details(&self) -> ReplicaDetails {
        self.details.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each program is this shell script, with the name of its setting in `$1`.
    fn own(script: &str) -> ScriptedReplica {
        let words = |name: &str| ["/bin/sh", "-c", script, "sh", name].map(str::to_owned).to_vec();
        let programs = CustomReplica {
            folder: "/".to_owned(),
            promote: words("promote"),
            follow: words("follow"),
            stop: words("stop"),
            state: words("state"),
            follow_interval: None,
        };
        ScriptedReplica::from_json(&serde_json::to_string(&programs).unwrap()).unwrap()
    }

    #[test]
    fn data_counts_as_stopped_only_if_its_program_says_so() {
        for (script, expected) in [
            ("exit 0", Ok(true)),
            ("exit 3", Ok(false)),
            ("yes; exit 3", Ok(false)),
            ("exit 1", Err("exit status 1, so nobody knows")),
            ("kill -9 $$", Err("exit status 128")),
        ] {
            match (own(script).accepts_writes(), expected) {
                (Ok(answer), Ok(expected)) => assert_eq!(answer, expected, "{script}"),
                (Err(why), Err(expected)) => assert!(why.contains(expected), "{script}: {why}"),
                (answer, _) => panic!("{script}: {answer:?}"),
            }
        }
        let mut missing = own("");
        missing.programs.state = vec!["/missing/state".to_owned()];
        assert!(missing.accepts_writes().unwrap_err().contains("/missing/state: No such file"));
        let hangs = ["/bin/sh", "-c", "sleep 100 & wait"].map(str::to_owned);
        let why = program::run(&hangs, &Environment::new(), Duration::from_millis(50)).unwrap_err();
        assert!(why.contains("no result after 0.05 s"), "{why}");
    }

    #[test]
    fn a_program_that_does_nothing_neither_promotes_nor_stops() {
        let still_writes = own("exit 0").demote().unwrap_err();
        assert!(still_writes.contains("still accepts writes"), "{still_writes}");
        assert!(own("[ $1 != state ] || exit 3").demote().is_ok());
        assert!(own("exit 7").demote().unwrap_err().contains("exit status 7"));

        let agent = crate::agent_link::AgentLink::default();
        for (script, expected) in [
            ("exit 0", None),
            ("[ $1 != state ] || exit 3", Some("accepts no writes")),
            ("exit 7", Some("status 7")),
        ] {
            let mut own = own(script);
            own.promote(&agent).unwrap();
            let promoted = std::iter::repeat_with(|| {
                crate::pause(Duration::from_millis(1));
                own.promotion_result()
            });
            let promoted = promoted.flatten().next().unwrap();
            match expected {
                None => assert_eq!(promoted, Ok(())),
                Some(why) => assert!(promoted.unwrap_err().contains(why), "{script}"),
            }
        }
    }

    #[test]
    fn safe_13_writes_that_the_primary_has_lost_are_put_aside() {
        let (folder, agent, from) =
            (tempfile::tempdir().unwrap(), AgentLink::default(), HostId::new(1).unwrap());
        let mut own =
            own(r#"[ "$PALISADE_REPLACE" ] || exit 4; echo "$PALISADE_KEEP_AS" >"$PALISADE_FOLDER/kept""#);
        own.programs.folder = folder.path().display().to_string();
        own.settings =
            serde_json::from_str(r#"{"me":0,"hosts":{"1":{"name":"b","address":"::1"}},"password":""}"#).ok();
        own.declare_origin(HostId::new(0).unwrap()).unwrap();
        for order in [
            ReplicaOrder::FollowPrimary(from),
            ReplicaOrder::Reinitialise { primary: from, keeps_old_replica: false },
        ] {
            own.handle_order(order, &agent).unwrap();
            let has_ended = || own.look_at_follow(&agent).is_ok() && own.follow.is_none();
            assert!(palisade_os::wait::until_true(
                Duration::from_secs(60),
                Duration::from_millis(1),
                has_ended
            ));
        }
        assert!(fs::read_to_string(folder.path().join("kept")).unwrap().starts_with("old-"));
        assert_eq!(own.file().unwrap().set_aside_name, None, "the next loss gets another name");
    }

    #[test]
    fn what_is_missing_on_a_host_is_named() {
        let mut programs = own("").programs;
        assert_eq!(missing_requirements(&programs), Vec::<String>::new());
        programs.folder = "/missing/data".to_owned();
        programs.follow = vec!["/missing/follow".to_owned()];
        programs.stop = vec!["/etc/passwd".to_owned()];
        let missing = missing_requirements(&programs).join("\n");
        for part in [
            "no folder /missing/data",
            "`follow`: /missing/follow: No such file",
            "/etc/passwd is not executable",
        ] {
            assert!(missing.contains(part), "{missing}");
        }
    }
}
