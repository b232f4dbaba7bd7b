//! The witness's rules for one cluster (PROTOCOL, "Witness").
//!
//! Decides: what the witness answers to an authentic ask. Never: knows an electorate, a view or a death; reads a clock; learns
//! what it granted before it started, which is why it starts silent.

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

/// PROTOCOL, "Witness": "has heard no beacon and no ordinary ask for, `beacon_ttl` (15 s). Every quorate host sends a beacon
/// each 5 s."
pub const BEACON_TTL: Duration = Duration::secs(15);

/// An arbiter for clusters of up to 4 hosts, with room for the last life of two of them.
pub type SmallArbiter = Arbiter<4, 6>;

/// The witness of one cluster of up to `HOSTS` hosts; it remembers `LIVES` incarnations at once.
#[derive(Clone, Debug, Serialize)]
pub struct Arbiter<const HOSTS: usize, const LIVES: usize> {
    lease: Duration,
    drift: ClockDrift,
    voter: Voter<LIVES, HOSTS>,
    heard: Vec<Heard, LIVES, u8>,
    /// Since when no beacon and no ordinary ask has said that an electorate lives, as far as this process could hear.
    quiet_since: Time,
    votes: VoteHistory<HOSTS>,
}

/// The last that an incarnation asked.
#[derive(Clone, Debug, Serialize)]
struct Heard {
    from: Incarnation,
    seq: Seq,
    at: Time,
}

/// Why an ask gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoreReason {
    /// Its seq is not above the last one of its sender: reordered, doubled or replayed.
    OldSeq,
    /// It asks for a view without its sender.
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

impl<const HOSTS: usize, const LIVES: usize> Arbiter<HOSTS, LIVES> {
    /// The arbiter of a witness process that started at `started`, for a cluster with this lease length and drift bound.
    #[must_use]
    pub const fn new(started: Time, lease: Duration, drift: ClockDrift) -> Self {
        Self {
            lease,
            drift,
            voter: Voter::new(started, voter_lease(lease, drift)),
            heard: Vec::new(),
            quiet_since: started,
            votes: VoteHistory::new(started),
        }
    }

    /// What the witness says to `ask`. `now` was read after the ask had left the socket.
    ///
    /// # Errors
    /// Why it says nothing; nothing has changed then.
    pub fn handle(&mut self, ask: &WitnessRequest, now: Time) -> Result<WitnessVerdict, IgnoreReason> {
        if !matches!(ask.kind, WitnessRequestKind::Beacon | WitnessRequestKind::VoteHistoryQuery)
            && !ask.view.contains(ask.from)
        {
            return Err(IgnoreReason::SenderNotInView);
        }
        if mutant::is_active(Mutant::WitnessSkipsSilence) {
            self.voter.end_silence();
        }
        let has_room = self.note_seq(ask, now)?;
        if ask.kind != WitnessRequestKind::ColdStartConsent {
            self.quiet_since = now;
        }
        if !has_room {
            return Ok(WitnessVerdict::CapacityExceeded);
        }
        // PROTOCOL, "Grant rule": "3. Ls and drift equal v's".
        if ask.lease != self.lease || ask.drift != self.drift {
            return Ok(WitnessVerdict::TimingMismatch);
        }
        Ok(match ask.kind {
            // "W answers each beacon."
            WitnessRequestKind::Beacon => WitnessVerdict::BeaconNoted,
            WitnessRequestKind::VoteHistoryQuery => {
                let voted = now.since(self.votes.last_excluded_at(ask.from.host));
                WitnessVerdict::NotExcludedForMs(u32::try_from(voted.0).unwrap_or(u32::MAX))
            }
            WitnessRequestKind::QuorumVote { is_incumbent: incumbent } => {
                // "during the Ls after its silent period it grants only asks marked incumbent. (Else a witness restart can
                // hand a running split to the loser, and both fence.)"
                if !incumbent && !self.voter.is_silent(now) && self.serves_incumbents_only(now) {
                    WitnessVerdict::IncumbentsOnly
                } else {
                    self.grant(ask, now)
                }
            }
            WitnessRequestKind::ColdStartConsent if self.electorate_may_live(now) => {
                WitnessVerdict::ElectorateMayBeAlive
            }
            // A cold grant is a lease like any other: conflicting cold asks exclude each other.
            WitnessRequestKind::ColdStartConsent => self.grant(ask, now),
        })
    }

    /// The way to the hosts was interrupted until now: beacons may have been missed. Having heard none counts from here.
    pub const fn note_reconnect(&mut self, now: Time) {
        self.quiet_since = now;
    }

    /// When the silence ends with which it began.
    #[must_use]
    pub const fn silent_until(&self) -> Time {
        self.voter.silent_until()
    }

    /// When nothing binds any more that was granted until `now`, by this arbiter or before it.
    #[must_use]
    pub fn grants_expire_at(&self, now: Time) -> Time {
        now.after(voter_lease(self.lease, self.drift)).max(self.voter.silent_until())
    }

    /// Grants nothing before `until`: what an arbiter before this one has granted may bind for longer than a lease of this one.
    pub fn stay_silent_until(&mut self, until: Time) {
        self.voter.stay_silent_until(until);
    }

    /// Whether nothing has been granted that still binds.
    #[must_use]
    pub fn is_idle(&self, now: Time) -> bool {
        self.voter.leases(now).next().is_none()
    }

    fn grant(&mut self, ask: &WitnessRequest, now: Time) -> WitnessVerdict {
        match self.voter.grant(ask.from, ask.view.as_slice(), now) {
            Ok(()) => {
                self.votes.record(ask.view.as_slice(), now);
                WitnessVerdict::Granted
            }
            Err(VoteRefusal::SilentPeriod) => WitnessVerdict::SilentPeriod,
            Err(VoteRefusal::ConflictingLease { .. }) => WitnessVerdict::ConflictingView,
            // handle() has checked the view against its sender; the rest is a lack of room.
            Err(VoteRefusal::SenderNotInView | VoteRefusal::ViewTooLarge | VoteRefusal::TableFull) => {
                WitnessVerdict::CapacityExceeded
            }
        }
    }

    fn serves_incumbents_only(&self, now: Time) -> bool {
        now < self.voter.silent_until().after(voter_lease(self.lease, self.drift))
            && !mutant::is_active(Mutant::WitnessServesAnyone)
    }

    /// "cold asks: only if it has been up for, and has heard no beacon and no ordinary ask for, `beacon_ttl` (15 s)."
    fn electorate_may_live(&self, now: Time) -> bool {
        now.since(self.quiet_since) < BEACON_TTL && !mutant::is_active(Mutant::ConsentWhileAlive)
    }

    /// Notes the ask's seq, whatever becomes of the ask. False: there is no room to.
    fn note_seq(&mut self, ask: &WitnessRequest, now: Time) -> Result<bool, IgnoreReason> {
        if let Some(heard) = self.heard.iter_mut().find(|heard| heard.from == ask.from) {
            // SAFE-7: "Older seq: ignored." (An old ask must not replace a newer lease.)
            if ask.seq <= heard.seq && !mutant::is_active(Mutant::WitnessTakesOldAsks) {
                return Err(IgnoreReason::OldSeq);
            }
            (heard.seq, heard.at) = (ask.seq, now);
            return Ok(true);
        }
        let new = Heard { from: ask.from, seq: ask.seq, at: now };
        let Err(new) = self.heard.push(new) else { return Ok(true) };
        // A seq is kept for as long as its lease binds: without it an old ask could replace that lease.
        let voter = &self.voter;
        let unbound = self.heard.iter_mut().filter(|heard| voter.lease_of(heard.from, now).is_none());
        match unbound.min_by_key(|heard| heard.at) {
            Some(oldest) => {
                *oldest = new;
                Ok(true)
            }
            None => Ok(false),
        }
    }
}
