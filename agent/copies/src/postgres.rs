//! PostgreSQL clusters as Debian installs them. The server always starts as a standby, and only an order of the agent promotes it.

mod primary;
mod probe;
mod remake;
mod server;
mod session;
mod tablespaces;

use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use palisade_client::copies::{CORRUPT_FILE, CopyDetails, CopyMessage, CopySettings};
use palisade_core::action::{CopyOrder, CopyReport};
use palisade_proto::HostId;
use palisade_proto::copies::{CopyRegister, CopyState};

use crate::copy_file::CopyFile;
use crate::keeper::Store;
use crate::link::Agent;
use crate::pause;
use primary::Primary;
use remake::{Old, Source};
use server::{Server, WaitsFor};
use session::{Session, is_primary_there};

/// How often a standby is looked at, which nobody waits for.
const LOOK_AT_STANDBY: Duration = Duration::from_secs(1);
/// A standby that can reach the primary and receives nothing for so long cannot follow it as it is.
const UNABLE: Duration = Duration::from_secs(8);
/// The time between two attempts to make a copy anew, or to start a server that does not start.
const AGAIN: Duration = Duration::from_secs(20);
/// How long a promotion may take. The agent has a limit of its own.
const PROMOTION: Duration = Duration::from_secs(3600);

/// A promotion fails after so many starts of the server, so that another host takes over from damaged data. The first one may still meet
/// processes of a server that was killed.
const STARTS: u32 = 2;

/// A person writes this file beside `postgresql.conf` to accept a copy whose indexes may be wrong.
const OTHER_COLLATIONS: &str = "palisade-other-collations";

/// One PostgreSQL cluster.
pub(crate) struct Postgres {
    server: Server,
    settings: Option<CopySettings>,
    /// The file beside the data as the agent knows it.
    reported: Option<CopyFile>,
    /// The connection of the last look at the standby. A new one costs PostgreSQL a new process.
    session: Option<Session>,
    /// The server accepts writes.
    primary: Option<Primary>,
    /// The hosts that the server is to wait for, also after a restart. `None`: the agent has not said it yet.
    waits_for: Option<Vec<HostId>>,
    /// The numbers of the last orders to wait, and to say when a copy has caught up.
    waits_order: Option<u64>,
    catch_order: Option<(HostId, u64)>,
    following: Option<HostId>,
    /// The copy is being made anew.
    remaking: Option<Receiver<Result<(remake::Done, Source), String>>>,
    /// The source of a new copy that has not answered yet, and when to ask next whether that primary is still there.
    source: Option<(Source, Instant)>,
    /// An operator wants the old copy removed before a new one is made. The server stays stopped until then.
    removes_old: bool,
    /// The agent was told that the copy has to be made anew.
    cannot_follow: bool,
    /// Since when this standby receives nothing.
    silent_since: Option<Instant>,
    next_look: Instant,
    next_start: Instant,
    details: CopyDetails,
}

impl Postgres {
    /// A cluster such as `15/main`.
    pub(crate) fn find(name: &str) -> Result<Self, String> {
        let now = Instant::now();
        Ok(Self {
            server: Server::find(name)?,
            settings: None,
            reported: None,
            session: None,
            primary: None,
            waits_for: None,
            waits_order: None,
            catch_order: None,
            following: None,
            remaking: None,
            source: None,
            removes_old: false,
            cannot_follow: false,
            silent_since: None,
            next_look: now,
            next_start: now,
            details: CopyDetails::default(),
        })
    }

    fn file(&self, me: HostId) -> CopyFile {
        CopyFile::read(&self.server.data, me, self.server.has_data())
    }

    /// Tells the agent what the copy is worth, if that has changed.
    fn report(&mut self, me: HostId, agent: &Agent) -> CopyFile {
        let file = self.file(me);
        if self.reported.as_ref() != Some(&file) {
            agent.report(file.report());
            self.reported = Some(file.clone());
        }
        file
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

    fn begin_to_remake(&mut self, host: HostId, old: Old) -> Result<(), String> {
        self.following = Some(host);
        self.reported = None;
        // An order that comes late must not spoil the copy that was just made.
        if self.primary.is_some() || self.remaking.is_some() || !std::mem::take(&mut self.cannot_follow) {
            return Ok(());
        }
        let (sender, done) = channel();
        let (server, settings) = (self.server.clone(), self.settings()?.clone());
        // A copy of all data takes hours.
        std::thread::spawn(move || drop(sender.send(remake::remake(&server, &settings, host, old))));
        (self.remaking, self.source) = (Some(done), None);
        self.details.does = format!("is made anew from {}", self.name(host));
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
        self.silent_since = None;
        match done {
            Ok((done, source)) => {
                eprintln!("{}", done.what);
                self.source = Some((source, Instant::now() + UNABLE));
                // It is there only after a scrub has found the old copy corrupt.
                drop(std::fs::remove_file(self.server.config.join(CORRUPT_FILE)));
                self.details.kept_aside.extend(done.kept_aside);
                self.details.problem = None;
                self.next_start = Instant::now();
                Ok(false)
            }
            Err(why) => {
                self.next_start = Instant::now() + AGAIN;
                let why = format!("the copy could not be made anew: {why}");
                self.details.problem = Some(why.clone());
                Err(why)
            }
        }
    }

    fn look_at_standby(&mut self, agent: &Agent) -> Result<(), String> {
        let settings = self.settings()?.clone();
        let file = self.report(settings.me, agent);
        let (now, session) = (Instant::now(), self.session.take());
        if self.server.is_primary() {
            return self.find_primary(settings);
        }
        if self.has_lost_source(&settings, now) {
            self.cannot_follow(agent);
            return Ok(());
        }
        if self.server.pid().is_none() {
            if self.removes_old || now < self.next_start {
                return Ok(());
            }
            self.next_start = now + AGAIN;
            if file.is_made {
                return self.start(&settings);
            }
            if let Some(host) = self.following {
                self.details.does = format!("has to be made anew from {}", self.name(host));
                self.cannot_follow(agent);
            }
            return Ok(());
        }
        let mut session = session.map_or_else(|| Session::open(&self.server, "palisade"), Ok)?;
        // A standby restarts for a new backup, so that it archives after a takeover. A primary would interrupt its clients.
        if settings.archive.is_some() && session.lacks_archiver()? {
            self.next_start = now;
            return self.server.stop();
        }
        self.ask_standby(&mut session, &settings, &file, agent)?;
        self.session = Some(session);
        Ok(())
    }

    /// Whether a new copy may never answer, because its primary has ended before the copy had read enough of its log, or because its
    /// server has not survived the rewind.
    fn has_lost_source(&mut self, settings: &CopySettings, now: Instant) -> bool {
        let (Some((source, next)), Some(primary)) = (&mut self.source, self.following) else { return false };
        if now < *next {
            return false;
        }
        *next = now + UNABLE;
        let has_died = source.is_rewound && self.server.pid().is_none();
        has_died
            || (source.is_replaced(&self.server, settings, primary)
                && Session::open(&self.server, "palisade").is_err())
    }

    /// Whether the running standby follows the primary.
    fn ask_standby(
        &mut self,
        session: &mut Session,
        settings: &CopySettings,
        file: &CopyFile,
        agent: &Agent,
    ) -> Result<(), String> {
        let now = Instant::now();
        self.source = None;
        self.details.newest_write_ms = session.newest_write_ms()?.or(self.details.newest_write_ms);
        self.details.problem = self.check_collations(session).err();
        let Some(primary) = self.following else {
            "waits for a primary".clone_into(&mut self.details.does);
            return Ok(());
        };
        if session.is_receiving()? {
            self.silent_since = None;
            self.details.does = format!("follows {}", self.name(primary));
            if settings.reports_age
                && let Some(ms) = session.age_ms()?
            {
                agent.report(CopyReport::Behind { ms });
            }
            if file.state == CopyState::Partial {
                // It answers, so it has all that it needs for a start.
                let file = CopyFile::new(settings.me, CopyState::Usable, CopyRegister::default());
                file.write(&self.server.data)?;
                self.report(settings.me, agent);
            }
            return Ok(());
        }
        let Some(host) = settings.hosts.get(&primary) else { return Ok(()) };
        self.details.does = format!("waits for {}", self.name(primary));
        let since = *self.silent_since.get_or_insert(now);
        let address = host.address.to_string();
        if now > since + UNABLE && is_primary_there(&self.server, settings, &address) {
            self.silent_since = None;
            self.cannot_follow(agent);
        }
        Ok(())
    }

    fn start(&self, settings: &CopySettings) -> Result<(), String> {
        self.server.end_orphans();
        self.server.configure(settings, self.following, &WaitsFor::NotPromoted)?;
        self.server.start()
    }

    /// Starts the server if it is not running, and waits until it has read its log.
    fn await_session(&self, settings: &CopySettings, end: Instant) -> Result<Session, String> {
        let mut starts = 0;
        loop {
            let is_down = self.server.pid().is_none();
            starts += u32::from(is_down);
            let started = if is_down { self.start(settings) } else { Ok(()) };
            match started.and_then(|()| Session::open(&self.server, "palisade")) {
                Ok(session) => return Ok(session),
                Err(why) if starts >= STARTS && self.server.pid().is_none() => {
                    return Err(format!(
                        "PostgreSQL does not start, and its log in /var/log/postgresql says why: {why}"
                    ));
                }
                Err(_) if Instant::now() < end => pause(Duration::from_millis(50)),
                Err(why) => return Err(why),
            }
        }
    }

    /// After an upgrade of the operating system, a copy can sort text in another way than its indexes.
    fn check_collations(&self, session: &mut Session) -> Result<(), String> {
        let accepted = self.server.config.join(OTHER_COLLATIONS);
        match session.other_collation()? {
            Some(other) if !accepted.exists() => Err(format!(
                "the C library of this host may sort text in another way ({other}), so PostgreSQL could miss rows here. Upgrade both hosts, \
                 or accept it with `touch {}`, and run `reindexdb --all` after the takeover",
                accepted.display()
            )),
            Some(_) | None => Ok(()),
        }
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
        match self.server.configured(&settings) {
            // This program has started again.
            WaitsFor::Hosts(hosts) => {
                self.primary = Some(Primary::new(self.server.clone(), settings, hosts)?);
                Ok(())
            }
            WaitsFor::Test(hosts) => {
                self.primary = Some(Primary::interrupted(self.server.clone(), settings, hosts)?);
                Ok(())
            }
            // The agent sees that it runs, and ends it where it must not run.
            WaitsFor::NotPromoted => {
                let why = "somebody has promoted PostgreSQL by hand on this host. Its writes wait, and the agent stops it";
                self.details.problem = Some(why.to_owned());
                Err(why.to_owned())
            }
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
        self.reported = None;
        self.report(settings.me, agent);
        let has_changed = self.settings.replace(settings.clone()).is_some_and(|old| old != settings);
        self.next_look = Instant::now();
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
            CopyOrder::Store(register) => {
                let file = self.file(settings.me);
                CopyFile { register: register.clone(), ..file }.write(&self.server.data)?;
                agent.report(CopyReport::Stored(register));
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
                    primary.catch_up(host, order)?;
                }
            }
            CopyOrder::Follow(host) => {
                if !self.server.is_primary() {
                    self.following = Some(host);
                    self.silent_since = None;
                    self.server.configure(&settings, Some(host), &WaitsFor::NotPromoted)?;
                    self.next_look = Instant::now();
                }
            }
            CopyOrder::Remake { from, keeps_old } => {
                let is_corrupt = self.server.config.join(CORRUPT_FILE).exists();
                let old = match std::mem::take(&mut self.removes_old) {
                    _ if keeps_old || is_corrupt => Old::Keep,
                    true => Old::Remove,
                    false => Old::Rewind,
                };
                self.begin_to_remake(from, old)?;
            }
            // The keeper does that for every kind of data.
            CopyOrder::End => {}
            CopyOrder::Rebuild => {
                self.removes_old = true;
                "stops, so that the copy can be made anew".clone_into(&mut self.details.does);
                self.server.stop()?;
                self.cannot_follow(agent);
            }
        }
        Ok(())
    }

    fn promote(&mut self, agent: &Agent) -> Result<(), String> {
        (self.primary, self.session) = (None, None);
        self.removes_old = false;
        let settings = self.settings()?.clone();
        let waits_for =
            self.waits_for.clone().ok_or("the agent has not said which copies must have each write")?;
        if self.remaking.is_some() {
            return Err("the copy is being made anew".to_owned());
        }
        probe::has_room(&self.server)?;
        let end = Instant::now() + PROMOTION;
        let mut session = self.await_session(&settings, end)?;
        self.check_collations(&mut session)?;
        // Since its start, PostgreSQL waits for a host that does not exist. So no commit can pass before it waits for the right ones.
        self.server.configure(&settings, None, &WaitsFor::Hosts(waits_for.clone()))?;
        if session.is_standby()? {
            session.promote()?;
            while session.is_standby()? {
                if Instant::now() > end {
                    return Err("PostgreSQL does not end its promotion".to_owned());
                }
                pause(Duration::from_millis(5));
            }
        }
        session.write()?;
        let mut primary = Primary::new(self.server.clone(), settings, waits_for)?;
        // The server may have ended in the midst of these orders.
        if let Some((host, order)) = self.catch_order {
            primary.catch_up(host, order)?;
        }
        if let Some(order) = self.waits_order {
            agent.report(CopyReport::Waits(order));
        }
        self.primary = Some(primary);
        self.following = None;
        self.details.problem = None;
        self.details.newest_write_ms = None;
        "is the primary".clone_into(&mut self.details.does);
        Ok(())
    }

    fn demote(&mut self) -> Result<(), String> {
        self.primary = None;
        self.next_start = Instant::now();
        self.details.behind.clear();
        self.server.stop()
    }

    fn look(&mut self, agent: &Agent) -> Result<(), String> {
        if self.is_remaking()? {
            return Ok(());
        }
        if let Some(primary) = &mut self.primary {
            let looked = primary.look(agent);
            self.details.behind = primary.behind();
            if let Err(why) = primary.is_written_to() {
                self.server.kill();
                eprintln!("PostgreSQL was killed, and the agent starts it again: {why}");
            }
            if looked.is_err() {
                // PostgreSQL ends all connections when one of its processes crashes, and goes on. The next look finds it.
                self.primary = None;
                self.next_look = Instant::now();
            }
            if self.server.pid().is_none() {
                self.primary = None;
                agent.tell(&CopyMessage::Ended);
            }
            return looked;
        }
        let now = Instant::now();
        if now < self.next_look {
            return Ok(());
        }
        self.next_look = now + LOOK_AT_STANDBY;
        self.look_at_standby(agent)
    }

    fn details(&self) -> CopyDetails {
        self.details.clone()
    }
}
