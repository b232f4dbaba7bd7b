//! How far a standby has applied the WAL that it has. It must apply all of it before it can take over.

use std::time::{Duration, Instant};

use palisade_os::time::duration_ms;
use palisade_postgres::Lsn;
use serde::Deserialize;

use super::session::LocalSession;

/// The proof that the primary's host is off, and the promotion of a standby that has applied everything.
pub(super) const MIN_TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// How many bytes a standby applies in a second, until that has been measured. A measurement counts only within the two limits.
const USUAL_RATE: u64 = 32 << 20;
const RATES: (u64, u64) = (64 << 10, 128 << 20);
/// Replay that stands still for so long raises an alarm, and so does a takeover that would take so long.
const HELD_ALARM: Duration = Duration::from_secs(10);
const TAKEOVER_ALARM: Duration = Duration::from_secs(30);
/// A standby whose replay stands still for so long is not said to take over.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
const PAGE_BYTES: u64 = 8192;

/// Finds the process that applies the WAL, if it waits for queries (PostgreSQL's manual, "Handling Query Conflicts").
macro_rules! waits_for_queries {
    () => {
        "exists (select from pg_stat_activity where backend_type = 'startup' \
         and (wait_event_type in ('Lock', 'BufferPin') or wait_event like 'RecoveryConflict%'))"
    };
}

/// Why a standby applies nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayBlocker {
    Paused,
    ConflictingQueries,
}

/// One look at a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplayReading {
    pub(super) received: Lsn,
    pub(super) replayed: Lsn,
    pub(super) blocker: Option<ReplayBlocker>,
    /// A standby with writes that the primary lacks also streams: again and again, it gets its last segment up to the point where the
    /// primary has left it. That does not count.
    pub(super) is_receiving: bool,
    /// It has applied all WAL on its disk, and has no connection for more.
    pub(super) is_at_wal_end: bool,
    /// The timeline that it receives.
    pub(super) timeline: Option<u32>,
}

impl ReplayReading {
    pub(super) fn read(session: &mut LocalSession) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Row {
            received: String,
            replayed: String,
            is_paused: bool,
            waits: bool,
            is_receiving: bool,
            is_at_end: bool,
            timeline: Option<u32>,
        }
        let Row { received, replayed, is_paused, waits, is_receiving, is_at_end, timeline } = session.typed_row(concat!(
            "select coalesce(pg_last_wal_receive_lsn(), '0/0') as received, pg_last_wal_replay_lsn() as replayed, pg_is_wal_replay_paused() as is_paused, ",
            waits_for_queries!(),
            " as waits, exists (select from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= pg_last_wal_replay_lsn()) as is_receiving, ",
            "exists (select from pg_stat_activity where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval') as is_at_end, ",
            "(select received_tli from pg_stat_wal_receiver where pg_last_wal_replay_lsn() > receive_start_lsn) as timeline"
        ))?;
        let hold =
            is_paused.then_some(ReplayBlocker::Paused).or(waits.then_some(ReplayBlocker::ConflictingQueries));
        Ok(Self {
            received: received.parse()?,
            replayed: replayed.parse()?,
            blocker: hold,
            is_receiving,
            is_at_wal_end: is_at_end,
            timeline,
        })
    }

    /// The end of its last whole record, also while the replay is held. A primary splits a record only at the end of a page
    /// (`XLogSendPhysical` in PostgreSQL's `walsender.c`).
    pub(super) fn wal_end(self) -> Lsn {
        let is_whole = self.blocker.is_some() && !self.received.0.is_multiple_of(PAGE_BYTES);
        if is_whole { self.received.max(self.replayed) } else { self.replayed }
    }

    pub(super) fn behind_bytes(self) -> u64 {
        self.received.bytes_since(self.replayed)
    }
}

/// Ends the sessions of clients while replay waits for one of them. PostgreSQL would do that only after `max_standby_streaming_delay`.
pub(super) fn terminate_blocking_queries(session: &mut LocalSession) -> Result<(), String> {
    let query = concat!(
        "select pg_terminate_backend(pid)::text from pg_stat_activity \
         where backend_type = 'client backend' and pid <> pg_backend_pid() and state <> 'idle' and ",
        waits_for_queries!()
    );
    session.prepared_rows(query).map(drop)
}

/// The readings of one standby over time.
pub(super) struct ReplayTracker {
    last: Option<(Instant, ReplayReading)>,
    advanced: Instant,
    rate: u64,
    /// Since when it has had WAL to apply, nothing to hold it up, and no progress.
    stalled: Option<Instant>,
}

impl ReplayTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self { last: None, advanced: now, rate: USUAL_RATE, stalled: None }
    }

    pub(super) fn record(&mut self, reading: ReplayReading, now: Instant) {
        let before = self.last.replace((now, reading));
        if before.is_none_or(|(_, before)| before.replayed != reading.replayed) {
            (self.advanced, self.stalled) = (now, None);
        }
        let has_work = reading.is_receiving && reading.blocker.is_none() && reading.behind_bytes() > 0;
        self.stalled = has_work.then(|| self.stalled.unwrap_or(now));
        // Only a standby that has had work all the time shows how fast it is.
        if let Some((then, before)) = before
            && reading.replayed < before.received
            && reading.is_receiving
            && (before.blocker, reading.blocker) == (None, None)
        {
            let ms = duration_ms(now - then).max(1);
            let rate = reading.replayed.bytes_since(before.replayed).saturating_mul(1000) / ms;
            self.rate = self.rate.midpoint(rate).clamp(RATES.0, RATES.1);
        }
    }

    /// For how long nothing has been applied.
    pub(super) fn idle_for(&self, now: Instant) -> Duration {
        now - self.advanced
    }

    /// Whether the replay stands still without a reason that a takeover would end.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.stalled.is_some_and(|since| now > since + STALL_TIMEOUT)
    }

    pub(super) fn takeover_estimate(&self) -> Duration {
        takeover(self.last.map_or(0, |(_, reading)| reading.behind_bytes()), self.rate)
    }

    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        let (_, reading) = self.last?;
        let what = match reading.blocker.filter(|_| self.idle_for(now) >= HELD_ALARM) {
            Some(ReplayBlocker::Paused) => {
                "its replay of the WAL is paused, so a failover takes longer. To go on, run `select pg_wal_replay_resume()` there"
            }
            Some(ReplayBlocker::ConflictingQueries) => {
                "a query there holds up its replay of the WAL, so a failover takes longer. End the query, or lower `max_standby_streaming_delay`"
            }
            None if self.is_stalled(now) && self.idle_for(now) >= HELD_ALARM => {
                "its replay of the WAL stands still, so it cannot take over. Check its disk, and then run `palisade replica restart`"
            }
            None if self.takeover_estimate() > TAKEOVER_ALARM => {
                "it replays the WAL more slowly than the primary writes. `palisade replica list` shows how long a failover would take"
            }
            None => return None,
        };
        Some(what.to_owned())
    }
}

/// How long a takeover takes with so much to apply, if the speed of the standby is not known.
pub(super) fn default_takeover_estimate(behind_bytes: u64) -> Duration {
    takeover(behind_bytes, USUAL_RATE)
}

/// Twice the time for the replay, because some records take much longer than others.
fn takeover(behind_bytes: u64, rate: u64) -> Duration {
    MIN_TAKEOVER_TIME + Duration::from_secs(behind_bytes.saturating_mul(2) / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_takeover_follows_the_speed_of_the_replay() {
        let begun = Instant::now();
        let mut replay = ReplayTracker::new(begun);
        let mut look = |second, received: u64, replayed: u64, hold| {
            let now = begun + Duration::from_secs(second);
            replay.record(
                ReplayReading {
                    received: Lsn(received << 20),
                    replayed: Lsn(replayed << 20),
                    blocker: hold,
                    is_receiving: true,
                    is_at_wal_end: false,
                    timeline: None,
                },
                now,
            );
            (
                replay.takeover_estimate().as_secs(),
                replay.problem(now).unwrap_or_default().chars().take(10).collect::<String>(),
            )
        };
        assert_eq!(look(0, 1, 1, None), (3, String::new()));
        assert_eq!(look(1, 161, 1, Some(ReplayBlocker::Paused)), (13, String::new()));
        assert_eq!(
            look(11, 161, 1, Some(ReplayBlocker::Paused)),
            (13, "its replay".to_owned()),
            "a pause says nothing about the speed"
        );
        assert_eq!(look(12, 161, 9, None), (12, String::new()));
        assert_eq!(look(13, 417, 17, None), (43, "it replays".to_owned()));
        assert_eq!(look(30, 418, 17, None).1, "its replay", "it stands still");
    }
}
