//! SAFE-13: before a promotion, this copy is compared with what the reachable copies have seen of it (`positions.rs`). A copy that has lost WAL
//! gives way, whatever the sync sets say.

use std::time::{Duration, Instant, UNIX_EPOCH};

use palisade_client::copies::CopySettings;
use palisade_core::status::{CopyRole, CopyStatus, WalPosition};
use palisade_os::wait;
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use palisade_proto::copies::CopyState;

use super::replay::{self, Hold, Reading};
use super::session::Session;
use super::{Postgres, lineage};
use crate::copy_file::CopyFile;
use crate::keeper::{LOOK_SOON, POLL_INTERVAL};
use crate::link::Agent;

/// After so long, the start goes on without the word of a copy. If that copy is ahead, it keeps its data (`lineage.rs`).
const OTHERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The agent is asked again after so long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The last record of a stopped primary, with the header of a page, is shorter than this.
const CHECKPOINT_BYTES: u64 = 256;

/// The alarm on a host that has given way.
pub(super) const IS_ROLLED_BACK: &str = "it lacks writes that it once had, as after a restore from a snapshot, so it follows the replica that has \
    them. If that replica does not start by itself, run `palisade workload start` with --accept-loss on its host";

/// The name of each other host, with the position that this copy must have.
pub(super) type Expected = Vec<(String, WalPosition)>;

impl Postgres {
    /// Asks the other hosts, unless this copy is beyond doubt or an operator has chosen it.
    pub(super) fn expected_positions(&self, settings: &CopySettings, agent: &Agent) -> Expected {
        let has_streamed = self.standby.streamed_as.is_some_and(|pid| self.server.pid() == Some(pid));
        if has_streamed || self.accepts_loss || self.server.is_restored() || !settings.asks_others {
            return Vec::new();
        }
        let mut others = None;
        wait::within(OTHERS_TIMEOUT, POLL_INTERVAL, || {
            agent.ask_others();
            wait::within(ANSWER_TIMEOUT, LOOK_SOON, || {
                agent.take_others().map(|now| others = Some(now)).is_some()
            });
            others.as_ref().is_some_and(|others| !others.iter().any(may_know_more))
        });
        others.into_iter().flatten().filter_map(|copy| expected_by(copy, settings.me)).collect()
    }

    /// Fails if the data of a stopped primary lacks an expected position. Its start would write other WAL in that place.
    pub(super) fn compare_stopped(&mut self, expected: &Expected, agent: &Agent) -> Result<(), String> {
        if !self.server.is_stopped_primary() {
            return Ok(());
        }
        let end = Lsn(self.server.cluster.control(&self.server.data)?.checkpoint.0 + CHECKPOINT_BYTES);
        let own = self.position_at(end)?;
        if let Some(host) = host_ahead(expected, &own) {
            return self.give_way_to(host, agent);
        }
        self.positions
            .now
            .resume_at(own, palisade_client::jobs::ms(UNIX_EPOCH.elapsed().unwrap_or_default()));
        self.positions.save(&self.server.data, true);
        Ok(())
    }

    /// Fails if a standby has applied all of its WAL, and lacks an expected position.
    pub(super) fn compare_standby(
        &mut self,
        session: &mut Session,
        expected: &Expected,
        agent: &Agent,
        end: Instant,
    ) -> Result<(), String> {
        let mut was_at_end = false;
        while !expected.is_empty() && session.is("select pg_is_in_recovery()")? {
            let reading = Reading::of(session)?;
            let Some(host) = host_ahead(expected, &self.position_at(reading.replayed)?) else { break };
            if std::mem::replace(&mut was_at_end, reading.is_at_end) {
                return self.give_way_to(host, agent);
            }
            match reading.hold {
                _ if Instant::now() > end => return Err("PostgreSQL does not end its replay".to_owned()),
                Some(Hold::Paused) => drop(session.rows("select pg_wal_replay_resume()")?),
                Some(Hold::Queries) => replay::end_queries_that_hold_it(session)?,
                None => {}
            }
            wait::pause(POLL_INTERVAL / 2);
        }
        Ok(())
    }

    fn position_at(&self, end: Lsn) -> Result<WalPosition, String> {
        let system = self.server.cluster.control(&self.server.data)?.system;
        Ok(WalPosition { system, timeline: lineage::newest_timeline(&self.server.data)?, lsn: end.0 })
    }

    /// A partial copy neither starts nor counts, until it has followed a primary.
    fn give_way_to(&mut self, host: &str, agent: &Agent) -> Result<(), String> {
        let me = self.settings()?.me;
        let file = self.file(me)?;
        self.write_file(CopyFile { state: CopyState::Partial, ..file })?;
        self.report(me, agent)?;
        Err(format!("this replica lacks writes that {host} has, as after a restore from a snapshot"))
    }
}

/// The position that another copy has seen on this host. A standby that counted has seen only its primary, which may have been rolled back
/// together with this host. So it expects all that it has itself, and starts in the place of a copy that has less.
fn expected_by(copy: CopyStatus, me: HostId) -> Option<(String, WalPosition)> {
    let mut seen_on = copy.server?.seen_on;
    let position = seen_on.remove(&me);
    let own = seen_on.into_values().filter(|_| copy.complete).max_by_key(|seen| (seen.timeline, seen.lsn));
    Some((copy.host, position.or(own)?))
}

fn host_ahead<'a>(expected: &'a Expected, own: &WalPosition) -> Option<&'a str> {
    expected.iter().find(|(_, seen)| own.is_before(seen)).map(|(host, _)| host.as_str())
}

fn may_know_more(copy: &CopyStatus) -> bool {
    match &copy.server {
        Some(server) => server.is_reading_wal,
        // A host that has just booted reports an absent copy until its keeper has looked.
        None => copy.state != CopyRole::Partial,
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::ServerStatus;

    use super::*;

    #[test]
    fn safe_13_a_copy_needs_what_was_seen_on_it_or_what_a_complete_one_has() {
        let [a, me] = [0, 1].map(|number| HostId::new(number).unwrap());
        for (seen, complete, expected) in [
            (vec![(a, 90), (me, 50)], true, Some(50)),
            (vec![(me, 50)], false, Some(50)),
            (vec![(a, 90)], true, Some(90)),
            (vec![(a, 90)], false, None),
        ] {
            let at = |(host, lsn)| (host, WalPosition { system: String::new(), timeline: 1, lsn });
            let server =
                ServerStatus { seen_on: seen.into_iter().map(at).collect(), ..ServerStatus::default() };
            let copy = CopyStatus { complete, server: Some(server), ..CopyStatus::default() };
            assert_eq!(expected_by(copy, me).map(|(_, position)| position.lsn), expected);
        }
    }
}
