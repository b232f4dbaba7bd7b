//! How far a standby has applied the WAL that it has. It must apply all of it before it can take over.

use std::time::{Duration, Instant};

use palisade_os::time::duration_ms;
use palisade_postgres::Lsn;
use serde::Deserialize;

use super::session::Session;

/// The proof that the primary's host is off, and the promotion of a standby that has applied everything.
pub(super) const QUICKEST_TAKEOVER: Duration = Duration::from_secs(3);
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
pub(super) enum Hold {
    Paused,
    Queries,
}

/// One look at a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) received: Lsn,
    pub(super) replayed: Lsn,
    pub(super) hold: Option<Hold>,
    /// A standby with writes that the primary lacks also streams: again and again, it gets its last segment up to the point where the
    /// primary has left it. That does not count.
    pub(super) is_receiving: bool,
    /// It has applied all WAL on its disk, and has no connection for more.
    pub(super) is_at_end: bool,
    /// The timeline that it receives.
    pub(super) timeline: Option<u32>,
}

impl Reading {
    pub(super) fn of(session: &mut Session) -> Result<Self, String> {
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
        let hold = is_paused.then_some(Hold::Paused).or(waits.then_some(Hold::Queries));
        Ok(Self {
            received: received.parse()?,
            replayed: replayed.parse()?,
            hold,
            is_receiving,
            is_at_end,
            timeline,
        })
    }

    /// The end of its last whole record, also while the replay is held. A primary splits a record only at the end of a page
    /// (`XLogSendPhysical` in PostgreSQL's `walsender.c`).
    pub(super) fn end(self) -> Lsn {
        let is_whole = self.hold.is_some() && !self.received.0.is_multiple_of(PAGE_BYTES);
        if is_whole { self.received.max(self.replayed) } else { self.replayed }
    }

    pub(super) fn behind_bytes(self) -> u64 {
        self.received.bytes_since(self.replayed)
    }
}

/// Ends the sessions of clients while replay waits for one of them. PostgreSQL would do that only after `max_standby_streaming_delay`.
pub(super) fn end_queries_that_hold_it(session: &mut Session) -> Result<(), String> {
    let query = concat!(
        "select pg_terminate_backend(pid)::text from pg_stat_activity \
         where backend_type = 'client backend' and pid <> pg_backend_pid() and state <> 'idle' and ",
        waits_for_queries!()
    );
    session.polled(query).map(drop)
}

/// The readings of one standby over time.
pub(super) struct Replay {
    last: Option<(Instant, Reading)>,
    advanced: Instant,
    rate: u64,
    /// Since when it has had WAL to apply, nothing to hold it up, and no progress.
    stalled: Option<Instant>,
}

impl Replay {
    pub(super) fn new(now: Instant) -> Self {
        Self { last: None, advanced: now, rate: USUAL_RATE, stalled: None }
    }

    pub(super) fn take(&mut self, reading: Reading, now: Instant) {
        let before = self.last.replace((now, reading));
        if before.is_none_or(|(_, before)| before.replayed != reading.replayed) {
            (self.advanced, self.stalled) = (now, None);
        }
        let has_work = reading.is_receiving && reading.hold.is_none() && reading.behind_bytes() > 0;
        self.stalled = has_work.then(|| self.stalled.unwrap_or(now));
        // Only a standby that has had work all the time shows how fast it is.
        if let Some((then, before)) = before
            && reading.replayed < before.received
            && reading.is_receiving
            && (before.hold, reading.hold) == (None, None)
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

    pub(super) fn takeover(&self) -> Duration {
        takeover(self.last.map_or(0, |(_, reading)| reading.behind_bytes()), self.rate)
    }

    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        let (_, reading) = self.last?;
        let what = match reading.hold.filter(|_| self.idle_for(now) >= HELD_ALARM) {
            Some(Hold::Paused) => {
                "its replay of the WAL is paused, so a failover takes longer. To go on, run `select pg_wal_replay_resume()` there"
            }
            Some(Hold::Queries) => {
                "a query there holds up its replay of the WAL, so a failover takes longer. End the query, or lower `max_standby_streaming_delay`"
            }
            None if self.is_stalled(now) && self.idle_for(now) >= HELD_ALARM => {
                "its replay of the WAL stands still, so it cannot take over. Check its disk, and then run `palisade replica restart`"
            }
            None if self.takeover() > TAKEOVER_ALARM => {
                "it replays the WAL more slowly than the primary writes. `palisade replica list` shows how long a failover would take"
            }
            None => return None,
        };
        Some(what.to_owned())
    }
}

/// How long a takeover takes with so much to apply, if the speed of the standby is not known.
pub(super) fn usual_takeover(behind_bytes: u64) -> Duration {
    takeover(behind_bytes, USUAL_RATE)
}

/// Twice the time for the replay, because some records take much longer than others.
fn takeover(behind_bytes: u64, rate: u64) -> Duration {
    QUICKEST_TAKEOVER + Duration::from_secs(behind_bytes.saturating_mul(2) / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_takeover_follows_the_speed_of_the_replay() {
        let begun = Instant::now();
        let mut replay = Replay::new(begun);
        let mut look = |second, received: u64, replayed: u64, hold| {
            let now = begun + Duration::from_secs(second);
            replay.take(
                Reading {
                    received: Lsn(received << 20),
                    replayed: Lsn(replayed << 20),
                    hold,
                    is_receiving: true,
                    is_at_end: false,
                    timeline: None,
                },
                now,
            );
            (
                replay.takeover().as_secs(),
                replay.problem(now).unwrap_or_default().chars().take(10).collect::<String>(),
            )
        };
        assert_eq!(look(0, 1, 1, None), (3, String::new()));
        assert_eq!(look(1, 161, 1, Some(Hold::Paused)), (13, String::new()));
        assert_eq!(
            look(11, 161, 1, Some(Hold::Paused)),
            (13, "its replay".to_owned()),
            "a pause says nothing about the speed"
        );
        assert_eq!(look(12, 161, 9, None), (12, String::new()));
        assert_eq!(look(13, 417, 17, None), (43, "it replays".to_owned()));
        assert_eq!(look(30, 418, 17, None).1, "its replay", "it stands still");
    }
}
