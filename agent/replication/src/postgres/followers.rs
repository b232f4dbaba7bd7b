//! Decides whether a standby is following the primary, based on what `pg_stat_replication` shows about it.
//!
//! A *synchronous* standby is one that commits wait for. It counts as following for as long as it makes
//! progress, however far behind it is. Any other standby has to come close to the end of the WAL first. A
//! standby that does not follow is reported to Palisade's agent as lagging.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::server::{REPLICATION_ROLE, standby_name};
use super::session::LocalSession;

/// A standby that has not been following for this long is reported as lagging.
const ABSENCE_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a standby may take to start, and to find a new primary.
pub(super) const STANDBY_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A standby that is behind and makes no progress for this long is considered hung. A slow disk can need a
/// few seconds for one WAL segment.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// A standby may become synchronous once it is less than this far behind.
pub(super) const MAX_JOIN_LAG_BYTES: u64 = 16 << 20;

/// A row of `pg_stat_replication`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StandbyProgress {
    pub(super) host: HostId,
    /// Whether the standby has caught up once and is now receiving new writes.
    pub(super) is_streaming: bool,
    /// The WAL positions up to which the standby has received, flushed and replayed.
    pub(super) written: Lsn,
    pub(super) flushed: Lsn,
    pub(super) replayed: Lsn,
}

/// A replication client that uses the slot of a standby, or an `application_name` that Palisade may list in
/// `synchronous_standby_names`. PostgreSQL identifies synchronous standbys only by name, ignoring case.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub(super) struct WalSender {
    pub(super) pid: i32,
    pub(super) name: String,
    pub(super) role: Option<String>,
    pub(super) address: Option<IpAddr>,
    pub(super) is_streaming: bool,
    /// Whether commits currently wait for this client, or `None` if it has not reported a position yet.
    pub(super) is_synchronous: Option<bool>,
    /// Whether the client's name is missing from `synchronous_standby_names`, as its sender process last read
    /// it.
    #[serde(rename = "is_ignored")]
    pub(super) is_unlisted_in_settings: bool,
    pub(super) written: u64,
    pub(super) flushed: u64,
    /// `None` for a program that only stores WAL, such as `pg_receivewal`.
    pub(super) replayed: Option<u64>,
}

/// Returns the senders, newest first. After a broken connection, a host's old row can remain for a minute.
///
/// SAFE-13: a standby must not be credited with writes that it lacks. It first reports the end of its own
/// WAL, even if that has diverged from the primary's, so the positions are capped at what was sent to it.
pub(super) fn read_senders(session: &mut LocalSession) -> Result<Vec<WalSender>, String> {
    session.typed_rows(
        "select pid, lower(application_name) as name, usename as role, host(client_addr) as address, state = 'streaming' as is_streaming, \
         case when flush_lsn is not null then sync_state in ('sync', 'quorum') end as is_synchronous, \
         flush_lsn is not null and sync_state = 'async' as is_ignored, \
         least(coalesce(write_lsn, '0/0'), coalesce(sent_lsn, '0/0')) - '0/0'::pg_lsn as written, \
         least(coalesce(flush_lsn, '0/0'), coalesce(sent_lsn, '0/0')) - '0/0'::pg_lsn as flushed, replay_lsn - '0/0'::pg_lsn as replayed \
         from pg_stat_replication where state in ('catchup', 'streaming') and (application_name ~* '^palisade_([0-9]+|test|strict)$' \
         or pid in (select active_pid from pg_replication_slots where plugin is null and slot_name ~ '^palisade_[0-9]+$')) \
         order by backend_start desc",
    )
}

impl WalSender {
    /// Returns the progress of the standby behind this connection.
    ///
    /// SAFE-13: returns `None` for any other client that merely uses a standby's name.
    pub(super) fn as_standby(&self, settings: &ReplicaSettings) -> Option<StandbyProgress> {
        let host = (0..).map_while(HostId::new).find(|host| self.name == standby_name(*host))?;
        // A host that was just removed from the configuration has no address to compare. Its standby is still
        // accepted, because commits may still be waiting for it.
        let is_from_host =
            settings.hosts.get(&host).is_none_or(|configured| Some(configured.address) == self.address);
        let is_server = self.replayed.is_some() || self.is_synchronous.is_none();
        if self.role.as_deref() != Some(REPLICATION_ROLE) || !is_from_host || !is_server {
            return None;
        }
        Some(StandbyProgress {
            host,
            is_streaming: self.is_streaming,
            written: Lsn(self.written),
            flushed: Lsn(self.flushed),
            replayed: Lsn(self.replayed.unwrap_or_default()),
        })
    }
}

/// Tracks the progress of the standby on one other host.
pub(super) struct FollowerTracker {
    last_followed_at: Instant,
    max_written: Lsn,
    max_flushed: Lsn,
    /// When the standby last made progress or was fully caught up.
    last_progress_at: Instant,
    /// The position that the standby must have flushed to count as following. It is set to the end of the WAL
    /// when the standby hangs, or is first seen while it is not synchronous.
    pub(super) must_flush_lsn: Lsn,
    /// Whether commits may have completed without this standby. Such a standby must not take over (SAFE-13),
    /// so it is reported as lagging until the primary stops waiting for it, and must then catch up like a new
    /// standby.
    pub(super) may_have_missed_commits: bool,
    pub(super) last_progress: Option<StandbyProgress>,
    /// The state that was last reported to the agent.
    pub(super) reported_as_following: Option<bool>,
}

impl FollowerTracker {
    pub(super) fn new(now: Instant, must_flush_lsn: Lsn) -> Self {
        let arrival_deadline = now + STANDBY_ARRIVAL_TIMEOUT;
        Self {
            last_followed_at: arrival_deadline,
            max_written: Lsn::default(),
            max_flushed: Lsn::default(),
            last_progress_at: arrival_deadline,
            must_flush_lsn,
            may_have_missed_commits: false,
            last_progress: None,
            reported_as_following: None,
        }
    }

    pub(super) fn is_progressing(&self, now: Instant) -> bool {
        now <= self.last_progress_at + NO_PROGRESS_TIMEOUT
    }

    /// Records a reading, and returns whether the standby is following. Returns `None` if it is too early to
    /// tell.
    pub(super) fn check_following(
        &mut self,
        standby: Option<StandbyProgress>,
        wal_end: Lsn,
        is_waited_for: bool,
        now: Instant,
    ) -> Option<bool> {
        self.last_progress = standby;
        self.may_have_missed_commits &= is_waited_for;

        let written = standby.map_or(self.max_written, |standby| standby.written);
        let flushed = standby.map_or(self.max_flushed, |standby| standby.flushed);
        if written > self.max_written || flushed > self.max_flushed || flushed >= wal_end {
            self.last_progress_at = now;
        }
        if is_waited_for {
            self.max_written = self.max_written.max(written);
            self.max_flushed = self.max_flushed.max(flushed);
        } else {
            // A replica that was rebuilt starts from an earlier position.
            self.max_written = written;
            self.max_flushed = flushed;
        }

        let is_hung = standby.is_some() && !self.is_progressing(now);
        if is_hung {
            self.must_flush_lsn = wal_end;
        }

        let is_nearly_caught_up = standby
            .is_some_and(|standby| standby.is_streaming && wal_end.bytes_since(flushed) < MAX_JOIN_LAG_BYTES);
        if standby.is_some()
            && !self.may_have_missed_commits
            && flushed >= self.must_flush_lsn
            && (is_waited_for || is_nearly_caught_up)
        {
            self.last_followed_at = now;
            return Some(true);
        }
        if is_hung || self.may_have_missed_commits || now > self.last_followed_at + ABSENCE_TIMEOUT {
            return Some(false);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the tracker one reading per second of a standby that has flushed the given part of a 1,000 MiB
    /// WAL. Returns one character per reading: `+` for following, `-` for lagging and `?` for undecided.
    fn verdicts(is_waited_for: bool, flushed_mib: &[Option<u64>]) -> String {
        let start = Instant::now();
        let mut follower = FollowerTracker::new(start, Lsn(0));
        let verdict = |(second, mib): (u64, &Option<u64>)| {
            let standby = mib.map(|mib| Lsn(mib << 20)).map(|lsn| StandbyProgress {
                host: HostId::new(1).unwrap(),
                is_streaming: true,
                written: lsn,
                flushed: lsn,
                replayed: lsn,
            });
            let follows = follower.check_following(
                standby,
                Lsn(1000 << 20),
                is_waited_for,
                start + Duration::from_secs(second),
            );
            follows.map_or('?', |follows| if follows { '+' } else { '-' })
        };
        (0..).zip(flushed_mib).map(verdict).collect()
    }

    #[test]
    fn safe_13_a_client_that_only_uses_the_name_of_a_standby_is_rejected() {
        let settings = r#"{"me":0,"hosts":{"1":{"name":"b","address":"10.0.0.2"}},"password":""}"#;
        let row = r#"{"pid":7,"name":"palisade_1","role":"palisade","address":"10.0.0.2","is_streaming":true,
            "is_synchronous":true,"is_ignored":false,"written":9,"flushed":9,"replayed":8}"#;
        for (original, replacement, is_standby) in [
            ("", "", true),
            (r#""palisade""#, r#""barman""#, false),
            ("10.0.0.2", "10.0.0.9", false),
            (r#""10.0.0.2""#, "null", false),
            (":8", ":null", false),
            ("palisade_1", "palisade_strict", false),
        ] {
            let sender: WalSender = serde_json::from_str(&row.replace(original, replacement)).unwrap();
            assert_eq!(
                sender.as_standby(&serde_json::from_str(settings).unwrap()).is_some(),
                is_standby,
                "{replacement}"
            );
        }
    }

    #[test]
    fn a_standby_counts_as_following_while_it_makes_progress() {
        assert_eq!(verdicts(true, &[1, 2, 2, 2, 3, 4, 5].map(Some)), "+++++++");
        assert_eq!(verdicts(true, &[1000; 6].map(Some)), "++++++", "idle");
        assert_eq!(verdicts(true, &[999, 999, 999, 999, 999, 1000].map(Some)), "++++-+");
        assert_eq!(
            verdicts(true, &[5, 4, 5, 4, 5].map(Some)),
            "++++-",
            "it gets the same file again and again"
        );
        assert_eq!(verdicts(true, &[None, Some(1000), None]), "?+-");
        assert_eq!(verdicts(false, &[1, 2, 3, 4, 5, 990].map(Some)), "????-+");
    }
}
