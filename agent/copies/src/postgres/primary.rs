//! The server on this host accepts writes: which standbys follow it, and which ones it waits for.
//!
//! A server that refuses the keeper's login goes on. Without a reading, no standby counts, so its clients then wait for none.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_client::copies::CopySettings;
use palisade_core::action::CopyReport;
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::crowd::Crowd;
use super::followers::{self, Follower, NEAR_BYTES, Sender, Standby};
use super::gate::{Gate, Step};
use super::guard::{ALARM_TIME, Found, Guard};
use super::positions::Positions;
use super::probe::{Health, Probe, refusal_in_words};
use super::problems::{Problem, Problems};
use super::server::Server;
use super::session::Session;
use super::settings::{TEST, WaitsFor};
use super::{replay, retention};
use crate::link::Agent;

/// How often a state is reported that has not changed, because a new agent does not know it.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts to log in.
const LOGIN_INTERVAL: Duration = Duration::from_millis(500);
/// The standbys of a running server that could not be asked for so long count no more.
const NO_READING_TIMEOUT: Duration = Duration::from_secs(10);
/// A standby that restarts is back sooner than the alarm about waiting writes.
const STRICT_ALARM: Duration = Duration::from_secs(3);
/// SAFE-13: the answer changes with each commit, each reload of the settings, and each change of a standby.
const SUMMARY: &str = "select pg_current_wal_flush_lsn()::text, concat(pg_conf_load_time(), \
    (select string_agg((pid, state, sync_state, write_lsn, flush_lsn, replay_lsn)::text, '') from pg_stat_get_wal_senders()))";
/// While that answer stays the same, the other questions are asked, and the files are read, only so often.
const IDLE_INTERVAL: Duration = Duration::from_millis(1500);

pub(super) struct Primary {
    server: Server,
    settings: CopySettings,
    /// The keeper's own connection, which it keeps while the server accepts no new one.
    pub(super) session: Option<Session>,
    next_login: Instant,
    /// When the server last answered, or could not have acknowledged a write.
    asked: Instant,
    /// The role by which the other copies log in, as this program has left it.
    pub(super) role: Option<String>,
    /// The hosts that PostgreSQL is to wait for.
    waits_for: Vec<HostId>,
    /// Whether PostgreSQL has proved that it waits for them.
    is_proved: bool,
    gate: Option<Gate>,
    /// The position is read with the next look.
    catching_up: Option<(HostId, Option<Lsn>, u64)>,
    followers: BTreeMap<HostId, Follower>,
    end: Lsn,
    /// When a standby was last streaming.
    streamed: Instant,
    next_report: Instant,
    pub(super) guard: Guard,
    probe: Probe,
    crowd: Crowd,
    /// As of the last look.
    senders: Vec<Sender>,
    /// The end of the WAL at the first look. A standby that has not passed it may still be on an earlier timeline.
    first: Option<WalPosition>,
    /// When a client with the name of a standby was last disconnected, and the alarm about it.
    namesake: Option<(Instant, String)>,
    /// A subscription whose commits wait for no standby.
    subscription: Option<String>,
    /// The last full look, if it has left nothing to wait for: its time, its [`SUMMARY`], and its standbys.
    settled: Option<(Instant, [String; 2], Vec<Standby>)>,
    /// The last look has found the same summary.
    pub(super) is_idle: bool,
}

impl Primary {
    /// Takes over a server that accepts writes, and that has proved that it waits for these hosts.
    pub(super) fn new(
        server: Server,
        settings: CopySettings,
        waits_for: Vec<HostId>,
        session: Option<Session>,
        guard: Guard,
    ) -> Self {
        let now = Instant::now();
        Self {
            probe: Probe::new(server.clone()),
            is_proved: true,
            server,
            settings,
            session,
            next_login: now,
            asked: now,
            role: None,
            waits_for,
            gate: None,
            catching_up: None,
            followers: BTreeMap::new(),
            end: Lsn::default(),
            streamed: now,
            next_report: now,
            guard,
            crowd: Crowd::default(),
            senders: Vec::new(),
            first: None,
            namesake: None,
            subscription: None,
            settled: None,
            is_idle: false,
        }
    }

    /// Takes over from the last keeper, which may have ended in the midst of a gate.
    pub(super) fn resume(&mut self, was_in_gate: bool) -> Result<(), String> {
        self.is_proved = !was_in_gate;
        self.configure()
    }

    pub(super) fn hang_timeout(&self) -> Duration {
        Duration::from_millis(
            self.settings.hang_timeout_ms.unwrap_or(palisade_core::config::part::Postgres::HANG_TIMEOUT.0),
        )
    }

    /// Whether clients wait for the next look.
    pub(super) fn is_in_gate(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| !gate.is_proved)
    }

    /// Notes how much WAL the standbys have. One that counts and has less than before must not count until it has that again.
    pub(super) fn note_positions(&mut self, positions: &mut Positions) {
        positions.source = None;
        positions.was_alone = self.waits_for.is_empty() && self.gate.is_none();
        let Some(first) = &self.first else { return };
        for (host, follower) in &mut self.followers {
            let Some(Standby { replayed, flushed, .. }) = follower.last else { continue };
            if let Some(seen) = positions.seen_on.get(host).filter(|seen| seen.lsn <= first.lsn) {
                follower.must_reach = follower.must_reach.max(Lsn(seen.lsn));
            }
            if replayed.0 > first.lsn && replayed <= flushed {
                positions.see_standby(*host, WalPosition { lsn: replayed.0, ..first.clone() });
            }
        }
    }

    /// Another configuration.
    pub(super) fn configure_anew(&mut self, settings: CopySettings) -> Result<(), String> {
        self.settings = settings;
        self.role = None;
        self.configure()
    }

    /// The orders so far were those of another agent.
    pub(super) fn forget_numbers(&mut self) {
        self.catching_up = None;
        self.followers.values_mut().for_each(|follower| follower.reported = None);
        if let Some(gate) = self.gate.take() {
            // The next order tests again.
            self.is_proved = false;
            self.waits_for.extend(gate.hosts);
            self.waits_for.sort_unstable();
            self.waits_for.dedup();
        }
    }

    /// Waits for these hosts from now on. The report comes when PostgreSQL does.
    pub(super) fn wait_for(&mut self, hosts: Vec<HostId>, order: u64, agent: &Agent) -> Result<(), String> {
        let is_known = self.is_proved && hosts.iter().all(|host| self.waits_for.contains(host));
        if is_known || hosts.is_empty() {
            self.release(hosts)?;
            agent.report(CopyReport::Waits(order));
            return Ok(());
        }
        let writer = Session::open(&self.server, TEST).or_else(|why| self.probe.take_spare().ok_or(why))?;
        self.server.configure(&self.settings, None, &WaitsFor::Test(hosts.clone()))?;
        match Gate::begin(writer, hosts, order) {
            Ok(gate) => self.gate = Some(gate),
            Err(why) => return self.release(self.waits_for.clone()).and(Err(why)),
        }
        Ok(())
    }

    fn release(&mut self, hosts: Vec<HostId>) -> Result<(), String> {
        self.gate = None;
        self.waits_for = hosts;
        self.configure()
    }

    fn configure(&mut self) -> Result<(), String> {
        self.settled = None;
        let waits_for = match &self.gate {
            Some(gate) if gate.is_proved => WaitsFor::Hosts(gate.hosts.clone()),
            Some(gate) => WaitsFor::Test(gate.hosts.clone()),
            None => WaitsFor::Hosts(self.waits_for.clone()),
        };
        self.server.configure(&self.settings, None, &waits_for)?;
        // An idle server notices only with the next write that nothing keeps its sessions waiting. The probe writes soon, too.
        drop(self.session.as_mut().map(Session::write));
        Ok(())
    }

    pub(super) fn catch_up(&mut self, host: HostId, order: u64) {
        self.catching_up = Some((host, None, order));
    }

    /// How many bytes each standby is behind. Rounded, so that people are not told of each write.
    pub(super) fn behind(&self) -> BTreeMap<HostId, u64> {
        let standbys = self.followers.values().filter_map(|follower| follower.last);
        standbys.map(|standby| (standby.host, self.end.since(standby.flushed) >> 20 << 20)).collect()
    }

    /// How long a standby that counts would need to take over, as the primary last saw it.
    pub(super) fn takeover_time(&self) -> Option<Duration> {
        let counted = self.waits_for.iter().filter_map(|host| self.followers.get(host)?.last);
        counted.map(|standby| replay::usual_takeover(standby.flushed.since(standby.replayed))).min()
    }

    /// SAFE-13: the standbys count no more, until they have passed a gate again.
    pub(super) fn distrust(&mut self) {
        let now = Instant::now();
        self.is_proved = false;
        for host in self.waits_for.iter().chain(self.gate.iter().flat_map(|gate| &gate.hosts)) {
            self.followers.entry(*host).or_insert_with(|| Follower::new(now, Lsn::default())).is_suspect =
                true;
        }
    }

    /// Looks at the server and its standbys.
    pub(super) fn look(&mut self, agent: &Agent, problems: &mut Problems) -> Health {
        let (now, before) = (Instant::now(), self.end);
        if self.session.is_none() && now >= self.next_login {
            self.session = Session::open(&self.server, "palisade").ok().or_else(|| self.probe.take_spare());
            self.next_login = Instant::now() + LOGIN_INTERVAL;
        }
        let was_connected = self.session.is_some();
        self.is_idle = false;
        // PostgreSQL ends all connections when one of its processes crashes, and goes on.
        let asked = if was_connected { self.ask(agent) } else { Ok(()) };
        let health = self.probe.look(self.end > before, self.hang_timeout());
        if let Err(why) = &asked {
            eprintln!("{why}");
            self.session.take_if(|session| session.position().is_err());
        }
        if (was_connected && asked.is_ok()) || matches!(health, Health::NotReady(_)) {
            self.asked = now;
        } else if now > self.asked + NO_READING_TIMEOUT {
            self.distrust();
            self.judge(&[], agent);
        }
        let refusal = if let Health::Refuses(why) = &health { Some(refusal_in_words(why)) } else { None };
        problems.set(Problem::Login, refusal);
        problems.set(Problem::Settings, self.guard.problem());
        self.namesake.take_if(|(at, _)| at.elapsed() > ALARM_TIME);
        problems.set(Problem::Namesake, self.namesake.as_ref().map(|(_, what)| what.clone()));
        let may_lose = |name: &String| {
            format!(
                "a failover can lose rows of the subscription {name}, whose commits wait for no standby. In its database, run `alter subscription {name} set (synchronous_commit = on)`"
            )
        };
        problems.set(Problem::Subscription, self.subscription.as_ref().map(may_lose));
        let is_alone =
            self.waits_for.is_empty() && self.session.is_some() && now > self.streamed + STRICT_ALARM;
        let waits = "writes wait, because `synchronous_strict` is set and no standby follows. Repair the standby, or remove this setting and run `palisade push`";
        problems.set(Problem::Strict, (self.settings.is_strict && is_alone).then(|| waits.to_owned()));
        health
    }

    fn ask(&mut self, agent: &Agent) -> Result<(), String> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let summary: [String; 2] = session.polled_row(SUMMARY)?;
        let settled = self.settled.take().filter(|_| self.gate.is_none() && self.catching_up.is_none());
        if let Some((at, before, standbys)) = settled
            && before == summary
            && at.elapsed() < IDLE_INTERVAL
        {
            self.judge(&standbys, agent);
            (self.settled, self.is_idle) = (Some((at, before, standbys)), true);
            return Ok(());
        }
        let end: Lsn = summary[0].parse()?;
        self.end = end;
        if self.first.is_none() {
            let timeline = session.value("select left(pg_walfile_name(pg_current_wal_lsn()), 8)")?;
            let timeline = u32::from_str_radix(&timeline, 16)
                .map_err(|error| format!("timeline {timeline}: {error}"))?;
            self.first = Some(WalPosition { system: session.system()?, timeline, lsn: end.0 });
        }
        let senders = followers::senders(session)?;
        if self.settings.is_strict && self.settings.asks_others && senders.is_empty() {
            self.crowd.look(session, agent)?;
        }
        // After the standbys were read, so that none of them is called complete on settings that were no longer in effect.
        let found = self.guard.look(&self.server, session)?;
        if found == Found::Undermined {
            self.distrust();
        }
        let standbys = self.own_standbys(&senders)?;
        if found == Found::InEffect && self.is_proved && !senders.is_empty() {
            self.settled = Some((Instant::now(), summary, standbys.clone()));
        }
        self.senders = senders;
        self.judge(&standbys, agent);
        if let Some((host, target, order)) = &mut self.catching_up {
            let (host, target, order) = (*host, *target.get_or_insert(end), *order);
            let has_it = |one: &Standby| one.host == host && one.is_streaming && one.flushed >= target;
            if self.is_proved && standbys.iter().any(has_it) {
                self.catching_up = None;
                agent.report(CopyReport::CaughtUp { host, order });
            }
        }
        self.look_at_gate(&standbys, agent)?;
        self.do_chores()
    }

    /// SAFE-13: the standbys count only while PostgreSQL says that commits wait for them, and for no other client in their place.
    fn own_standbys(&mut self, senders: &[Sender]) -> Result<Vec<Standby>, String> {
        let mut standbys: Vec<Standby> = Vec::new();
        for sender in senders {
            if let Some(standby) = sender.standby(&self.settings) {
                if standbys.iter().any(|newer| newer.host == standby.host) {
                    // Commits would wait for this broken connection until `wal_sender_timeout`.
                    self.server.end_process(sender.pid);
                } else if sender.is_ignored && self.is_proved && self.waits_for.contains(&standby.host) {
                    self.distrust();
                }
                standbys.push(standby);
                continue;
            }
            if sender.is_synchronous == Some(true) {
                self.distrust();
            }
            let Sender { pid, name, address, .. } = sender;
            let place = address.map_or_else(|| "this host".to_owned(), |address| address.to_string());
            let what = format!(
                "a replication client on {place} uses the name {name}, so it could confirm commits in place of a standby. Palisade has disconnected it. Give it another `application_name`"
            );
            self.namesake = Some((Instant::now(), what));
            self.session
                .as_mut()
                .map(|session| session.rows(&format!("select pg_terminate_backend({pid})")))
                .transpose()?;
        }
        Ok(standbys)
    }

    /// Before a stop, which would wait a minute for each connection to a host that has died. A copy that counts keeps its newest
    /// connection, and so does an asynchronous one that makes progress.
    pub(super) fn end_idle_senders(&self) {
        let mut spared = std::collections::BTreeSet::new();
        let is_needed = |host: &HostId| {
            self.waits_for.contains(host)
                || (self.settings.reports_age
                    && self.followers.get(host).is_some_and(|follower| follower.is_moving(Instant::now())))
        };
        for sender in &self.senders {
            let host = sender.standby(&self.settings).map(|standby| standby.host);
            if !host.filter(is_needed).is_some_and(|host| spared.insert(host)) {
                self.server.end_process(sender.pid);
            }
        }
    }

    /// Reports which standbys follow.
    fn judge(&mut self, standbys: &[Standby], agent: &Agent) {
        let now = Instant::now();
        if standbys.iter().any(|standby| standby.is_streaming) {
            self.streamed = now;
        }
        self.followers.retain(|host, _| self.settings.hosts.contains_key(host));
        for host in self.settings.hosts.keys().copied().filter(|host| *host != self.settings.me) {
            let is_waited_for = self.waits_for.contains(&host)
                || self.gate.as_ref().is_some_and(|gate| gate.hosts.contains(&host));
            // A copy that has left this primary's history streams too, but gets no further. Clients must not wait for its gate.
            let must_reach = if is_waited_for { Lsn::default() } else { self.end };
            let follower = self.followers.entry(host).or_insert_with(|| Follower::new(now, must_reach));
            let standby = standbys.iter().find(|standby| standby.host == host).copied();
            if let Some(follows) = follower.follows(standby, self.end, is_waited_for, now)
                && follower.reported.replace(follows) != Some(follows)
            {
                agent.report(if follows { CopyReport::Follows(host) } else { CopyReport::Lags(host) });
            }
        }
    }

    fn look_at_gate(&mut self, standbys: &[Standby], agent: &Agent) -> Result<(), String> {
        let (Some(gate), Some(session)) = (&mut self.gate, &mut self.session) else { return Ok(()) };
        match gate.look(session, standbys, self.end)? {
            Step::Waits => Ok(()),
            Step::Proved => self.configure(),
            Step::Passed => {
                (self.waits_for, self.is_proved) = (std::mem::take(&mut gate.hosts), true);
                agent.report(CopyReport::Waits(gate.order));
                self.gate = None;
                Ok(())
            }
            Step::Late(late, target) => {
                // The agent asks for these standbys again when it hears that they follow. One that counts already stays, even if it is slow.
                let mut new: Vec<HostId> =
                    gate.hosts.iter().copied().filter(|host| !self.waits_for.contains(host)).collect();
                if new.is_empty() {
                    new = late;
                }
                for (host, follower) in self.followers.iter_mut().filter(|(host, _)| new.contains(host)) {
                    (follower.must_reach, follower.reported) = (target, Some(false));
                    agent.report(CopyReport::Lags(*host));
                }
                self.release(self.waits_for.clone())
            }
        }
    }

    /// What can wait for some seconds.
    fn do_chores(&mut self) -> Result<(), String> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let now = Instant::now();
        let is_due = now >= self.next_report;
        if is_due {
            self.next_report = now + REPORT_INTERVAL;
            // An administrator may have changed its password, or dropped it.
            let role = session.role()?;
            self.role.take_if(|left| *left != role);
            self.subscription = session.weak_subscription()?.filter(|_| !self.settings.reports_age);
            self.followers.values_mut().for_each(|follower| follower.reported = None);
        }
        if self.role.is_none() {
            self.role = Some(session.allow_copies(&self.settings)?);
        }
        let is_near = |standby: Standby| self.end.since(standby.flushed) < NEAR_BYTES;
        let is_needed = !self.followers.values().all(|follower| follower.last.is_some_and(is_near));
        let is_urgent = is_needed && self.server.kept_wal_mib() == retention::USUAL_MIB;
        if (is_due || is_urgent) && retention::adjust(&self.server, session, is_needed)? {
            self.configure()?;
        }
        Ok(())
    }
}
