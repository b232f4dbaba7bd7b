//! With whom this host stands, whether it may act, and what keeps a host that may not from doing harm.

mod pause;
mod rank;
mod reset;
mod site_change;
mod state;
mod view;
mod watchdog;
mod witness;

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::{Duration, Incarnation, Seq, Time, WitnessVerdict};
use serde::{Deserialize, Serialize};

use crate::electorate::Electorate;
use crate::persisted::Saved;
use crate::view::Candidate;
pub(crate) use site_change::SiteChange;

/// The witness was proven so long ago at most, else an alarm (ARCHITECTURE, "Between the processes": 30 s).
pub(crate) const WITNESS_PROVEN: Duration = Duration::secs(30);

/// The view and the quorum.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Quorum {
    view: BTreeSet<Incarnation>,
    /// The input from which the view was last computed. The view changes only with it.
    #[serde(skip)]
    candidates: Vec<Candidate>,
    view_since: Time,
    /// Since when each member of E has not been in the view.
    outside_since: BTreeMap<Incarnation, Time>,
    /// The quorum held as of the last input; it holds before this instant.
    until: Option<Time>,
    /// Since when there has been a quorum without any gap.
    since: Option<Time>,
    /// Since when there has been none.
    lost_since: Option<Time>,
    told_quorate: bool,
    told_votes: (BTreeSet<Incarnation>, bool),
    self_fenced: bool,
    #[serde(default)]
    site_change: SiteChange,
    /// Whether workloads were killed when `grace` ended, and their writes may still be on their way.
    #[serde(default)]
    may_write: bool,
    /// When the shell was asked to write those out.
    #[serde(default)]
    flush_asked: Option<Time>,
    /// When the last `disarm` that this host has acknowledged ends, or has ended.
    #[serde(default)]
    disarm_end: Option<Time>,
}

impl Quorum {
    pub(crate) fn new(now: Time, saved: &Saved, site_change: SiteChange) -> Self {
        Self {
            view: BTreeSet::new(),
            candidates: Vec::new(),
            view_since: now,
            outside_since: BTreeMap::new(),
            until: None,
            since: None,
            lost_since: saved.lost_since,
            told_quorate: false,
            told_votes: (BTreeSet::new(), false),
            self_fenced: false,
            site_change,
            may_write: false,
            flush_asked: None,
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

    pub(crate) fn until(&self) -> Option<Time> {
        self.until
    }

    pub(crate) fn since(&self) -> Option<Time> {
        self.since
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
        self.self_fenced
    }

    /// Whether workloads have been killed since the quorum was lost, and their writes may still be on their way.
    pub(crate) fn has_killed_writers(&self) -> bool {
        self.self_fenced && self.may_write
    }

    /// Whether the witness votes for this host.
    pub(crate) fn has_witness(&self) -> bool {
        self.told_votes.1
    }

    /// This life is admitted: its grace begins.
    pub(crate) fn begin(&mut self, now: Time) {
        self.lost_since = Some(now);
    }

    pub(crate) fn leave_view(&mut self) {
        self.view.clear();
        self.candidates.clear();
    }

    /// Forgets those that are not counted any more.
    pub(crate) fn keep_counted(&mut self, electorate: &Electorate) {
        self.outside_since.retain(|who, _| electorate.counts(*who));
    }
}

/// The questions of this host to the witness, and the time of the last answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WitnessLink {
    answered: Option<Time>,
    /// Since when nothing that the witness was asked has been answered.
    awaited: Option<Time>,
    verdict: Option<WitnessVerdict>,
    next_beacon: Time,
    next_ask: Time,
    pending: BTreeMap<Seq, Time>,
    /// Since when it has voted for other hosts while this host has had no quorum.
    #[serde(default)]
    refused_since: Option<Time>,
    /// Whether its last answer was that it cannot serve this cluster. Only for the status, and recordings leave it out.
    #[serde(skip)]
    rejects: bool,
}

impl WitnessLink {
    pub(crate) fn new(now: Time) -> Self {
        let (next_beacon, next_ask, pending) = (now, now, BTreeMap::new());
        Self {
            answered: None,
            awaited: None,
            verdict: None,
            next_beacon,
            next_ask,
            pending,
            refused_since: None,
            rejects: false,
        }
    }

    pub(crate) fn refused_since(&self) -> Option<Time> {
        self.refused_since
    }

    pub(crate) fn rejects(&self) -> bool {
        self.rejects
    }

    pub(crate) fn answered(&self) -> Option<Time> {
        self.answered
    }

    pub(crate) fn awaited(&self) -> Option<Time> {
        self.awaited
    }

    /// Its last verdict, except for a mere confirmation.
    pub(crate) fn verdict(&self) -> Option<WitnessVerdict> {
        self.verdict
    }
}

/// The watchdog of this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Watchdog {
    armed: bool,
    wanted: bool,
    next_feed: Time,
    next_arm: Time,
    /// The short time-out that the device has.
    #[serde(default)]
    short: Option<Duration>,
    /// For how long it may be fed without a quorum, as every member has heard.
    #[serde(default)]
    patience: Duration,
    /// The end of that time, since the quorum was lost.
    #[serde(default)]
    feeds_until: Option<Time>,
    /// Every member has heard that it is stopped.
    #[serde(default)]
    is_paused: bool,
    /// The change that the members have yet to hear of, with the seq that they must echo.
    #[serde(default)]
    announced: Option<(pause::Change, Seq)>,
    /// The first seq of this process. Zero in the recordings of earlier releases.
    #[serde(default)]
    first_seq: Seq,
    /// `[watchdog]` has changed, and the device may still run with the previous settings.
    #[serde(default)]
    is_outdated: bool,
}

impl Watchdog {
    pub(crate) fn new(saved: &Saved, first_seq: Seq, now: Time) -> Self {
        Self {
            armed: saved.watchdog_armed,
            wanted: saved.watchdog_armed,
            next_feed: now,
            next_arm: now,
            short: None,
            patience: Duration(0),
            feeds_until: saved.feeds_until,
            is_paused: saved.watchdog_paused,
            announced: None,
            first_seq,
            is_outdated: saved.watchdog_outdated,
        }
    }

    pub(crate) fn feeds_until(&self) -> Option<Time> {
        self.feeds_until
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    pub(crate) fn outdate(&mut self) {
        self.is_outdated = true;
    }

    pub(crate) fn is_armed(&self) -> bool {
        self.armed
    }
}
