//! Tracks how far a standby has replayed the WAL that it has received.
//!
//! A standby has to replay all of its WAL before it can take over from the primary, so the backlog and the
//! replay rate determine how long a takeover would take.

use std::time::{Duration, Instant};

use palisade_os::time::duration_ms;
use palisade_postgres::Lsn;
use serde::Deserialize;

use super::session::LocalSession;

/// The time needed to fence the primary's host (confirm that it is powered off), and to promote a standby
/// that has replayed everything.
pub(super) const MIN_TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// The assumed replay rate in bytes per second, until it has been measured.
const DEFAULT_RATE: u64 = 32 << 20;
/// The range to which the measured rate is limited.
const MIN_RATE: u64 = 64 << 10;
const MAX_RATE: u64 = 128 << 20;
/// Replay that makes no progress for this long raises an alarm.
const NO_PROGRESS_ALARM_DELAY: Duration = Duration::from_secs(10);
/// An estimated takeover time above this raises an alarm.
const TAKEOVER_ALARM_THRESHOLD: Duration = Duration::from_secs(30);
/// A standby whose replay is stalled for this long is reported as unable to take over.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
const PAGE_BYTES: u64 = 8192;

/// An SQL condition that is true while the replay is blocked by queries (PostgreSQL's manual, "Handling Query
/// Conflicts").
macro_rules! waits_for_queries {
    () => {
        "exists (select from pg_stat_activity where backend_type = 'startup' \
         and (wait_event_type in ('Lock', 'BufferPin') or wait_event like 'RecoveryConflict%'))"
    };
}

/// Why a standby is not replaying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayBlocker {
    Paused,
    ConflictingQueries,
}

/// The replay state of a standby at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplayReading {
    pub(super) received: Lsn,
    pub(super) replayed: Lsn,
    pub(super) blocker: Option<ReplayBlocker>,
    /// Whether new WAL is arriving. This is false for a standby that has diverged from the primary, although
    /// such a standby streams too: it keeps fetching its last segment up to the point of divergence.
    pub(super) is_receiving: bool,
    /// Whether the standby has replayed all WAL on its disk, and has no connection to get more.
    pub(super) is_at_wal_end: bool,
    /// The timeline that the standby is receiving.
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
        let blocker = if is_paused {
            Some(ReplayBlocker::Paused)
        } else if waits {
            Some(ReplayBlocker::ConflictingQueries)
        } else {
            None
        };
        Ok(Self {
            received: received.parse()?,
            replayed: replayed.parse()?,
            blocker,
            is_receiving,
            is_at_wal_end: is_at_end,
            timeline,
        })
    }

    /// Returns the end of the standby's last complete record, even while the replay is blocked.
    ///
    /// A primary splits a record only at the end of a page (`XLogSendPhysical` in PostgreSQL's
    /// `walsender.c`), so any other received position is the end of a record.
    pub(super) fn wal_end(self) -> Lsn {
        let is_record_boundary = self.blocker.is_some() && !self.received.0.is_multiple_of(PAGE_BYTES);
        if is_record_boundary { self.received.max(self.replayed) } else { self.replayed }
    }

    pub(super) fn behind_bytes(self) -> u64 {
        self.received.bytes_since(self.replayed)
    }
}

/// Terminates all active client sessions if the replay is blocked by one of them. PostgreSQL would only do so
/// after `max_standby_streaming_delay`.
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
    last_reading: Option<(Instant, ReplayReading)>,
    last_progress_at: Instant,
    /// The estimated replay rate in bytes per second.
    rate: u64,
    /// When the replay stopped making progress, although it has WAL to replay and nothing blocks it.
    stalled_since: Option<Instant>,
}

impl ReplayTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_reading: None, last_progress_at: now, rate: DEFAULT_RATE, stalled_since: None }
    }

    pub(super) fn record(&mut self, reading: ReplayReading, now: Instant) {
        let previous = self.last_reading.replace((now, reading));
        if previous.is_none_or(|(_, previous)| previous.replayed != reading.replayed) {
            self.last_progress_at = now;
            self.stalled_since = None;
        }
        let could_make_progress =
            reading.is_receiving && reading.blocker.is_none() && reading.behind_bytes() > 0;
        self.stalled_since = if could_make_progress { Some(self.stalled_since.unwrap_or(now)) } else { None };

        // The rate can only be measured if the standby had a backlog during the whole interval.
        if let Some((previous_time, previous)) = previous
            && reading.replayed < previous.received
            && reading.is_receiving
            && previous.blocker.is_none()
            && reading.blocker.is_none()
        {
            let elapsed_ms = duration_ms(now - previous_time).max(1);
            let rate = reading.replayed.bytes_since(previous.replayed).saturating_mul(1000) / elapsed_ms;
            self.rate = self.rate.midpoint(rate).clamp(MIN_RATE, MAX_RATE);
        }
    }

    /// Returns the time since the replay last made progress.
    pub(super) fn idle_for(&self, now: Instant) -> Duration {
        now - self.last_progress_at
    }

    /// Whether the replay is stuck for a reason that a takeover would not remove.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.stalled_since.is_some_and(|since| now > since + STALL_TIMEOUT)
    }

    pub(super) fn takeover_estimate(&self) -> Duration {
        estimate_takeover(self.last_reading.map_or(0, |(_, reading)| reading.behind_bytes()), self.rate)
    }

    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        let (_, reading) = self.last_reading?;
        let blocker = if self.idle_for(now) >= NO_PROGRESS_ALARM_DELAY { reading.blocker } else { None };
        let message = match blocker {
            Some(ReplayBlocker::Paused) => {
                "its WAL replay is paused, so a failover would take longer. To resume it, run `select pg_wal_replay_resume()` there"
            }
            Some(ReplayBlocker::ConflictingQueries) => {
                "a query there is blocking WAL replay, so a failover would take longer. Cancel the query, or lower `max_standby_streaming_delay`"
            }
            None if self.is_stalled(now) && self.idle_for(now) >= NO_PROGRESS_ALARM_DELAY => {
                "its WAL replay has stalled, so it cannot take over. Check its disk, and then run `palisade replica restart`"
            }
            None if self.takeover_estimate() > TAKEOVER_ALARM_THRESHOLD => {
                "it replays the WAL more slowly than the primary writes. Run `palisade replica list` to see how long a failover would take"
            }
            None => return None,
        };
        Some(message.to_owned())
    }
}

/// Estimates the takeover time for a standby whose replay rate is unknown.
pub(super) fn default_takeover_estimate(behind_bytes: u64) -> Duration {
    estimate_takeover(behind_bytes, DEFAULT_RATE)
}

/// Estimates the takeover time for this backlog and replay rate. The estimate allows twice the expected
/// replay time, because some records take much longer than others.
fn estimate_takeover(behind_bytes: u64, rate: u64) -> Duration {
    MIN_TAKEOVER_TIME + Duration::from_secs(behind_bytes.saturating_mul(2) / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_takeover_estimate_depends_on_the_backlog_and_the_replay_rate() {
        let start = Instant::now();
        let mut replay = ReplayTracker::new(start);
        // Records a reading with positions in MiB. Returns the estimate in seconds, and the start of the
        // alarm text.
        let mut record = |second, received: u64, replayed: u64, blocker| {
            let now = start + Duration::from_secs(second);
            replay.record(
                ReplayReading {
                    received: Lsn(received << 20),
                    replayed: Lsn(replayed << 20),
                    blocker,
                    is_receiving: true,
                    is_at_wal_end: false,
                    timeline: None,
                },
                now,
            );
            (
                replay.takeover_estimate().as_secs(),
                replay.problem(now).unwrap_or_default().chars().take(14).collect::<String>(),
            )
        };
        assert_eq!(record(0, 1, 1, None), (3, String::new()));
        assert_eq!(record(1, 161, 1, Some(ReplayBlocker::Paused)), (13, String::new()));
        assert_eq!(
            record(11, 161, 1, Some(ReplayBlocker::Paused)),
            (13, "its WAL replay".to_owned()),
            "a pause says nothing about the speed"
        );
        assert_eq!(record(12, 161, 9, None), (12, String::new()));
        assert_eq!(record(13, 417, 17, None), (43, "it replays the".to_owned()));
        assert_eq!(record(30, 418, 17, None).1, "its WAL replay", "it stands still");
    }
}
