//! Decides whether a standby follows the primary, from what the primary has read about it. A standby that makes progress stays, however far
//! it is behind: the primary's commits wait for it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::server::{REPLICATION_ROLE, standby_name};
use super::session::LocalSession;

/// A standby that is gone for so long lags.
const GONE: Duration = Duration::from_millis(700);
/// How long a standby may take to start, and to find a new primary.
pub(super) const STANDBY_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A standby that is behind, and gets no further for so long, hangs. A slow disk takes some seconds for a file of the WAL.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// A standby that does not count may begin to count when it is no further behind than this.
pub(super) const MAX_JOIN_LAG_BYTES: u64 = 16 << 20;

/// A row of `pg_stat_replication`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StandbyProgress {
    pub(super) host: HostId,
    /// Whether it has had the whole log, and now receives new writes.
    pub(super) is_streaming: bool,
    /// The end of what it has received, of what is on its disk, and of what it has applied.
    pub(super) written: Lsn,
    pub(super) flushed: Lsn,
    pub(super) replayed: Lsn,
}

/// A client of the replication with the slot of a standby, or with a name for which commits may wait. PostgreSQL compares only the name, and
/// ignores its case.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub(super) struct WalSender {
    pub(super) pid: i32,
    pub(super) name: String,
    pub(super) role: Option<String>,
    pub(super) address: Option<IpAddr>,
    pub(super) is_streaming: bool,
    /// Whether commits wait for it now. `None`: it has not reported a position yet.
    pub(super) is_synchronous: Option<bool>,
    /// Whether its name is missing in the settings that its process has read.
    #[serde(rename = "is_ignored")]
    pub(super) is_unlisted_in_settings: bool,
    pub(super) written: u64,
    pub(super) flushed: u64,
    /// A program that only stores the WAL reports none.
    pub(super) replayed: Option<u64>,
}

/// After a broken connection, a host's old row may stay for a minute, so the newest row comes first.
///
/// SAFE-13: a standby first reports the end of its own WAL, even if that has left the primary's history. Only what was sent to it counts.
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
    /// The standby that it is. SAFE-13: `None` for any other client with such a name.
    pub(super) fn as_standby(&self, settings: &ReplicaSettings) -> Option<StandbyProgress> {
        let host = (0..).map_while(HostId::new).find(|host| self.name == standby_name(*host))?;
        // A host that the configuration has just lost is still waited for.
        let is_from_host = settings.hosts.get(&host).is_none_or(|there| Some(there.address) == self.address);
        let is_server = self.replayed.is_some() || self.is_synchronous.is_none();
        (self.role.as_deref() == Some(REPLICATION_ROLE) && is_from_host && is_server).then(|| {
            StandbyProgress {
                host,
                is_streaming: self.is_streaming,
                written: Lsn(self.written),
                flushed: Lsn(self.flushed),
                replayed: Lsn(self.replayed.unwrap_or_default()),
            }
        })
    }
}

/// What the primary has seen of one other host.
pub(super) struct FollowerTracker {
    followed: Instant,
    /// The furthest that it has written and flushed, and when it last got further or had everything.
    furthest: (Lsn, Lsn),
    progressed: Instant,
    /// It has hung, or did not count. It follows only after it has flushed this.
    pub(super) must_flush_lsn: Lsn,
    /// SAFE-13: commits may have ended without it. It lags until the primary no longer waits for it, and then has to catch up as a new one.
    pub(super) may_have_missed_commits: bool,
    pub(super) last_progress: Option<StandbyProgress>,
    /// What the agent was told.
    pub(super) reported_as_following: Option<bool>,
}

impl FollowerTracker {
    pub(super) fn new(now: Instant, must_reach: Lsn) -> Self {
        let arrived = now + STANDBY_ARRIVAL_TIMEOUT;
        Self {
            followed: arrived,
            furthest: Default::default(),
            progressed: arrived,
            must_flush_lsn: must_reach,
            may_have_missed_commits: false,
            last_progress: None,
            reported_as_following: None,
        }
    }

    pub(super) fn is_progressing(&self, now: Instant) -> bool {
        now <= self.progressed + NO_PROGRESS_TIMEOUT
    }

    /// Whether it follows a primary whose WAL ends at `end`. `None`: it is too early to say.
    pub(super) fn check_following(
        &mut self,
        standby: Option<StandbyProgress>,
        end: Lsn,
        is_waited_for: bool,
        now: Instant,
    ) -> Option<bool> {
        self.last_progress = standby;
        self.may_have_missed_commits &= is_waited_for;
        let (written, flushed) = standby.map_or(self.furthest, |standby| (standby.written, standby.flushed));
        if written > self.furthest.0 || flushed > self.furthest.1 || flushed >= end {
            self.progressed = now;
        }
        // A copy that was made anew begins further back.
        let before = if is_waited_for { self.furthest } else { Default::default() };
        self.furthest = (written.max(before.0), flushed.max(before.1));
        let hangs = standby.is_some() && !self.is_progressing(now);
        if hangs {
            self.must_flush_lsn = end;
        }
        let is_near = standby
            .is_some_and(|standby| standby.is_streaming && end.bytes_since(flushed) < MAX_JOIN_LAG_BYTES);
        if standby.is_some()
            && !self.may_have_missed_commits
            && flushed >= self.must_flush_lsn
            && (is_waited_for || is_near)
        {
            self.followed = now;
            return Some(true);
        }
        (hangs || self.may_have_missed_commits || now > self.followed + GONE).then_some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is said each second about a standby that has flushed so many MiB of a WAL of 1,000 MiB.
    fn verdicts(is_waited_for: bool, flushed_mib: &[Option<u64>]) -> String {
        let begun = Instant::now();
        let mut follower = FollowerTracker::new(begun, Lsn(0));
        let look = |(second, mib): (u64, &Option<u64>)| {
            let standby = mib.map(|mib| Lsn(mib << 20)).map(|at| StandbyProgress {
                host: HostId::new(1).unwrap(),
                is_streaming: true,
                written: at,
                flushed: at,
                replayed: at,
            });
            let follows = follower.check_following(
                standby,
                Lsn(1000 << 20),
                is_waited_for,
                begun + Duration::from_secs(second),
            );
            follows.map_or('?', |follows| if follows { '+' } else { '-' })
        };
        (0..).zip(flushed_mib).map(look).collect()
    }

    #[test]
    fn safe_13_a_name_does_not_make_a_standby() {
        let settings = r#"{"me":0,"hosts":{"1":{"name":"b","address":"10.0.0.2"}},"password":""}"#;
        let row = r#"{"pid":7,"name":"palisade_1","role":"palisade","address":"10.0.0.2","is_streaming":true,
            "is_synchronous":true,"is_ignored":false,"written":9,"flushed":9,"replayed":8}"#;
        for (own, other, is_standby) in [
            ("", "", true),
            (r#""palisade""#, r#""barman""#, false),
            ("10.0.0.2", "10.0.0.9", false),
            (r#""10.0.0.2""#, "null", false),
            (":8", ":null", false),
            ("palisade_1", "palisade_strict", false),
        ] {
            let sender: WalSender = serde_json::from_str(&row.replace(own, other)).unwrap();
            assert_eq!(
                sender.as_standby(&serde_json::from_str(settings).unwrap()).is_some(),
                is_standby,
                "{other}"
            );
        }
    }

    #[test]
    fn a_standby_stays_while_it_makes_progress() {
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
