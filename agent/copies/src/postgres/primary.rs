//! The server on this host accepts writes: which standbys follow it, and which ones it waits for.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use palisade_client::copies::CopySettings;
use palisade_core::action::CopyReport;
use palisade_proto::HostId;

use super::probe::Probe;
use super::server::{Server, TEST, WaitsFor};
use super::session::{Position, Session, Standby};
use crate::link::Agent;

/// A standby that is gone for so long lags.
const GONE: Duration = Duration::from_millis(700);
/// How long a standby may take to find a new primary.
const ARRIVAL: Duration = Duration::from_secs(2);
/// A commit that waits for so long shows that a standby hangs.
const STALLED_MS: u64 = 1000;
/// A standby that is no further behind than this follows the primary.
const NEAR: Position = 16 << 20;
/// How long the clients of the database may wait while the program tests whether PostgreSQL waits for a new standby.
const TEST_LIMIT: Duration = Duration::from_millis(1500);
/// How often a state is reported that has not changed, because a new agent does not know it.
const AGAIN: Duration = Duration::from_secs(5);

pub(super) struct Primary {
    server: Server,
    settings: CopySettings,
    session: Session,
    /// The role by which the other copies log in, as this program has left it.
    role: Option<String>,
    /// The hosts that PostgreSQL is to wait for.
    waits_for: Vec<HostId>,
    /// Whether PostgreSQL has proved that it waits for them.
    is_proved: bool,
    test: Option<Test>,
    catching_up: Option<(HostId, Position, u64)>,
    standbys: BTreeMap<HostId, Seen>,
    reported: Instant,
    probe: Probe,
}

/// The last that was seen of a standby.
struct Seen {
    followed: Instant,
    /// It has hung, or did not count. It counts only after it has written this.
    must_reach: Position,
    behind: Option<Position>,
    reported: Option<bool>,
}

/// PostgreSQL shows its settings before it applies them. So a session writes something, while the settings name a standby that does not
/// exist. PostgreSQL applies them when this session goes on waiting after all real standbys have its write.
struct Test {
    hosts: Vec<HostId>,
    order: u64,
    begun: Instant,
    written: Receiver<Result<(), String>>,
    /// The write of the session, once it waits.
    position: Option<Position>,
    is_proved: bool,
}

impl Primary {
    /// Takes over a server that accepts writes, and that has proved that it waits for these hosts.
    pub(super) fn new(
        server: Server,
        settings: CopySettings,
        waits_for: Vec<HostId>,
    ) -> Result<Self, String> {
        let session = Session::open(&server, "palisade")?;
        Ok(Self {
            probe: Probe::new(server.clone()),
            is_proved: true,
            server,
            settings,
            session,
            role: None,
            waits_for,
            test: None,
            catching_up: None,
            standbys: BTreeMap::new(),
            reported: Instant::now(),
        })
    }

    /// The same in the midst of a test, which nobody ends any more.
    pub(super) fn interrupted(
        server: Server,
        settings: CopySettings,
        hosts: Vec<HostId>,
    ) -> Result<Self, String> {
        let mut primary = Self::new(server, settings, Vec::new())?;
        primary.release(hosts)?;
        primary.is_proved = false;
        Ok(primary)
    }

    /// Another configuration.
    pub(super) fn configure_anew(&mut self, settings: CopySettings) -> Result<(), String> {
        self.settings = settings;
        self.role = None;
        let waits_for = match &self.test {
            Some(test) => WaitsFor::Test(test.hosts.clone()),
            None => WaitsFor::Hosts(self.waits_for.clone()),
        };
        self.configure(&waits_for)?;
        self.session.write()
    }

    /// The orders so far were those of another agent.
    pub(super) fn forget_numbers(&mut self) {
        self.catching_up = None;
        self.standbys.values_mut().for_each(|seen| seen.reported = None);
        if let Some(test) = self.test.take() {
            // The next order tests again.
            self.is_proved = false;
            self.waits_for.extend(test.hosts);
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
        self.configure(&WaitsFor::Test(hosts.clone()))?;
        let (begun, written) = (Instant::now(), write_and_wait(&self.server));
        self.test = Some(Test { hosts, order, begun, written, position: None, is_proved: false });
        Ok(())
    }

    fn release(&mut self, hosts: Vec<HostId>) -> Result<(), String> {
        self.test = None;
        self.configure(&WaitsFor::Hosts(hosts.clone()))?;
        self.waits_for = hosts;
        // An idle server notices only with the next write that nothing keeps its sessions waiting.
        self.session.write()
    }

    fn configure(&self, waits_for: &WaitsFor) -> Result<(), String> {
        self.server.configure(&self.settings, None, waits_for)
    }

    pub(super) fn catch_up(&mut self, host: HostId, order: u64) -> Result<(), String> {
        self.catching_up = Some((host, self.session.position()?, order));
        Ok(())
    }

    /// An error says why nobody can write.
    pub(super) fn is_written_to(&mut self) -> Result<(), String> {
        self.probe.look()
    }

    /// How many bytes each standby is behind.
    pub(super) fn behind(&self) -> BTreeMap<HostId, u64> {
        self.standbys.iter().filter_map(|(host, seen)| Some((*host, seen.behind?))).collect()
    }

    /// Looks at the standbys. An error means that the server does not answer.
    pub(super) fn look(&mut self, agent: &Agent) -> Result<(), String> {
        if self.role.is_none() {
            self.role = Some(self.session.allow_copies(&self.settings)?);
        }
        let (now, position) = (Instant::now(), self.session.position()?);
        let standbys = self.session.standbys()?;
        let is_stalled = self.test.is_none() && self.session.longest_wait_ms()? > STALLED_MS;
        if let Some((host, target, order)) = self.catching_up
            && standbys.iter().any(|one| one.host == host && one.is_streaming && one.flushed >= target)
        {
            self.catching_up = None;
            agent.report(CopyReport::CaughtUp { host, order });
        }
        if now > self.reported + AGAIN {
            self.reported = now;
            // An administrator may have changed its password, or dropped it.
            let role = self.session.role()?;
            self.role.take_if(|left| *left != role);
            self.standbys.values_mut().for_each(|seen| seen.reported = None);
        }
        let others = self.settings.hosts.keys().copied().filter(|host| *host != self.settings.me);
        for host in others.collect::<Vec<_>>() {
            let standby = standbys.iter().find(|standby| standby.host == host);
            // A copy that has left this primary's history streams too, but gets no further. Clients must not wait for a test of it.
            let must_reach = if self.waits_for.contains(&host) { 0 } else { position };
            let new = Seen { followed: now + ARRIVAL, must_reach, behind: None, reported: None };
            let seen = self.standbys.entry(host).or_insert(new);
            // Rounded, so that people are not told of each write.
            seen.behind = standby.map(|standby| position.saturating_sub(standby.flushed) >> 20 << 20);
            let hangs = is_stalled
                && self.waits_for.contains(&host)
                && standby.is_some_and(|standby| standby.flushed < position);
            if hangs {
                seen.must_reach = position;
            }
            let follows = standby.is_some_and(|standby| {
                standby.is_streaming
                    && standby.flushed + NEAR > position
                    && standby.flushed >= seen.must_reach
            });
            if follows {
                seen.followed = now;
            }
            let lags = !follows && (hangs || now > seen.followed + GONE);
            if (follows || lags) && seen.reported != Some(follows) {
                seen.reported = Some(follows);
                agent.report(if follows { CopyReport::Follows(host) } else { CopyReport::Lags(host) });
            }
        }
        self.look_at_test(&standbys, position, agent)
    }

    fn look_at_test(&mut self, standbys: &[Standby], now_at: Position, agent: &Agent) -> Result<(), String> {
        let Some(test) = &mut self.test else { return Ok(()) };
        let has_written = !matches!(test.written.try_recv(), Err(TryRecvError::Empty));
        if test.is_proved && has_written {
            self.waits_for = std::mem::take(&mut test.hosts);
            self.is_proved = true;
            let order = test.order;
            self.test = None;
            agent.report(CopyReport::Waits(order));
            return Ok(());
        }
        if has_written {
            // The settings were not applied yet when the session wrote.
            test.written = write_and_wait(&self.server);
            test.position = None;
            return Ok(());
        }
        if test.position.is_none() && self.session.waits(TEST)? {
            test.position = Some(now_at.max(self.session.position()?));
        }
        let has = |host: &HostId, target: Position| {
            standbys.iter().any(|standby| standby.host == *host && standby.flushed >= target)
        };
        let is_everywhere =
            test.position.is_some_and(|target| test.hosts.iter().all(|host| has(host, target)));
        if !test.is_proved && is_everywhere && self.session.waits(TEST)? {
            test.is_proved = true;
            let hosts = test.hosts.clone();
            self.configure(&WaitsFor::Hosts(hosts))?;
            self.session.write()?;
        } else if test.begun.elapsed() > TEST_LIMIT && !test.is_proved {
            // A new standby does not write. The clients must not wait for it any longer.
            let target = test.position.unwrap_or(now_at);
            let mut late: Vec<HostId> =
                test.hosts.iter().copied().filter(|host| !has(host, target)).collect();
            if late.is_empty() {
                // PostgreSQL has not applied its settings. The agent asks for these standbys again when it hears of them again.
                late = test.hosts.iter().copied().filter(|host| !self.waits_for.contains(host)).collect();
            }
            self.release(self.waits_for.clone())?;
            for host in late {
                if let Some(seen) = self.standbys.get_mut(&host) {
                    seen.must_reach = target;
                    seen.reported = Some(false);
                }
                agent.report(CopyReport::Lags(host));
            }
        }
        Ok(())
    }
}

/// A session of its own writes, and waits for the standbys.
fn write_and_wait(server: &Server) -> Receiver<Result<(), String>> {
    let (sender, receiver) = channel();
    let server = server.clone();
    std::thread::spawn(move || {
        let written = Session::open(&server, TEST).and_then(|mut session| session.write_and_wait());
        // Nobody may wait for it any more.
        drop(sender.send(written));
    });
    receiver
}
