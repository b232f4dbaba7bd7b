//! PostgreSQL clusters as Debian installs them. Only an order of the agent lets the server accept writes.

mod client;
mod configuration;
mod crowd;
mod followers;
mod full_copy;
mod gate;
mod guard;
mod libraries;
mod lineage;
mod monitor;
mod old_copy;
mod positions;
mod primary;
mod probe;
mod problems;
mod promotion;
mod reinitialise;
pub(crate) mod relied;
mod remote;
mod replay;
mod retention;
mod rollback;
mod server;
mod session;
mod settings;
mod slots;
mod standby;
mod tablespaces;
mod upkeep;
mod worth;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use guard::Guard;
use monitor::Monitor;
use nix::unistd::Pid;
use palisade_client::copies::{CopyDetails, CopyMessage, CopySettings};
use palisade_core::action::{CopyOrder, CopyReport};
use palisade_postgres::files::CORRUPT_FILE;
use palisade_proto::HostId;
use palisade_proto::copies::{CopyState, SyncSet};
use positions::StoredPositions;
use primary::Primary;
use probe::Health;
use problems::{Problem, Problems};
use reinitialise::{Old, Source};
use server::Server;
use session::Session;
use settings::WaitsFor;
use standby::Standby;
use upkeep::Upkeep;

use crate::copy_file::CopyFile;
use crate::hung_disk::HungDisk;
use crate::keeper::{LOOK_SOON, POLL_INTERVAL, Store};
use crate::link::Agent;

/// How often a standby is looked at, which nobody waits for.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the source of a new copy is asked for, until the copy answers.
const SOURCE_POLL_INTERVAL: Duration = Duration::from_secs(8);

/// One PostgreSQL cluster.
pub(crate) struct Postgres {
    server: Server,
    settings: Option<CopySettings>,
    /// The file beside the data as the agent knows it.
    reported: Option<CopyFile>,
    /// That file as the keeper has last read or written it, with the process of the server at that time.
    remembered: Option<(Pid, CopyFile)>,
    positions: StoredPositions,
    /// The last sync set accepts a loss of writes that the one before it did not accept.
    accepts_loss: bool,
    /// Until when the standby is looked at often, because the commits of a new primary may wait for it.
    hurries_until: Instant,
    /// The keeper's own connection to the standby. The server may accept no new one when it is to take over.
    session: Option<Session>,
    standby: Standby,
    guard: Guard,
    /// The primary has crashed. From then on, a standby would have been quicker than the recovery.
    recovery_deadline: Option<Instant>,
    /// The server accepts writes.
    primary: Option<Primary>,
    /// The hosts that the server is to wait for, also after a restart. `None`: the agent has not said it yet.
    waits_for: Option<Vec<HostId>>,
    /// The numbers of the last orders to wait, and to say when a copy has caught up.
    waits_order: Option<u64>,
    catch_order: Option<(HostId, u64)>,
    following: Option<HostId>,
    /// The copy is being made anew.
    remaking: Option<Receiver<Result<(reinitialise::Done, Source), String>>>,
    /// The source of a new copy that has not answered yet, and when to ask next whether that primary is still there.
    source: Option<(Source, Instant)>,
    /// An operator wants the old copy removed before a new one is made. The server stays stopped until then.
    removes_old: bool,
    /// The old copy is kept aside with acknowledged writes, although no operator has accepted their loss.
    keeps_lost_writes: bool,
    /// The agent was told that the copy has to be made anew.
    cannot_follow: bool,
    next_look: Instant,
    upkeep: Option<Upkeep>,
    problems: Problems,
    details: CopyDetails,
    /// Only the program that keeps the copy has one.
    monitor: Option<Monitor>,
    hung_disk: Option<HungDisk>,
}

impl Postgres {
    pub(crate) fn find(cluster: palisade_postgres::Cluster) -> Result<Self, palisade_postgres::Error> {
        let now = Instant::now();
        Ok(Self {
            server: Server::find(cluster)?,
            settings: None,
            reported: None,
            remembered: None,
            positions: StoredPositions::default(),
            accepts_loss: false,
            hurries_until: now,
            session: None,
            standby: Standby::new(),
            guard: Guard::default(),
            recovery_deadline: None,
            primary: None,
            waits_for: None,
            waits_order: None,
            catch_order: None,
            following: None,
            remaking: None,
            source: None,
            removes_old: false,
            keeps_lost_writes: false,
            cannot_follow: false,
            next_look: now,
            upkeep: None,
            problems: Problems::default(),
            details: CopyDetails::default(),
            monitor: None,
            hung_disk: None,
        })
    }

    fn settings(&self) -> Result<&CopySettings, String> {
        self.settings.as_ref().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }

    /// The name of a host, for people.
    fn name(&self, host: HostId) -> String {
        let host_there = self.settings.as_ref().and_then(|settings| settings.hosts.get(&host));
        host_there.map_or_else(|| format!("host {host}"), |host| host.name.clone())
    }

    fn cannot_follow(&mut self, agent: &Agent) {
        self.cannot_follow = true;
        agent.report(CopyReport::CannotFollow);
    }

    fn begin_to_reinitialise(&mut self, host: HostId, old: Old) -> Result<(), String> {
        self.following = Some(host);
        self.reported = None;
        // An order that comes late must not spoil the copy that was just made.
        if self.primary.is_some() || self.remaking.is_some() || !std::mem::take(&mut self.cannot_follow) {
            return Ok(());
        }
        (self.upkeep, self.remembered, self.positions) = (None, None, StoredPositions::default());
        self.server.is_on_trial.store(false, Ordering::Relaxed);
        let (sender, done) = channel();
        let (server, settings) = (self.server.clone(), self.settings()?.clone());
        // A copy of all data takes hours.
        std::thread::spawn(move || {
            drop(sender.send(reinitialise::reinitialise(&server, &settings, host, old)))
        });
        (self.remaking, self.source) = (Some(done), None);
        self.session = None;
        self.details.does = format!("is being rebuilt from {}", self.name(host));
        self.details.cannot_take_over = Some("the replica is being rebuilt".to_owned());
        (self.details.takeover_ms, self.details.replay_behind_bytes) = (None, None);
        Ok(())
    }

    /// True while the copy is being made anew.
    fn is_remaking(&mut self) -> Result<bool, String> {
        let Some(done) = &self.remaking else { return Ok(false) };
        let done = match done.try_recv() {
            Err(TryRecvError::Empty) => return Ok(true),
            Err(TryRecvError::Disconnected) => Err("the program that makes it has crashed".to_owned()),
            Ok(done) => done,
        };
        self.remaking = None;
        match done {
            Ok((done, source)) => {
                eprintln!("{}", done.what);
                self.source = Some((source, Instant::now() + SOURCE_POLL_INTERVAL));
                // It is there only after a scrub has found the old copy corrupt.
                drop(self.server.remove_generated(CORRUPT_FILE));
                self.details.kept_aside.extend(done.kept_aside);
                (self.standby, self.problems) = (Standby::new(), Problems::default());
                Ok(false)
            }
            Err(why) => {
                self.standby.retry_later();
                let why = format!("the replica could not be rebuilt: {why}");
                self.problems.set(Problem::NewCopy, Some(why.clone()));
                Err(why)
            }
        }
    }

    /// Whether a new copy may never answer, because its primary has ended before the copy had read enough of its log, or because its
    /// server has not survived the rewind.
    fn has_lost_source(&mut self, settings: &CopySettings) -> bool {
        let now = Instant::now();
        let (Some((source, next)), Some(primary)) = (&mut self.source, self.following) else { return false };
        if now < *next {
            return false;
        }
        *next = now + SOURCE_POLL_INTERVAL;
        let has_died = source.is_rewound && self.server.pid().is_none();
        has_died
            || (source.is_replaced(&self.server, settings, primary)
                && Session::open(&self.server, "palisade").is_err())
    }

    /// SAFE-13: after a restart of this program, an order comes before the first look. It must not be taken for one to a standby.
    fn notice_primary(&mut self) -> Result<(), String> {
        if self.primary.is_some() || !self.server.is_primary() {
            return Ok(());
        }
        let settings = self.settings()?.clone();
        match self.server.configured(&settings) {
            // Promoted by hand during a takeover, in which the agent stops nothing. It starts again as a standby.
            WaitsFor::NotPromoted => self.server.stop(),
            WaitsFor::Hosts(_) | WaitsFor::Test(_) => self.find_primary(settings),
        }
    }

    /// The server accepts writes, and this program has not promoted it.
    fn find_primary(&mut self, settings: CopySettings) -> Result<(), String> {
        let waits_for = self.server.configured(&settings);
        let (WaitsFor::Hosts(hosts) | WaitsFor::Test(hosts)) = &waits_for else {
            // The agent sees that it runs, and ends it where it must not run.
            let why = "somebody has promoted PostgreSQL by hand on this host. Its writes wait, and the agent stops it";
            self.problems.set(Problem::PromotedByHand, Some(why.to_owned()));
            return Err(why.to_owned());
        };
        // This program has started again.
        let mut primary = Primary::new(self.server.clone(), settings, hosts.clone(), None, Guard::default());
        let resumed = primary.resume(matches!(waits_for, WaitsFor::Test(_)));
        self.become_primary(primary);
        resumed
    }

    fn become_primary(&mut self, primary: Primary) {
        (self.primary, self.following, self.problems) = (Some(primary), None, Problems::default());
        let kept_aside = std::mem::take(&mut self.details.kept_aside);
        self.details =
            CopyDetails { does: "is the primary".to_owned(), kept_aside, ..CopyDetails::default() };
    }

    fn forget_primary(&mut self) {
        (self.primary, self.standby, self.problems) = (None, Standby::new(), Problems::default());
        self.details.behind.clear();
        self.next_look = Instant::now();
    }

    /// Returns whether its disk hangs.
    fn kill_primary(&mut self, why: &str) -> bool {
        let file = self.settings.clone().and_then(|settings| self.file(settings.me).ok());
        self.hung_disk = self.server.kill_hung(file.map(|file| file.sync_set));
        eprintln!("PostgreSQL was killed, and the agent starts it again: {why}");
        if self.hung_disk.is_some() {
            self.reported = None;
            self.forget_primary();
        }
        self.hung_disk.is_some()
    }

    fn look_at_primary(&mut self, agent: &Agent) {
        let Some(primary) = &mut self.primary else { return };
        let health = primary.look(agent, &mut self.problems);
        primary.note_positions(&mut self.positions.now);
        self.positions.save(&self.server.data, false);
        if primary.is_idle && health == Health::Works {
            return;
        }
        let takeover = primary.takeover_time();
        self.details.behind = primary.behind();
        let is_stopping = self.server.running().is_none_or(|running| running.is_stopping);
        // A smart shutdown by hand would reject new clients, and wait for the keeper's sessions without end.
        if is_stopping {
            self.server.begin_stop();
        }
        let (why, lost) = match health {
            Health::Hangs(why) => (Some(why), Duration::ZERO),
            Health::NotReady(time) if takeover.is_some_and(|takeover| time > takeover) && !is_stopping => (
                Some(
                    "it needs longer to recover from a crash than another host needs to take over".to_owned(),
                ),
                time,
            ),
            Health::Works | Health::Refuses(_) | Health::NotReady(_) => (None, Duration::ZERO),
        };
        if why.as_ref().is_some_and(|why| self.kill_primary(why)) {
            return;
        }
        let has_ended = self.server.pid().is_none();
        if why.is_some()
            || (has_ended && self.recovery_deadline.is_none() && !self.server.is_stopped_primary())
        {
            self.recovery_deadline = takeover.map(|takeover| Instant::now() + takeover.saturating_sub(lost));
        }
        if has_ended {
            self.forget_primary();
            agent.tell(&CopyMessage::Ended);
        }
    }
}

impl Store for Postgres {
    fn user(&self) -> Option<&'static str> {
        Some("postgres")
    }

    fn is_primary(&self) -> bool {
        self.server.is_primary()
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        let folder: &Path = &self.server.data;
        CopyFile::origin(host).write(folder)
    }

    fn forget_numbers(&mut self) {
        self.waits_order = None;
        self.catch_order = None;
        if let Some(primary) = &mut self.primary {
            primary.forget_numbers();
        }
    }

    fn configure(&mut self, settings: CopySettings, agent: &Agent) -> Result<(), String> {
        if self.settings.is_none() {
            self.positions = StoredPositions::read(&self.server.data, settings.me);
        }
        self.monitor.get_or_insert_with(|| Monitor::begin(self.server.clone()));
        self.reported = None;
        let reported = self.report(settings.me, agent);
        let has_changed = self.settings.replace(settings.clone()).is_some_and(|old| old != settings);
        self.next_look = Instant::now();
        reported?;
        match &mut self.primary {
            Some(primary) => primary.configure_anew(settings),
            None if has_changed && self.server.pid().is_some() && !self.server.is_primary() => {
                self.server.configure(&settings, self.following, &WaitsFor::NotPromoted)
            }
            None => Ok(()),
        }
    }

    fn obey(&mut self, order: CopyOrder, agent: &Agent) -> Result<(), String> {
        let settings = self.settings()?.clone();
        match order {
            CopyOrder::Store(sync_set) => {
                let file = self.file(settings.me)?;
                self.accepts_loss = sync_set.complete.len() == 1 && !file.sync_set.knows_losses_of(&sync_set);
                self.write_file(CopyFile { sync_set: sync_set.clone(), ..file })?;
                agent.report(CopyReport::Stored(sync_set));
            }
            CopyOrder::WaitFor { hosts, order } => {
                self.waits_for = Some(hosts.clone());
                self.waits_order = Some(order);
                self.notice_primary()?;
                match &mut self.primary {
                    Some(primary) => primary.wait_for(hosts, order, agent)?,
                    // Nobody can write before the promotion.
                    None => agent.report(CopyReport::Waits(order)),
                }
            }
            CopyOrder::CatchUp { host, order } => {
                self.catch_order = Some((host, order));
                self.notice_primary()?;
                if let Some(primary) = &mut self.primary {
                    primary.catch_up(host, order);
                }
            }
            CopyOrder::Follow(host) => {
                if !self.server.is_primary() {
                    self.following = Some(host);
                    self.forget_crash();
                    self.standby.next_start = Instant::now();
                    let file = self.file(settings.me)?;
                    // A new copy has no WAL of its own, and answers only after it has connected.
                    let may_be_ahead = file.state == CopyState::Usable || file.sync_set.by.is_some();
                    self.server.follow(&settings, host, may_be_ahead)?;
                    self.hurries_until = Instant::now() + followers::ARRIVAL;
                    self.next_look = Instant::now();
                }
            }
            CopyOrder::Reinitialise { from, keeps_old } => {
                let is_corrupt = self.server.config.join(CORRUPT_FILE).exists();
                let old = match std::mem::take(&mut self.removes_old) {
                    _ if keeps_old || is_corrupt => Old::Keep,
                    true => Old::Remove,
                    // SAFE-13: clients were told of its writes. The new primary is from before a restore of this host from a snapshot.
                    false if self.positions.now.was_alone => {
                        self.keeps_lost_writes = !settings.reports_age;
                        Old::Keep
                    }
                    false => Old::Rewind,
                };
                self.begin_to_reinitialise(from, old)?;
            }
            // The keeper does that for every kind of data.
            CopyOrder::End => {}
            CopyOrder::Task(task) => self.carry_out(task)?,
            // The engine orders this only for DRBD.
            CopyOrder::Open => {}
            CopyOrder::Rebuild => {
                self.removes_old = true;
                "stops, so that the replica can be rebuilt".clone_into(&mut self.details.does);
                self.server.stop()?;
                self.cannot_follow(agent);
            }
        }
        Ok(())
    }

    fn promote(&mut self, agent: &Agent) -> Result<(), String> {
        (self.primary, self.upkeep) = (None, None);
        self.removes_old = false;
        let settings = self.settings()?.clone();
        let waits_for =
            self.waits_for.clone().ok_or("the agent has not said which replicas must have each write")?;
        if self.remaking.is_some() {
            return Err("the replica is being rebuilt".to_owned());
        }
        let mut primary = self.make_primary(&settings, &waits_for, agent)?;
        self.accepts_loss = false;
        // The server may have ended in the midst of these orders.
        if let Some((host, order)) = self.catch_order {
            primary.catch_up(host, order);
        }
        if let Some(order) = self.waits_order {
            agent.report(CopyReport::Waits(order));
        }
        self.become_primary(primary);
        Ok(())
    }

    fn demote(&mut self) -> Result<(), String> {
        // A clean stop would wait for a disk that hangs, and so would the failover.
        let hung = self
            .primary
            .as_ref()
            .and_then(|primary| self.server.hung_disk(SyncSet::default(), primary.hang_timeout()));
        if hung.is_some() && self.kill_primary("its disk does not answer") {
            return Ok(());
        }
        if let Some(upkeep) = self.upkeep.take() {
            upkeep.hand_over();
        }
        if let Some(primary) = &self.primary {
            primary.end_idle_senders();
        }
        self.forget_primary();
        self.positions.save(&self.server.data, true);
        self.stop_primary().inspect(|()| slots::forget_own(&self.site()))
    }

    fn time_to_next_look(&self) -> Duration {
        let clients_wait = self.primary.as_ref().map_or_else(
            || self.server.is_on_trial.load(Ordering::Relaxed) && Instant::now() < self.hurries_until,
            Primary::is_in_gate,
        );
        if clients_wait { LOOK_SOON } else { POLL_INTERVAL }
    }

    fn look(&mut self, agent: &Agent) -> Result<(), String> {
        if self.is_remaking()? {
            return Ok(());
        }
        self.keep_up(false);
        if self.primary.is_some() {
            self.look_at_primary(agent);
            if self.hung_disk.is_some() || self.primary.as_ref().is_some_and(|primary| primary.is_idle) {
                return Ok(());
            }
            return self.file(self.settings()?.me).map(drop);
        }
        let now = Instant::now();
        if now < self.next_look {
            return Ok(());
        }
        self.next_look = now + STANDBY_POLL_INTERVAL;
        let looked = self.look_at_standby(agent);
        // After a switchover, the new primary's commits wait until this copy has passed its trial, which takes several looks.
        if self.following.is_some()
            && self.server.is_on_trial.load(Ordering::Relaxed)
            && !self.positions.now.is_ahead
        {
            self.next_look = now;
        }
        looked
    }

    fn take_hung_disk(&mut self) -> Option<HungDisk> {
        self.hung_disk.take()
    }

    fn details(&self) -> CopyDetails {
        let details = CopyDetails { problem: self.problems.in_words(), ..self.details.clone() };
        self.upkeep.as_ref().map(Upkeep::findings).unwrap_or_default().add_to(self.with_reading(details))
    }
}
