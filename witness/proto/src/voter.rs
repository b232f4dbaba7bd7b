//! The rule by which a host or the witness grants a vote.
//!
//! A host asks each voter to support its *view*, the members that it can reach. The voter records each vote
//! as a *lease* with an expiry time, and refuses any request that conflicts with an unexpired lease. So two
//! groups that cannot reach each other never hold the same voter's vote at the same time.
//!
//! Leases are not stored on disk. A new voter process therefore grants nothing for one lease period, its
//! *silent period*, in which the votes of the previous process expire.
//!
//! The caller checks that a request is authentic and fresh, and that its sender may ask for a vote.

use core::fmt;
use serde::{Deserialize, Serialize};

use heapless::Vec;

use crate::mutant::{self, Mutant};
use crate::{Duration, Incarnation, Time};

/// A vote for one incarnation of a host and its view. An incarnation lasts until the host reboots or leaves
/// the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease<const VIEW: usize> {
    /// The incarnation that received the vote. After a reboot, a host does not inherit its previous lease.
    pub holder: Incarnation,
    /// The view that the vote supports, which contains the holder.
    pub view: Vec<Incarnation, VIEW>,
    /// The first instant, on the voter's clock, at which the lease is no longer valid.
    pub expires: Time,
}

impl<const VIEW: usize> Lease<VIEW> {
    /// Whether this lease conflicts with a request. A request from another incarnation conflicts unless the
    /// holder and the requester are in each other's views.
    fn conflicts_with(&self, requester: Incarnation, requested_view: &[Incarnation]) -> bool {
        let is_renewal = if mutant::is_active(Mutant::KeyWitnessLeasesByHost) {
            self.holder.host == requester.host
        } else {
            self.holder == requester
        };
        let holder_sees_requester =
            self.view.contains(&requester) || mutant::is_active(Mutant::CheckLeaseConflictOneWayOnly);
        let see_each_other = holder_sees_requester && requested_view.contains(&self.holder);
        !is_renewal && !see_each_other
    }
}

/// The reason why a voter refused a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteRefusal {
    /// The voter started less than one lease period ago, so votes of its previous process may still be valid.
    SilentPeriod,
    /// The request conflicts with an unexpired lease.
    ConflictingLease {
        /// The holder of that lease.
        with: Incarnation,
    },
    /// The requested view does not contain the requester.
    SenderNotInView,
    /// The view has more members than this voter has room for.
    ViewTooLarge,
    /// The table is full of unexpired leases, and those are never evicted.
    TableFull,
}

impl fmt::Display for VoteRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SilentPeriod => f.write_str("the host or witness has just started, and does not vote yet"),
            Self::ConflictingLease { with } => {
                write!(
                    f,
                    "the host or witness has already voted for {with}, which has no two-way connection with the requesting host"
                )
            }
            Self::SenderNotInView => {
                f.write_str("the list of members in the request does not contain the sender")
            }
            Self::ViewTooLarge => {
                f.write_str("the request for a vote lists more members than the host or witness can store")
            }
            Self::TableFull => f.write_str("the host or witness cannot store any more votes"),
        }
    }
}

/// The leases that one voter has granted, at most one for each incarnation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Voter<const LEASES: usize, const VIEW: usize> {
    leases: Vec<Lease<VIEW>, LEASES>,
    may_grant_from: Time,
    /// How long a lease lasts on this voter's clock.
    length: Duration,
}

impl<const LEASES: usize, const VIEW: usize> Voter<LEASES, VIEW> {
    /// Creates a voter whose process started at `started`, and whose leases last for `length` (see
    /// [`crate::time::voter_lease`]).
    #[must_use]
    pub const fn new(started: Time, length: Duration) -> Self {
        Self { leases: Vec::new(), may_grant_from: started.after(length), length }
    }

    /// Whether the voter is still in its silent period.
    #[must_use]
    pub fn is_silent(&self, now: Time) -> bool {
        now < self.may_grant_from
    }

    /// Returns the end of the silent period.
    #[must_use]
    pub const fn silent_until(&self) -> Time {
        self.may_grant_from
    }

    /// Extends the silent period to at least `until`.
    pub fn stay_silent_until(&mut self, until: Time) {
        self.may_grant_from = self.may_grant_from.max(until);
    }

    /// Grants `requester` a vote for `view`. The new lease replaces the requester's previous one.
    ///
    /// # Errors
    /// Returns the reason for a refusal. The unexpired leases are unchanged in that case.
    pub fn grant(
        &mut self,
        requester: Incarnation,
        view: &[Incarnation],
        now: Time,
    ) -> Result<(), VoteRefusal> {
        if self.is_silent(now) {
            return Err(VoteRefusal::SilentPeriod);
        }
        if !view.contains(&requester) {
            return Err(VoteRefusal::SenderNotInView);
        }
        self.forget_expired(now);
        if let Some(lease) = self.leases.iter().find(|lease| lease.conflicts_with(requester, view)) {
            return Err(VoteRefusal::ConflictingLease { with: lease.holder });
        }
        let granted = Lease {
            holder: requester,
            view: Vec::from_slice(view).map_err(|_| VoteRefusal::ViewTooLarge)?,
            expires: now.after(self.length),
        };
        match self.leases.iter_mut().find(|lease| lease.holder == requester) {
            Some(lease) => *lease = granted,
            None => self.leases.push(granted).map_err(|_| VoteRefusal::TableFull)?,
        }
        Ok(())
    }

    /// Drops the lease of `holder`. A host does this when the holder is proven dead or announces a restart of
    /// its agent. The witness learns of neither, and lets its leases expire.
    pub fn drop_lease(&mut self, holder: Incarnation) {
        self.leases.retain(|lease| lease.holder != holder);
    }

    /// Ends the silent period early. This breaks the protocol on purpose, and is used only for mutation
    /// testing.
    pub(crate) fn end_silence(&mut self) {
        self.may_grant_from = Time(0);
    }

    /// Drops all leases, for a host that leaves the cluster.
    pub fn clear(&mut self) {
        self.leases.clear();
    }

    /// Returns the leases that are valid at `now`.
    pub fn leases(&self, now: Time) -> impl Iterator<Item = &Lease<VIEW>> {
        self.leases.iter().filter(move |lease| now < lease.expires)
    }

    /// Returns the lease of `holder`, if it is valid at `now`.
    #[must_use]
    pub fn lease_of(&self, holder: Incarnation, now: Time) -> Option<&Lease<VIEW>> {
        self.leases(now).find(|lease| lease.holder == holder)
    }

    fn forget_expired(&mut self, now: Time) {
        self.leases.retain(|lease| now < lease.expires);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostId;

    fn host(id: u8) -> Incarnation {
        Incarnation::new(HostId::new(id).unwrap(), [id; 8])
    }

    fn voter() -> Voter<4, 4> {
        Voter::new(Time(0), Duration::ms(1011))
    }

    const AFTER_SILENT_PERIOD: Time = Time(5000);

    #[test]
    fn a_voter_grants_nothing_in_its_silent_period() {
        let host_a = host(0);
        let host_b = host(1);
        assert_eq!(voter().grant(host_a, &[host_a, host_b], Time(1010)), Err(VoteRefusal::SilentPeriod));
        assert_eq!(voter().grant(host_a, &[host_a, host_b], Time(1011)), Ok(()));
    }

    #[test]
    fn leases_conflict_unless_each_host_is_in_the_others_view() {
        let host_a = host(0);
        let host_b = host(1);
        let host_c = host(2);
        // The lease's holder and view, the request's sender and view, and whether they conflict.
        type Case<'a> = (Incarnation, &'a [Incarnation], Incarnation, &'a [Incarnation], bool);
        let table: [Case<'_>; 6] = [
            (host_a, &[host_a, host_b], host_b, &[host_a, host_b], false),
            (host_a, &[host_a], host_b, &[host_a, host_b], true),
            (host_a, &[host_a, host_b], host_b, &[host_b], true),
            (host_a, &[host_a], host_b, &[host_b], true),
            (host_a, &[host_a, host_b], host_a, &[host_a], false),
            (host_a, &[host_a, host_b, host_c], host_c, &[host_a, host_c], false),
        ];
        for (holder, lease_view, requester, view, conflict) in table {
            let mut voter = voter();
            voter.grant(holder, lease_view, AFTER_SILENT_PERIOD).unwrap();
            let expected =
                if conflict { Err(VoteRefusal::ConflictingLease { with: holder }) } else { Ok(()) };
            assert_eq!(
                voter.grant(requester, view, AFTER_SILENT_PERIOD),
                expected,
                "{holder} {lease_view:?} against {requester} {view:?}"
            );
        }
    }

    #[test]
    fn a_conflict_lasts_until_the_lease_expires() {
        let host_a = host(0);
        let host_b = host(1);
        let mut voter = voter();
        voter.grant(host_a, &[host_a], AFTER_SILENT_PERIOD).unwrap();
        assert!(voter.grant(host_b, &[host_b], Time(AFTER_SILENT_PERIOD.0 + 1010)).is_err());
        assert!(voter.grant(host_b, &[host_b], Time(AFTER_SILENT_PERIOD.0 + 1011)).is_ok());
    }

    #[test]
    fn a_new_incarnation_does_not_inherit_the_lease_of_its_host() {
        let old = host(0);
        let new = Incarnation::new(old.host, [9; 8]);
        let mut voter = voter();
        voter.grant(old, &[old], AFTER_SILENT_PERIOD).unwrap();
        assert_eq!(
            voter.grant(new, &[new], AFTER_SILENT_PERIOD),
            Err(VoteRefusal::ConflictingLease { with: old })
        );
    }

    #[test]
    fn a_full_table_refuses_new_leases_and_keeps_the_existing_ones() {
        let everyone: Vec<Incarnation, 8> = (0..5).map(host).collect();
        let mut voter: Voter<4, 8> = Voter::new(Time(0), Duration::ms(1011));
        for requester in everyone.iter().take(4) {
            voter.grant(*requester, &everyone, AFTER_SILENT_PERIOD).unwrap();
        }
        assert_eq!(voter.grant(host(4), &everyone, AFTER_SILENT_PERIOD), Err(VoteRefusal::TableFull));
        assert_eq!(voter.leases(AFTER_SILENT_PERIOD).count(), 4);
    }
}
