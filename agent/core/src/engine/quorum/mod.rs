//! With whom this host stands, whether it may act, and what keeps a host that may not from doing harm.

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

/// The witness was proven so long ago at most, else an alarm (ARCHITECTURE, "Between the processes": 30 s).
pub(crate) const MAX_WITNESS_SILENCE: Duration = Duration::secs(30);

/// The view and the quorum.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QuorumState {
    view: BTreeSet<Incarnation>,
    /// The input from which the view was last computed. The view changes only with it.
    #[serde(skip)]
    view_candidates: Vec<ViewCandidate>,
    view_since: Time,
    /// Since when each member of E has not been in the view.
    outside_since: BTreeMap<Incarnation, Time>,
    /// The quorum held as of the last input; it holds before this instant.
    held_until: Option<Time>,
    /// Since when there has been a quorum without any gap.
    held_since: Option<Time>,
    /// Since when there has been none.
    lost_since: Option<Time>,
    recorded_quorate: bool,
    recorded_votes: (BTreeSet<Incarnation>, bool),
    has_self_fenced: bool,
    #[serde(default)]
    site_change: SiteChange,
    /// Whether workloads were killed when `grace` ended, and their writes may still be on their way.
    #[serde(default)]
    may_have_pending_writes: bool,
    /// When the shell was asked to write those out.
    #[serde(default)]
    flush_requested_at: Option<Time>,
    /// When the last `disarm` that this host has acknowledged ends, or has ended.
    #[serde(default)]
    disarm_end: Option<Time>,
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
            recorded_votes: (BTreeSet::new(), false),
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

    /// Since when a member of E has not been in the view.
    pub(crate) fn outside_since(&self, who: Incarnation) -> Option<Time> {
        self.outside_since.get(&who).copied()
    }

    /// Whether `grace` has passed without a quorum, so that the workloads were killed.
    pub(crate) fn has_killed_workloads(&self) -> bool {
        self.has_self_fenced
    }

    /// Whether workloads have been killed since the quorum was lost, and their writes may still be on their way.
    pub(crate) fn has_killed_writers(&self) -> bool {
        self.has_self_fenced && self.may_have_pending_writes
    }

    /// Whether the witness votes for this host.
    pub(crate) fn has_witness_vote(&self) -> bool {
        self.recorded_votes.1
    }

    /// This life is admitted: its grace begins.
    pub(crate) fn begin_grace(&mut self, now: Time) {
        self.lost_since = Some(now);
    }

    pub(crate) fn leave_view(&mut self) {
        self.view.clear();
        self.view_candidates.clear();
    }

    /// Forgets those that are not counted any more.
    pub(crate) fn retain_voters(&mut self, electorate: &Electorate) {
        self.outside_since.retain(|who, _| electorate.is_voter(*who));
    }
}

/// The questions of this host to the witness, and the time of the last answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WitnessLink {
    last_answer_at: Option<Time>,
    /// Since when nothing that the witness was asked has been answered.
    unanswered_since: Option<Time>,
    verdict: Option<WitnessVerdict>,
    next_beacon_at: Time,
    next_request_at: Time,
    pending_requests: BTreeMap<Seq, Time>,
    /// Since when it has voted for other hosts while this host has had no quorum.
    #[serde(default)]
    refused_since: Option<Time>,
    /// Whether its last answer was that it cannot serve this cluster. Only for the status, and recordings leave it out.
    #[serde(skip)]
    is_rejecting: bool,
}

impl WitnessLink {
    pub(crate) fn new(now: Time) -> Self {
        let (next_beacon, next_ask, pending) = (now, now, BTreeMap::new());
        Self {
            last_answer_at: None,
            unanswered_since: None,
            verdict: None,
            next_beacon_at: next_beacon,
            next_request_at: next_ask,
            pending_requests: pending,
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

    /// Its last verdict, except for a mere confirmation.
    pub(crate) fn verdict(&self) -> Option<WitnessVerdict> {
        self.verdict
    }
}

/// The watchdog of this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WatchdogState {
    is_armed: bool,
    should_be_armed: bool,
    next_feed_at: Time,
    next_arm_at: Time,
    /// The short time-out that the device has.
    #[serde(default)]
    short_timeout: Option<Duration>,
    /// For how long it may be fed without a quorum, as every member has heard.
    #[serde(default)]
    quorum_loss_allowance: Duration,
    /// The end of that time, since the quorum was lost.
    #[serde(default)]
    feeds_until: Option<Time>,
    /// Every member has heard that it is stopped.
    #[serde(default)]
    is_paused: bool,
    /// The change that the members have yet to hear of, with the seq that they must echo.
    #[serde(default)]
    announced_change: Option<(watchdog_pause::WatchdogChange, Seq)>,
    /// The first seq of this process. Zero in the recordings of earlier releases.
    #[serde(default)]
    first_seq: Seq,
    /// `[watchdog]` has changed, and the device may still run with the previous settings.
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
