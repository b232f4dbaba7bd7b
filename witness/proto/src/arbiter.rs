//! Decides how the witness answers the requests of one cluster.
//!
//! When a cluster splits into two halves, each half asks the witness for a vote for its *view*, the members
//! that it can reach. A vote is a *lease*: it is valid for a fixed time, during which the witness refuses
//! conflicting views. The witness does not know which hosts are members or alive, and has no persistent
//! state.
//!
//! A restarted witness does not remember its earlier votes, so it goes through three phases:
//!
//! 1. For one lease period it grants nothing, which lets the earlier votes expire.
//! 2. For a second lease period it votes only for *incumbents*, the hosts that had its vote recently.
//! 3. After that it votes for any host whose view does not conflict with an unexpired lease.
//!
//! The caller authenticates each request and supplies the time.

use core::fmt;

use heapless::Vec;
use serde::Serialize;

use crate::mutant::{self, Mutant};
use crate::time::voter_lease;
use crate::voter::{VoteRefusal, Voter};
use crate::{
    ClockDrift, Duration, Incarnation, Seq, Time, VoteHistory, WitnessRequest, WitnessRequestKind,
    WitnessVerdict,
};

/// How long the witness assumes that a cluster is still running after it last heard from it. Every host with
/// a quorum sends a *beacon*, a request that only shows that it is alive, every 5 s.
pub const BEACON_TTL: Duration = Duration::secs(15);

/// An arbiter for clusters of up to four hosts, with room for the previous incarnations of two of them.
pub type SmallArbiter = Arbiter<4, 6>;

/// The witness's state for one cluster of up to `HOSTS` hosts.
///
/// A host gets a new incarnation whenever it reboots or rejoins. The arbiter tracks up to `INCARNATIONS` of
/// them at a time.
#[derive(Clone, Debug, Serialize)]
pub struct Arbiter<const HOSTS: usize, const INCARNATIONS: usize> {
    lease: Duration,
    drift: ClockDrift,
    voter: Voter<INCARNATIONS, HOSTS>,
    /// The latest request of each incarnation, by which replayed and reordered requests are detected.
    #[serde(rename = "heard")]
    latest_requests: Vec<LatestRequest, INCARNATIONS, u8>,
    /// The last time at which the cluster may have been running. This is set when the process starts, when it
    /// reconnects to the broker, and when a request arrives. Requests for a *cold start* are the exception,
    /// because they come from hosts that have found no running cluster and want to form a new one.
    quiet_since: Time,
    votes: VoteHistory<HOSTS>,
}

/// The sequence number and arrival time of an incarnation's latest request.
#[derive(Clone, Debug, Serialize)]
#[serde(rename = "Heard")]
struct LatestRequest {
    from: Incarnation,
    seq: Seq,
    at: Time,
}

/// The reason why a request gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoreReason {
    /// The sequence number is not higher than the sender's previous one, so the request was reordered,
    /// duplicated or replayed.
    OldSeq,
    /// The request asks for a vote for a view that does not contain its sender.
    SenderNotInView,
}

impl fmt::Display for IgnoreReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OldSeq => {
                "the sequence number of the request is not higher than that of the previous request"
            }
            Self::SenderNotInView => "the list of members in the request does not contain the sender",
        })
    }
}

/// Says whether there was room to remember the sequence number of a request.
#[derive(PartialEq, Eq)]
enum SeqRecord {
    Stored,
    TableFull,
}

impl<const HOSTS: usize, const INCARNATIONS: usize> Arbiter<HOSTS, INCARNATIONS> {
    /// Creates the arbiter of a witness process that started at `started`. `lease` and `drift` are the
    /// cluster's settings.
    #[must_use]
    pub const fn new(started: Time, lease: Duration, drift: ClockDrift) -> Self {
        Self {
            lease,
            drift,
            voter: Voter::new(started, voter_lease(lease, drift)),
            latest_requests: Vec::new(),
            quiet_since: started,
            votes: VoteHistory::new(started),
        }
    }

    /// Answers `request`. The caller must read `now` after receiving the request, so that a lease never
    /// expires on the witness while the host still relies on it.
    ///
    /// # Errors
    /// Returns the reason if the request must be ignored. The state is unchanged in that case.
    pub fn handle(&mut self, request: &WitnessRequest, now: Time) -> Result<WitnessVerdict, IgnoreReason> {
        let has_view =
            !matches!(request.kind, WitnessRequestKind::Beacon | WitnessRequestKind::VoteHistoryQuery);
        if has_view && !request.view.contains(request.from) {
            return Err(IgnoreReason::SenderNotInView);
        }
        if mutant::is_active(Mutant::SkipWitnessSilentPeriod) {
            self.voter.end_silence();
        }
        let seq_record = self.record_seq(request, now)?;
        // Even a request that is refused below shows that the cluster is running.
        if request.kind != WitnessRequestKind::ColdStartConsent {
            self.quiet_since = now;
        }
        if seq_record == SeqRecord::TableFull {
            return Ok(WitnessVerdict::CapacityExceeded);
        }
        // If the settings differed, the host could rely on a vote after it has expired here.
        if request.lease != self.lease || request.drift != self.drift {
            return Ok(WitnessVerdict::TimingMismatch);
        }
        Ok(self.decide(request, now))
    }

    fn decide(&mut self, request: &WitnessRequest, now: Time) -> WitnessVerdict {
        match request.kind {
            WitnessRequestKind::Beacon => WitnessVerdict::BeaconNoted,
            WitnessRequestKind::VoteHistoryQuery => {
                let since_excluded = now.since(self.votes.last_excluded_at(request.from.host));
                WitnessVerdict::NotExcludedForMs(u32::try_from(since_excluded.0).unwrap_or(u32::MAX))
            }
            WitnessRequestKind::QuorumVote { is_incumbent } => {
                // If the witness restarts during a split, its vote must not pass to the other half. Each half
                // would then fence the other.
                if !is_incumbent && !self.voter.is_silent(now) && self.serves_incumbents_only(now) {
                    WitnessVerdict::IncumbentsOnly
                } else {
                    self.grant(request, now)
                }
            }
            WitnessRequestKind::ColdStartConsent if self.cluster_may_be_running(now) => {
                WitnessVerdict::ElectorateMayBeAlive
            }
            // Consent to a cold start is recorded as an ordinary lease, so two conflicting groups cannot both
            // get it.
            WitnessRequestKind::ColdStartConsent => self.grant(request, now),
        }
    }

    /// Records that the connection to the broker is back. Beacons may have been missed meanwhile, so the wait
    /// of [`BEACON_TTL`] starts again.
    pub const fn note_reconnect(&mut self, now: Time) {
        self.quiet_since = now;
    }

    /// Returns the end of the initial period in which no votes are granted.
    #[must_use]
    pub const fn silent_until(&self) -> Time {
        self.voter.silent_until()
    }

    /// Returns the time by which all votes granted up to `now` have expired, including those of a previous
    /// arbiter.
    #[must_use]
    pub fn grants_expire_at(&self, now: Time) -> Time {
        now.after(voter_lease(self.lease, self.drift)).max(self.voter.silent_until())
    }

    /// Grants nothing before `until`. This is for an arbiter that replaces one with longer leases.
    pub fn stay_silent_until(&mut self, until: Time) {
        self.voter.stay_silent_until(until);
    }

    /// Whether all leases have expired.
    #[must_use]
    pub fn is_idle(&self, now: Time) -> bool {
        self.voter.leases(now).next().is_none()
    }

    fn grant(&mut self, request: &WitnessRequest, now: Time) -> WitnessVerdict {
        match self.voter.grant(request.from, request.view.as_slice(), now) {
            Ok(()) => {
                self.votes.record(request.view.as_slice(), now);
                WitnessVerdict::Granted
            }
            Err(VoteRefusal::SilentPeriod) => WitnessVerdict::SilentPeriod,
            Err(VoteRefusal::ConflictingLease { .. }) => WitnessVerdict::ConflictingView,
            // `handle` has already rejected a view without its sender, so only a lack of room remains.
            Err(VoteRefusal::SenderNotInView | VoteRefusal::ViewTooLarge | VoteRefusal::TableFull) => {
                WitnessVerdict::CapacityExceeded
            }
        }
    }

    fn serves_incumbents_only(&self, now: Time) -> bool {
        now < self.voter.silent_until().after(voter_lease(self.lease, self.drift))
            && !mutant::is_active(Mutant::VoteForAnyHostAfterWitnessRestart)
    }

    /// Whether the cluster may still be running, in which case hosts must not form a new one in a cold start.
    fn cluster_may_be_running(&self, now: Time) -> bool {
        now.since(self.quiet_since) < BEACON_TTL && !mutant::is_active(Mutant::AllowColdStartWhileClusterRuns)
    }

    /// Remembers the request's sequence number, whether or not the request is then granted.
    fn record_seq(&mut self, request: &WitnessRequest, now: Time) -> Result<SeqRecord, IgnoreReason> {
        if let Some(latest) = self.latest_requests.iter_mut().find(|latest| latest.from == request.from) {
            // SAFE-7: a delayed or replayed request must not replace a newer lease.
            if request.seq <= latest.seq && !mutant::is_active(Mutant::AcceptOutdatedWitnessRequests) {
                return Err(IgnoreReason::OldSeq);
            }
            latest.seq = request.seq;
            latest.at = now;
            return Ok(SeqRecord::Stored);
        }
        let entry = LatestRequest { from: request.from, seq: request.seq, at: now };
        let Err(entry) = self.latest_requests.push(entry) else { return Ok(SeqRecord::Stored) };

        // The table is full. An entry with an unexpired lease has to stay, because an old request could
        // otherwise replace that lease.
        let voter = &self.voter;
        let evictable =
            self.latest_requests.iter_mut().filter(|latest| voter.lease_of(latest.from, now).is_none());
        match evictable.min_by_key(|latest| latest.at) {
            Some(oldest) => {
                *oldest = entry;
                Ok(SeqRecord::Stored)
            }
            None => Ok(SeqRecord::TableFull),
        }
    }
}
