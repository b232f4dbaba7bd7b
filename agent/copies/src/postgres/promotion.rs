//! Lets the server on this host accept writes.

use std::fs;
use std::time::{Duration, Instant};

use palisade_client::copies::CopySettings;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::State;
use palisade_postgres::files::GIVES_WAY_FILE;
use palisade_proto::HostId;

use super::client::Failure;
use super::guard::Found;
use super::primary::Primary;
use super::session::Session;
use super::settings::WaitsFor;
use super::{Postgres, probe, replay, slots};
use crate::files::at;
use crate::link::Agent;
use crate::pause;

/// How long a promotion may take. The agent has a limit of its own.
const TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A promotion fails after so many starts of the server, so that another host takes over from damaged data. The first one may still meet
/// processes of a server that was killed, or WAL that needs a higher `max_connections`.
const STARTS_MAX: u32 = 2;

impl Postgres {
    /// Returns when the server accepts writes, and waits for these hosts.
    pub(super) fn make_primary(
        &mut self,
        settings: &CopySettings,
        hosts: &[HostId],
        agent: &Agent,
    ) -> Result<Primary, String> {
        probe::has_room(&self.server)?;
        let expected = self.expected_positions(settings, agent);
        self.compare_stopped(&expected, agent)?;
        let (end, mut starts, mut is_undermined) = (Instant::now() + TIMEOUT, 0, false);
        loop {
            let mut session = self.await_server(settings, hosts, &mut starts, end)?;
            let collation = session.as_mut().map_or(Ok(None), |session| self.other_collation(session));
            if let Ok(Some(why)) = collation {
                if self.server.is_primary() {
                    self.stop_primary()?;
                }
                return Err(why);
            }
            let promoted = collation.and_then(|_| match &mut session {
                Some(session) => {
                    self.compare_standby(session, &expected, agent, end)?;
                    self.promote_by(session, settings, hosts, &mut is_undermined, end)
                }
                None => self.promote_without_login(settings, hosts, end),
            });
            match promoted {
                Ok(()) => {
                    // The standbys log in as soon as the agent reports the start. After a failure, the next look tries again.
                    let role = session.as_mut().and_then(|session| session.allow_copies(settings).ok());
                    let guard = std::mem::take(&mut self.guard);
                    let mut primary =
                        Primary::new(self.server.clone(), settings.clone(), hosts.to_vec(), session, guard);
                    primary.role = role;
                    if is_undermined {
                        primary.distrust();
                    }
                    self.forget_crash();
                    return Ok(primary);
                }
                // The server has ended, or only this connection.
                Err(_)
                    if Instant::now() < end
                        && session.as_mut().is_some_and(|session| session.rows("select").is_err()) => {}
                Err(why) => return Err(why),
            }
        }
    }

    /// Starts the server if it is not running, and waits until it has read its log. `None`: it refuses the keeper's login.
    fn await_server(
        &mut self,
        settings: &CopySettings,
        hosts: &[HostId],
        starts: &mut u32,
        end: Instant,
    ) -> Result<Option<Session>, String> {
        let mut start_error = None;
        // It may be the only connection that the server allows.
        if let Some(session) = self.session.take() {
            return Ok(Some(session));
        }
        loop {
            if self.server.pid().is_none() {
                if *starts == STARTS_MAX {
                    let state = "PostgreSQL does not start";
                    return Err(start_error.map_or_else(
                        || self.server.with_last_error(state),
                        |why| format!("{state}: {why}"),
                    ));
                }
                *starts += 1;
                let started = self
                    .prepare_start(settings)
                    .and_then(|()| if self.server.resume()? { Ok(()) } else { self.server.start(false) });
                start_error = started.err();
            }
            match Session::log_in(&self.server, "palisade") {
                Ok(session) => return Ok(Some(session)),
                Err(Failure::Refused(_) | Failure::Crowded(_)) => return Ok(None),
                Err(failure) if Instant::now() > end => return Err(failure.into()),
                Err(Failure::NotReady(_) | Failure::Broken(_)) => self.give_way(hosts)?,
            }
            pause(POLL_INTERVAL * 3);
        }
    }

    /// Fails if the recovery from a crash takes longer than a takeover by one of these hosts.
    fn give_way(&mut self, hosts: &[HostId]) -> Result<(), String> {
        let marker = self.server.config.join(GIVES_WAY_FILE);
        if hosts.is_empty() {
            return Ok(());
        }
        if self.recovery_deadline.take_if(|deadline| Instant::now() > *deadline).is_some() {
            fs::write(&marker, "").map_err(at(&marker))?;
        } else if !marker.exists() || self.server.remove_generated(GIVES_WAY_FILE).is_err() {
            return Ok(());
        }
        Err("PostgreSQL needs longer to recover from its crash than another host needs to take over"
            .to_owned())
    }

    /// The server has recovered, or another host has taken over.
    pub(super) fn forget_crash(&mut self) {
        self.recovery_deadline = None;
        drop(self.server.remove_generated(GIVES_WAY_FILE));
    }

    fn promote_by(
        &mut self,
        session: &mut Session,
        settings: &CopySettings,
        hosts: &[HostId],
        is_undermined: &mut bool,
        end: Instant,
    ) -> Result<(), String> {
        // Since its start, PostgreSQL waits for a host that does not exist. So no commit can pass before it waits for the right ones.
        self.server.configure(settings, None, &WaitsFor::Hosts(hosts.to_vec()))?;
        slots::end_copying(&self.site());
        loop {
            match self.guard.look(&self.server, session)? {
                Found::InEffect => break,
                Found::Pending => pause(POLL_INTERVAL / 5),
                Found::Undermined if *is_undermined => return Err(self.guard.problem().unwrap_or_default()),
                Found::Undermined => *is_undermined = true,
            }
        }
        session.rows("select pg_promote(false) where pg_is_in_recovery()")?;
        while session.is("select pg_is_in_recovery()")? {
            if Instant::now() > end {
                return Err("PostgreSQL does not end its promotion".to_owned());
            }
            replay::end_queries_that_hold_it(session)?;
            pause(POLL_INTERVAL / 2);
        }
        Ok(session.write()?)
    }

    /// Clients may well be able to log in.
    fn promote_without_login(
        &self,
        settings: &CopySettings,
        hosts: &[HostId],
        end: Instant,
    ) -> Result<(), String> {
        self.server.configure(settings, None, &WaitsFor::Hosts(hosts.to_vec()))?;
        slots::end_copying(&self.site());
        if self.server.cluster.setting("synchronous_standby_names")?
            != WaitsFor::Hosts(hosts.to_vec()).names(settings)
        {
            return Err("Palisade cannot log in to PostgreSQL, and a file overrides its `synchronous_standby_names`. Remove that line".to_owned());
        }
        if !self.server.is_primary() {
            let mut promote = self.server.program("pg_ctl");
            promote.args(["promote", "--no-wait", "--pgdata"]).arg(&self.server.data);
            program::stdout(&mut promote, TimeLimit::QUESTION)?;
        }
        while self.server.state() != Some(State::Primary) {
            if self.server.pid().is_none() || Instant::now() > end {
                return Err(self.server.with_last_error("PostgreSQL does not end its promotion"));
            }
            pause(POLL_INTERVAL * 5);
        }
        Ok(())
    }

    /// Stops the server. If an administrator starts it by hand afterwards, it is a standby.
    pub(super) fn stop_primary(&self) -> Result<(), String> {
        let was_primary = self.server.is_primary();
        self.server.stop()?;
        if was_primary {
            // On a full disk, the next start tries again.
            drop(self.server.make_standby());
        }
        Ok(())
    }
}
