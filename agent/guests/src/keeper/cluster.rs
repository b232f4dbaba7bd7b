//! Follows what the agents know about the guests: where each one runs, and where its state is saved.
//!
//! The queries run in a thread of their own, because a query to a failed host takes a long time.

mod missed_restores;
mod peer_answers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::status::{LocalWorkloadState, WorkloadStatus};
use palisade_client::status_watch::{self, StatusWatcher};
use palisade_client::{AGENT_SOCKET, Status, routes};
use palisade_core::guest::GuestStateLocation;
use palisade_os::sync::lock;
use palisade_os::wait;

use self::missed_restores::{MISSED_RESTORES_FILE, MissedRestores};
use self::peer_answers::PeerAnswers;
use super::guest::GuestThreadMessage;
use super::{GuestKeeper, POLL_INTERVAL, dead_links};
use crate::state::restored_location::RestoredLocations;

/// How often the other hosts are queried while no guest moves, and this host knows the location of every
/// state.
const PEER_QUERY_INTERVAL: Duration = Duration::from_secs(15);
/// How often the other hosts are queried while guests are moving.
const PEER_QUERY_INTERVAL_DURING_MOVES: Duration = Duration::from_secs(5);
/// How often the other hosts are queried while starts are waiting for their answers.
const PEER_QUERY_INTERVAL_BEFORE_STARTS: Duration = Duration::from_secs(1);
/// How long one attempt to start a guest waits for those answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The location of a guest's state according to another host.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ReportedLocation {
    pub(super) location: GuestStateLocation,
    /// Whether the reporting host runs the guest.
    pub(super) is_from_running_host: bool,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct ClusterGuestView {
    /// The workloads that another host is starting, running or stopping.
    pub(super) active_elsewhere: BTreeSet<String>,
    /// The workloads that the agent has accepted as running on this host.
    accepted_here: BTreeSet<String>,
    /// The workloads that run on any host.
    pub(super) running: BTreeSet<String>,
    /// The workloads that an operator has stopped.
    pub(super) stopped: BTreeSet<String>,
    /// The workloads that are down. The value tells whether another host could start the workload.
    pub(super) down_workloads: BTreeMap<String, bool>,
    /// The state locations that other hosts have reported, by domain.
    pub(super) state_locations: BTreeMap<String, ReportedLocation>,
    /// The state locations that restores have announced.
    pub(super) restored_locations: RestoredLocations,
    peer_answers: PeerAnswers,
    missed_restores: MissedRestores,
    /// Why a missed restore keeps all guests from starting. This is set only after the peers have been asked,
    /// so that the moment in which a restore spreads raises no alarm.
    pub(super) missed_restore_obstacle: Option<String>,
}

fn read_local_status() -> Option<Status> {
    routes::status().send(Path::new(AGENT_SOCKET)).ok()
}

/// Whether the agent has accepted a workload as running on this host, and on no other.
fn is_accepted(workload: &WorkloadStatus) -> bool {
    let settled_hosts =
        workload.busy_hosts.iter().filter(|host| !workload.transitioning_hosts.contains(host));
    matches!(workload.local_state, LocalWorkloadState::Running | LocalWorkloadState::Paused)
        && settled_hosts.count() == 1
        && workload.awaits_fencing_of.is_empty()
}

/// Whether the agent confirms right now that the workload runs on this host. The cached view is checked
/// first, because the status of many guests is expensive to fetch.
pub(super) fn is_running_locally(keeper: &GuestKeeper, workload: &str) -> bool {
    let is_cached_as_accepted = lock(&keeper.cluster_view).accepted_here.contains(workload);
    is_cached_as_accepted
        && read_local_status().is_some_and(|status| status.workload_named(workload).is_some_and(is_accepted))
}

/// Returns the state locations that restores have announced up to this moment, for a start that must not miss
/// any. After a boot, only the other hosts may know of a restore, so this waits for their answers.
pub(super) fn read_restored_locations(keeper: &GuestKeeper) -> Result<RestoredLocations, String> {
    // The view can lag by a second. A host that has just regained its quorum alone has no peer to wait for.
    let needs_no_answer = || {
        let Some(status) = read_local_status() else { return false };
        status.view.iter().all(|host| *host == status.host)
    };
    let check_answers = || lock(&keeper.cluster_view).peer_answers.check_sufficient(Instant::now());
    let may_skip_answers = check_answers().is_err() && needs_no_answer();
    let check = || {
        lock(&keeper.cluster_view).missed_restores.check_none()?;
        if may_skip_answers { Ok(()) } else { check_answers() }
    };
    if !wait::until_true(ANSWER_TIMEOUT, ANSWER_POLL_INTERVAL, || check().is_ok()) {
        check()?;
    }
    // The status has the notes too, even if the disk fails, but it is more expensive to fetch.
    let local_notes = match routes::note_heads().send(Path::new(AGENT_SOCKET)) {
        Ok(heads) => heads,
        Err(_) => {
            read_local_status()
                .ok_or("the agent does not say whether the VM was restored to another directory")?
                .notes
        }
    };
    let mut restored = lock(&keeper.cluster_view).restored_locations.clone();
    restored.merge(&local_notes);
    Ok(restored)
}

/// Keeps [`GuestKeeper::cluster_view`] up to date. Never returns.
pub(super) fn follow_cluster_status(keeper: &GuestKeeper) {
    let mut follower = StatusFollower {
        queried_peers_at: None,
        query_interval: PEER_QUERY_INTERVAL,
        state_locations: BTreeMap::new(),
        restored_locations: RestoredLocations::default(),
        reachable_hosts: Vec::new(),
        peer_answers: PeerAnswers::default(),
        missed_restores: MissedRestores::default(),
        has_reported_file_error: false,
    };
    let mut status_changes = StatusWatcher::new(status_watch::TRIGGER_FILE);
    loop {
        let pause = match read_local_status() {
            Some(status) => {
                let pause = follower.update(keeper, &status);
                dead_links::update(keeper, &status);
                pause
            }
            None => POLL_INTERVAL,
        };
        status_changes.wait(pause);
    }
}

struct StatusFollower {
    queried_peers_at: Option<Instant>,
    query_interval: Duration,
    state_locations: BTreeMap<String, ReportedLocation>,
    restored_locations: RestoredLocations,
    /// The hosts that were reachable at the previous update.
    reachable_hosts: Vec<String>,
    peer_answers: PeerAnswers,
    missed_restores: MissedRestores,
    has_reported_file_error: bool,
}

impl StatusFollower {
    /// Updates the keeper's view from `status`, and returns how long to wait for the next change.
    fn update(&mut self, keeper: &GuestKeeper, status: &Status) -> Duration {
        // These two sets are published first, because querying the other hosts can take long.
        let active_elsewhere =
            guest_names(status, |workload| workload.busy_hosts.iter().any(|host| *host != status.host));
        let moved: BTreeSet<String> = &active_elsewhere ^ &lock(&keeper.cluster_view).active_elsewhere;
        lock(&keeper.cluster_view).active_elsewhere.clone_from(&active_elsewhere);
        let accepted_here = guest_names(status, is_accepted);
        lock(&keeper.cluster_view).accepted_here.clone_from(&accepted_here);

        if !moved.is_empty() {
            self.query_interval = PEER_QUERY_INTERVAL_DURING_MOVES;
        }
        // A host that has just become reachable may know of a restore that this host has missed.
        if status.view.iter().any(|host| !self.reachable_hosts.contains(host)) {
            self.queried_peers_at = None;
        }
        self.reachable_hosts.clone_from(&status.view);
        // A restore outdates the locations that the other hosts have reported.
        if self.restored_locations.merge(&status.notes) {
            self.queried_peers_at = None;
        }
        let was_awaiting_peers = self.is_awaiting_peers();
        self.update_missed_restores(keeper, status);
        self.peer_answers.update(status, Instant::now());
        lock(&keeper.cluster_view).peer_answers.clone_from(&self.peer_answers);
        if !was_awaiting_peers && self.is_awaiting_peers() {
            self.queried_peers_at = None;
        }
        let pause = self.query_peers_if_due(status);

        let down = down_guests(status);
        let obstacle = self.missed_restores.check_none().err();
        let view = ClusterGuestView {
            active_elsewhere,
            accepted_here,
            running: guest_names(status, |workload| workload.running_host().is_some()),
            stopped: guest_names(status, |workload| !workload.should_run()),
            down_workloads: down.clone(),
            state_locations: self.state_locations.clone(),
            restored_locations: self.restored_locations.clone(),
            peer_answers: self.peer_answers.clone(),
            missed_restores: self.missed_restores.clone(),
            missed_restore_obstacle: obstacle.clone(),
        };
        let previous = std::mem::replace(&mut *lock(&keeper.cluster_view), view);

        for (domain, entry) in lock(&keeper.guests).iter_mut() {
            if moved.contains(&entry.workload)
                || self.state_locations.get(domain) != previous.state_locations.get(domain)
                || self.restored_locations != previous.restored_locations
            {
                entry.send(GuestThreadMessage::Changed);
            }
            // While a guest is down, this host may suppress a failed test start so that it still gets to try
            // a real one. The guest is no longer down, so have its thread report any suppressed failure.
            let has_come_up =
                previous.down_workloads.contains_key(&entry.workload) && !down.contains_key(&entry.workload);
            if has_come_up || obstacle != previous.missed_restore_obstacle {
                entry.send(GuestThreadMessage::ReadAgain);
            }
        }
        pause
    }

    /// Returns the time until the next query is due.
    fn query_peers_if_due(&mut self, status: &Status) -> Duration {
        let is_location_missing = status.workloads.iter().any(|workload| {
            workload.guest.as_ref().is_some_and(|guest| guest.state_locations.is_empty())
                && workload.running_host().is_some()
        });
        if is_location_missing
            || self.queried_peers_at.is_none_or(|time| time.elapsed() >= self.query_interval)
        {
            self.query_interval = PEER_QUERY_INTERVAL;
            self.queried_peers_at = Some(Instant::now());
            self.state_locations = self.query_state_locations(status);
            self.peer_answers.update(status, Instant::now());
            if self.is_awaiting_peers() {
                self.query_interval = PEER_QUERY_INTERVAL_BEFORE_STARTS;
            }
        }
        match self.queried_peers_at {
            Some(time) if !is_location_missing => {
                POLL_INTERVAL.max(self.query_interval.saturating_sub(time.elapsed()))
            }
            Some(_) | None => POLL_INTERVAL,
        }
    }

    fn update_missed_restores(&mut self, keeper: &GuestKeeper, status: &Status) {
        self.synchronise_missed_restores();
        self.missed_restores.update(status, self.restored_locations.version());
        lock(&keeper.cluster_view).missed_restores.clone_from(&self.missed_restores);
        self.synchronise_missed_restores();
    }

    fn synchronise_missed_restores(&mut self) {
        let result = self.missed_restores.synchronise(Path::new(MISSED_RESTORES_FILE));
        if let Err(error) = &result
            && !self.has_reported_file_error
        {
            eprintln!("warning: cannot keep track of missed restores in {MISSED_RESTORES_FILE}: {error}");
        }
        self.has_reported_file_error = result.is_err();
    }

    /// Whether starts are held back until a peer answers.
    fn is_awaiting_peers(&self) -> bool {
        self.missed_restores.needs_details() || self.peer_answers.is_awaiting_peers(Instant::now())
    }

    /// Asks the other hosts where each state is saved. The answer of the host that runs the guest takes
    /// precedence. The hosts' notes about restores are recorded too.
    fn query_state_locations(&mut self, local_status: &Status) -> BTreeMap<String, ReportedLocation> {
        let mut locations = BTreeMap::new();
        for peer in local_status.view.iter().filter(|host| **host != local_status.host) {
            let Ok(peer_status) = routes::status().for_host(peer).send(Path::new(AGENT_SOCKET)) else {
                continue;
            };
            self.restored_locations.merge(&peer_status.notes);
            self.peer_answers.record_answer(peer);
            self.missed_restores.record_answer(peer, self.restored_locations.version());
            for workload in &peer_status.workloads {
                let is_from_running_host = workload.running_host() == Some(&peer_status.host);
                for location in workload.guest.iter().flat_map(|guest| &guest.state_locations) {
                    if is_from_running_host || !locations.contains_key(&location.domain) {
                        locations.insert(
                            location.domain.clone(),
                            ReportedLocation { location: location.clone(), is_from_running_host },
                        );
                    }
                }
            }
        }
        locations
    }
}

fn guest_workloads(status: &Status) -> impl Iterator<Item = &WorkloadStatus> {
    status.workloads.iter().filter(|workload| workload.guest.is_some())
}

fn guest_names(status: &Status, is_selected: impl Fn(&WorkloadStatus) -> bool) -> BTreeSet<String> {
    guest_workloads(status)
        .filter(|workload| is_selected(workload))
        .map(|workload| workload.name.clone())
        .collect()
}

/// Returns the guests that are down, each with whether another host could start it.
fn down_guests(status: &Status) -> BTreeMap<String, bool> {
    let can_start_elsewhere = |workload: &WorkloadStatus| {
        workload.takeover_candidates.iter().flatten().any(|host| *host != status.host)
    };
    guest_workloads(status)
        .filter(|workload| workload.is_down() && status.quorate)
        .map(|workload| (workload.name.clone(), can_start_elsewhere(workload)))
        .collect()
}
