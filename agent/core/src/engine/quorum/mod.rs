//! Decides whether this host may act for the cluster, and keeps it from doing harm when it may not.
//!
//! The *electorate* is the set of members whose votes count, and the *view* is the largest group of them that
//! includes this host and in which all hosts hear each other. A host has a *quorum* while enough voters
//! support its view. Only then may it fence other hosts and start workloads. Two groups that cannot reach
//! each other never both have a quorum.
//!
//! This module holds the state, and its submodules hold the rules:
//!
//! - `view` computes the view.
//! - `state` counts the votes, and kills the workloads once the quorum has been lost for the grace period.
//! - `witness` requests the vote of the *witness*, an external tie-breaker. `rank` decides which side of a
//!   tie asks first.
//! - `site_change` keeps the count safe while hosts are reassigned to other sites.
//! - `watchdog` feeds the hardware watchdog, which resets a host that hangs or has no quorum.
//!   `watchdog_pause` handles the changes that delay such a reset, and `watchdog_proof` concludes that a
//!   silent peer has been reset.

mod rank;
mod site_change;
mod state;
mod view;
mod watchdog;
mod watchdog_pause;
mod watchdog_proof;
mod witness;

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::{Duration, Incarnation, Seq, Time, WitnessVerdict};
use serde::{Deserialize, Serialize};

use crate::electorate::Electorate;
use crate::persisted::PersistedState;
use crate::view::ViewCandidate;
pub(crate) use site_change::SiteChange;

/// A witness that has not answered for this long counts as unavailable, and causes an alarm.
pub(crate) const MAX_WITNESS_SILENCE: Duration = Duration::secs(30);

/// The view and the quorum.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QuorumState {
    view: BTreeSet<Incarnation>,
    /// The input from which the view was last computed, kept to avoid repeating the computation.
    #[serde(skip)]
    view_candidates: Vec<ViewCandidate>,
    view_since: Time,
    /// When each absent voter dropped out of the view.
    outside_since: BTreeMap<Incarnation, Time>,
    /// The time at which the quorum expires unless it is renewed. `None` if there was no quorum at the last
    /// input.
    held_until: Option<Time>,
    /// Since when this host has had a quorum without interruption.
    held_since: Option<Time>,
    /// Since when this host has had no quorum.
    lost_since: Option<Time>,
    /// Whether this host was quorate according to its last journal record about the quorum.
    recorded_quorate: bool,
    /// The votes at the last count, kept so that only changes are recorded.
    recorded_votes: CountedVotes,
    /// Whether this host has been without a quorum for the whole grace period, and has killed its workloads.
    has_self_fenced: bool,
    #[serde(default)]
    site_change: SiteChange,
    /// Whether the kernel may still hold unwritten data of the workloads that this host has given up.
    #[serde(default)]
    may_have_pending_writes: bool,
    /// When the daemon was asked to flush that data to the disks.
    #[serde(default)]
    flush_requested_at: Option<Time>,
    /// The end of the most recent period for which an operator has disarmed fencing. The time may be in the
    /// future. Only a period that has taken effect on this host counts.
    #[serde(default)]
    disarm_end: Option<Time>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct CountedVotes {
    voters: BTreeSet<Incarnation>,
    has_witness_vote: bool,
}

impl QuorumState {
    pub(crate) fn new(now: Time, saved: &PersistedState, site_change: SiteChange) -> Self {
        Self {
            view: BTreeSet::new(),
            view_candidates: Vec::new(),
            view_since: now,
            outside_since: BTreeMap::new(),
            held_until: None,
            held_since: None,
            lost_since: saved.quorum_lost_since,
            recorded_quorate: false,
            recorded_votes: CountedVotes::default(),
            has_self_fenced: false,
            site_change,
            may_have_pending_writes: false,
            flush_requested_at: None,
            disarm_end: saved.disarm_end,
        }
    }

    pub(crate) fn disarm_end(&self) -> Option<Time> {
        self.disarm_end
    }

    pub(crate) fn site_change(&self) -> &SiteChange {
        &self.site_change
    }

    pub(crate) fn view(&self) -> &BTreeSet<Incarnation> {
        &self.view
    }

    pub(crate) fn held_until(&self) -> Option<Time> {
        self.held_until
    }

    pub(crate) fn held_since(&self) -> Option<Time> {
        self.held_since
    }

    pub(crate) fn lost_since(&self) -> Option<Time> {
        self.lost_since
    }

    /// Returns when `voter` dropped out of the view, or `None` if it is in the view or has never been in it.
    pub(crate) fn outside_since(&self, voter: Incarnation) -> Option<Time> {
        self.outside_since.get(&voter).copied()
    }

    /// Whether the grace period has passed without a quorum, so that any workloads have been killed.
    pub(crate) fn has_killed_workloads(&self) -> bool {
        self.has_self_fenced
    }

    /// Whether workloads have been killed since the quorum was lost, and their data may not have been flushed
    /// yet.
    pub(crate) fn has_unflushed_killed_workloads(&self) -> bool {
        self.has_self_fenced && self.may_have_pending_writes
    }

    /// Whether the witness votes for this host.
    pub(crate) fn has_witness_vote(&self) -> bool {
        self.recorded_votes.has_witness_vote
    }

    /// Starts the grace period in which a newly admitted host must gain its first quorum.
    pub(crate) fn begin_grace(&mut self, now: Time) {
        self.lost_since = Some(now);
    }

    pub(crate) fn leave_view(&mut self) {
        self.view.clear();
        self.view_candidates.clear();
    }

    /// Forgets the absent incarnations that have been removed from the electorate.
    pub(crate) fn retain_voters(&mut self, electorate: &Electorate) {
        self.outside_since.retain(|voter, _| electorate.is_voter(*voter));
    }
}

/// The state of this host's exchange with the witness.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WitnessLink {
    /// The send time of the newest request that the witness has answered.
    last_answer_at: Option<Time>,
    /// The send time of the first request since the witness last answered.
    unanswered_since: Option<Time>,
    verdict: Option<WitnessVerdict>,
    next_beacon_at: Time,
    next_request_at: Time,
    /// The send time of each unanswered request, by its sequence number.
    pending_requests: BTreeMap<Seq, Time>,
    /// Since when the witness has refused its vote because it supports other hosts.
    #[serde(default)]
    refused_since: Option<Time>,
    /// Whether the witness last answered that it cannot serve this cluster. Only the status report uses this,
    /// so snapshots omit it.
    #[serde(skip)]
    is_rejecting: bool,
}

impl WitnessLink {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            last_answer_at: None,
            unanswered_since: None,
            verdict: None,
            next_beacon_at: now,
            next_request_at: now,
            pending_requests: BTreeMap::new(),
            refused_since: None,
            is_rejecting: false,
        }
    }

    pub(crate) fn refused_since(&self) -> Option<Time> {
        self.refused_since
    }

    pub(crate) fn is_rejecting(&self) -> bool {
        self.is_rejecting
    }

    pub(crate) fn last_answer_at(&self) -> Option<Time> {
        self.last_answer_at
    }

    pub(crate) fn unanswered_since(&self) -> Option<Time> {
        self.unanswered_since
    }

    /// Returns the last verdict of the witness on a request for its vote, or for its consent to form a new
    /// cluster.
    pub(crate) fn verdict(&self) -> Option<WitnessVerdict> {
        self.verdict
    }
}

/// The state of this host's hardware watchdog.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WatchdogState {
    /// Whether the daemon has confirmed that the device is running.
    is_armed: bool,
    /// Whether the engine has asked the daemon to arm the device, and that has not failed.
    should_be_armed: bool,
    next_feed_at: Time,
    /// The earliest time for the next attempt to arm the device.
    next_arm_at: Time,
    /// The timeout of the device, once the daemon has shortened it.
    #[serde(default)]
    short_timeout: Option<Duration>,
    /// How long the watchdog may still be fed after a loss of the quorum. An increase takes effect only after
    /// all members have acknowledged it.
    #[serde(default)]
    quorum_loss_allowance: Duration,
    /// When `quorum_loss_allowance` runs out. Set only while the quorum is lost.
    #[serde(default)]
    feeds_until: Option<Time>,
    /// Whether the watchdog is paused because fencing is disarmed. This is set only once all members know
    /// that they cannot rely on the watchdog to reset this host.
    #[serde(default)]
    is_paused: bool,
    /// The change that is being announced, with the sequence number of the heartbeat that all members must
    /// acknowledge.
    #[serde(default)]
    announced_change: Option<(watchdog_pause::WatchdogChange, Seq)>,
    /// The sequence number of this process's first message, or zero in a snapshot from a release that did not
    /// store it.
    #[serde(default)]
    first_seq: Seq,
    /// Whether `[watchdog]` has changed in the configuration, and the device may still be running with the
    /// previous settings.
    #[serde(default)]
    has_outdated_settings: bool,
}

impl WatchdogState {
    pub(crate) fn new(saved: &PersistedState, first_seq: Seq, now: Time) -> Self {
        Self {
            is_armed: saved.watchdog_armed,
            should_be_armed: saved.watchdog_armed,
            next_feed_at: now,
            next_arm_at: now,
            short_timeout: None,
            quorum_loss_allowance: Duration(0),
            feeds_until: saved.feeds_until,
            is_paused: saved.watchdog_paused,
            announced_change: None,
            first_seq,
            has_outdated_settings: saved.watchdog_outdated,
        }
    }

    pub(crate) fn feeds_until(&self) -> Option<Time> {
        self.feeds_until
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(crate) fn has_outdated_settings(&self) -> bool {
        self.has_outdated_settings
    }

    pub(crate) fn mark_settings_outdated(&mut self) {
        self.has_outdated_settings = true;
    }

    pub(crate) fn is_armed(&self) -> bool {
        self.is_armed
    }
}
