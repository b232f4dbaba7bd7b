//! Carries out the steps of the role. Nothing is decided here.

use std::fs;
use std::sync::mpsc::channel;
use std::time::Instant;

use nix::unistd::Pid;
use palisade_client::replication::{ReplicaDetails, ReplicaKeeperMessage};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{LOST_WRITES_MARKER, YIELD_RECOVERY_MARKER};
use palisade_proto::HostId;

use super::primary::PrimaryWatch;
use super::problems::Problems;
use super::reinitialise::{self, Old};
use super::remote::Remote;
use super::role::{Refusal, Role, Start, Step};
use super::session::Session;
use super::settings::WaitsFor;
use super::stall::StallRemedy;
use super::standby::StandbyWatch;
use super::upkeep::Instance;
use super::{Keeper, archive, lineage, replay, slots};
use crate::files::{with_path, write_if_changed};
use crate::link::Agent;

impl Keeper {
    pub(super) fn run(&mut self, steps: Vec<Step>, agent: &Agent) -> Result<(), String> {
        self.watch_role();
        for step in steps {
            self.take_step(&step, agent).inspect_err(|_| self.replica.take_failure(&step, Instant::now()))?;
        }
        Ok(())
    }

    /// Opens or closes what only a primary needs.
    pub(super) fn watch_role(&mut self) {
        let is_primary = matches!(self.replica.role, Role::Primary(_));
        if is_primary == self.primary.is_some() {
            return;
        }
        let StandbyWatch { session, guard, .. } = std::mem::replace(&mut self.standby, StandbyWatch::new());
        self.primary =
            is_primary.then(|| PrimaryWatch::new(&self.server, &self.replica.settings, session, guard));
        self.problems = Problems::default();
        self.details.bytes_behind_by_host.clear();
        if is_primary {
            let kept_aside = std::mem::take(&mut self.details.set_aside_folders);
            self.details = ReplicaDetails {
                activity: "is the primary".to_owned(),
                set_aside_folders: kept_aside,
                ..ReplicaDetails::default()
            };
        }
    }

    fn take_step(&mut self, step: &Step, agent: &Agent) -> Result<(), String> {
        match step {
            Step::Report(report) => agent.report(report.clone()),
            Step::ReportEnd => agent.tell(&ReplicaKeeperMessage::StoppedUnexpectedly),
            Step::Write(file) => self.write_file(file)?,
            Step::SavePositions(saving) => drop(self.positions.save(&self.replica.positions, *saving)),
            Step::Configure { primary, waits_for } => {
                self.server.configure(&self.replica.settings, *primary, waits_for)?;
                self.primary.iter_mut().for_each(PrimaryWatch::note_new_settings);
            }
            Step::Start { how, primary } => {
                let started = self.start(*how, *primary);
                self.standby.start_error = started.clone().err();
                // A promotion tries again, and its refusal has the error.
                if !matches!(self.replica.role, Role::Promoting(_)) {
                    started?;
                }
            }
            Step::Stop => {
                self.standby.session = None;
                self.server.stop()?;
            }
            Step::StopPrimary => {
                self.server.stop_primary(true)?;
                slots::forget_own(&Instance::of(&self.server));
            }
            Step::EndArchiver => self.server.end_archiver(),
            Step::Kill(why) if self.primary.is_some() => self.kill_primary(why),
            Step::Kill(why) => {
                eprintln!("PostgreSQL was killed, and starts again: {why}");
                self.server.kill();
            }
            Step::Compare { primary, end } => self.begin_to_compare(*primary, *end),
            // The standby matters more.
            Step::NoteUnarchived => archive::note_gap(&self.server).unwrap_or_else(|why| eprintln!("{why}")),
            Step::Rebuild { from, old, has_lost_writes } => self.begin_rebuild(*from, *old, *has_lost_writes),
            Step::MarkGivingWay(true) => {
                let mark = self.server.config.join(YIELD_RECOVERY_MARKER);
                fs::write(&mark, "").map_err(with_path(&mark))?;
            }
            // A mark that stays costs one more attempt.
            Step::MarkGivingWay(false) => drop(self.server.remove_generated(YIELD_RECOVERY_MARKER)),
            Step::ResumeReplay => drop(self.session()?.rows("select pg_wal_replay_resume()")?),
            Step::EndQueriesThatHoldReplay => replay::end_queries_that_hold_it(self.session()?)?,
            Step::EndSlotCopies => slots::end_copying(&Instance::of(&self.server)),
            Step::Promote => {
                drop(self.session()?.rows("select pg_promote(false) where pg_is_in_recovery()")?)
            }
            Step::PromoteWithoutLogin(hosts) => self.promote_by_signal(hosts)?,
            Step::Refuse(why) => return Err(self.refusal_in_words(why)),
            Step::BeginGate(hosts) => {
                let primary = self.primary.as_mut().ok_or("PostgreSQL is not the primary")?;
                primary.begin_gate(&self.server, &self.replica.settings, hosts)?;
            }
            Step::EndSender(pid) => self.server.end_sender(Pid::from_raw(*pid)),
            Step::EndNamesake(sender) => {
                self.primary.iter_mut().for_each(|primary| primary.note_namesake(sender));
                self.server.end_sender(Pid::from_raw(sender.pid));
            }
        }
        Ok(())
    }

    pub(super) fn session(&mut self) -> Result<&mut Session, String> {
        self.standby.session.as_mut().ok_or_else(|| "Palisade has no session on PostgreSQL".to_owned())
    }

    /// If its disk hangs, the keeper's loop waits for the disk next.
    pub(super) fn kill_primary(&mut self, why: &str) {
        let sync_set = self.file().ok().map(|file| file.sync_set);
        self.hung_disk = self.server.kill_hung(sync_set);
        eprintln!("PostgreSQL was killed, and the agent starts it again: {why}");
        if self.hung_disk.is_some() {
            self.replica.lose_disk(Instant::now());
            self.watch_role();
        }
    }

    fn start(&mut self, how: Start, primary: Option<HostId>) -> Result<(), String> {
        self.server.end_orphans()?;
        if how == Start::HandedOver {
            // Its archiver may have outlasted the stop.
            slots::forget_own(&Instance::of(&self.server));
        }
        self.server.read_port();
        self.server.configure(&self.replica.settings, primary, &WaitsFor::NotPromoted)?;
        self.server.start(how, self.replica.settings.local_host)
    }

    /// On a thread, because the primary may be dead, and a takeover must not wait.
    fn begin_to_compare(&mut self, primary: HostId, end: palisade_postgres::Lsn) {
        let (server, settings) = (self.server.clone(), self.replica.settings.clone());
        let positions = self.replica.positions.clone();
        let is_stuck = self.standby.stall.remedy() == StallRemedy::Rebuild;
        let (sender, answer) = channel();
        std::thread::spawn(move || {
            let remote = Remote::new(&server, &settings, primary);
            sender.send(
                remote
                    .and_then(|mut remote| lineage::examine(&server, &mut remote, end, &positions, is_stuck)),
            )
        });
        self.standby.lineage = Some(answer);
    }

    /// On a thread, because a copy of all data takes hours.
    fn begin_rebuild(&mut self, from: HostId, old: Old, has_lost_writes: bool) {
        let (server, settings) = (self.server.clone(), self.replica.settings.clone());
        let (sender, done) = channel();
        self.upkeep = None;
        self.remembered = None;
        if has_lost_writes {
            // The old data is kept in any case.
            write_if_changed(&self.server.config.join(LOST_WRITES_MARKER), "", 0o600)
                .unwrap_or_else(|why| eprintln!("{why}"));
        }
        self.standby = StandbyWatch { rebuild: Some(done), ..StandbyWatch::new() };
        std::thread::spawn(move || {
            drop(sender.send(reinitialise::reinitialise(&server, &settings, from, old)))
        });
        self.details.activity = format!("is being rebuilt from {}", self.name(from));
        self.details.takeover_obstacle = Some("the replica is being rebuilt".to_owned());
        self.details.max_takeover_ms = None;
        self.details.replay_behind_bytes = None;
    }

    fn promote_by_signal(&self, hosts: &[HostId]) -> Result<(), String> {
        let wanted = WaitsFor::Hosts(hosts.to_vec()).names(&self.replica.settings);
        if self.server.cluster.read_setting("synchronous_standby_names")? != wanted {
            return Err("Palisade cannot log in to PostgreSQL, and a file overrides its `synchronous_standby_names`. Remove that line".to_owned());
        }
        if !self.server.accepts_writes()? {
            let mut promote = self.server.program("pg_ctl");
            promote.args(["promote", "--no-wait", "--pgdata"]).arg(&self.server.data);
            program::stdout(&mut promote, TimeLimit::QUICK_QUERY)?;
        }
        Ok(())
    }

    fn refusal_in_words(&self, why: &Refusal) -> String {
        match why {
            Refusal::NoOrder => "the agent has not said which replicas must have each write".to_owned(),
            Refusal::IsBeingRebuilt => "the replica is being rebuilt".to_owned(),
            Refusal::FullDisk(why) | Refusal::OtherCollation(why) => why.clone(),
            Refusal::RolledBack(host) => {
                format!("this replica lacks writes that {host} has, as after a restore from a snapshot")
            }
            Refusal::DoesNotStart => self.why_no_start(),
            Refusal::RecoversSlowly => {
                "PostgreSQL needs longer to recover from its crash than another host needs to take over"
                    .to_owned()
            }
            Refusal::Overridden => self.standby.guard.problem().unwrap_or_default(),
            Refusal::TakesTooLong => self.server.with_last_error("PostgreSQL does not end its promotion"),
        }
    }

    pub(super) fn why_no_start(&self) -> String {
        let state = "PostgreSQL does not start";
        let error = self.standby.start_error.as_ref();
        error.map_or_else(|| self.server.with_last_error(state), |why| format!("{state}: {why}"))
    }
}
