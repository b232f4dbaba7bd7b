//! What the agents know about the guests: where each one runs, and where its host saves the state. A thread of its own asks, because a lost
//! host answers late.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::status::{LocalWorkloadState, WorkloadStatus};
use palisade_client::status_watch::{self, StatusWatcher};
use palisade_client::{AGENT_SOCKET, Status, routes};
use palisade_core::guest::GuestStateLocation;
use palisade_os::sync::lock;

use super::guest::GuestThreadMessage;
use super::{GuestKeeper, POLL_INTERVAL};

/// How often the other hosts are asked while no guest moves, and while this host knows the place of each state.
const ASK_INTERVAL: Duration = Duration::from_secs(15);
/// And while guests move, one after the other.
const ASK_INTERVAL_IN_MOVES: Duration = Duration::from_secs(5);

#[derive(Default, PartialEq, Eq)]
pub(super) struct ClusterGuestView {
    /// The workloads with which another host is busy.
    pub(super) active_elsewhere: BTreeSet<String>,
    /// The workloads that the agent has accepted as running on this host.
    here: BTreeSet<String>,
    /// The workloads that run on any host.
    pub(super) running: BTreeSet<String>,
    /// The workloads that an operator has stopped.
    pub(super) stopped: BTreeSet<String>,
    /// The workloads that are down, each with whether another host could start it.
    pub(super) down_with_can_start_elsewhere: BTreeMap<String, bool>,
    /// The places of states by their guests, each with whether its host runs the guest.
    pub(super) state_locations: BTreeMap<String, (bool, GuestStateLocation)>,
}

fn status() -> Option<Status> {
    routes::status().send(Path::new(AGENT_SOCKET)).ok()
}

/// Whether the agent has accepted a workload as running on this host, and on no other.
fn is_accepted(one: &WorkloadStatus) -> bool {
    let runners = one.busy_hosts.iter().filter(|host| !one.transitioning_hosts.contains(host));
    matches!(one.local_state, LocalWorkloadState::Running | LocalWorkloadState::Paused)
        && runners.count() == 1
        && one.awaits_fencing_of.is_empty()
}

/// Whether the agent says so now. It is asked only after it has said so in its news, because a status of many guests is long.
pub(super) fn is_running_locally(keeper: &GuestKeeper, workload: &str) -> bool {
    let was_told = lock(&keeper.cluster_view).here.contains(workload);
    was_told && status().is_some_and(|status| status.workload_named(workload).is_some_and(is_accepted))
}

pub(super) fn follow_cluster_status(keeper: &GuestKeeper) {
    let (mut asked, mut interval, mut places) = (None::<Instant>, ASK_INTERVAL, BTreeMap::new());
    let mut news = StatusWatcher::new(status_watch::TRIGGER_FILE);
    loop {
        let mut pause = POLL_INTERVAL;
        if let Some(status) = status() {
            let guests = || status.workloads.iter().filter(|workload| workload.guest.is_some());
            let elsewhere: BTreeSet<String> = guests()
                .filter(|one| one.busy_hosts.iter().any(|host| *host != status.host))
                .map(|one| one.name.clone())
                .collect();
            let is_lacking = |one: &WorkloadStatus| {
                one.guest.as_ref().is_some_and(|guest| guest.state_locations.is_empty())
                    && one.running_host().is_some()
            };
            let moved: BTreeSet<String> = &elsewhere ^ &lock(&keeper.cluster_view).active_elsewhere;
            lock(&keeper.cluster_view).active_elsewhere.clone_from(&elsewhere);
            let here = guests().filter(|one| is_accepted(one)).map(|one| one.name.clone()).collect();
            lock(&keeper.cluster_view).here.clone_from(&here);
            interval = if moved.is_empty() { interval } else { ASK_INTERVAL_IN_MOVES };
            if guests().any(is_lacking) || asked.is_none_or(|asked| asked.elapsed() >= interval) {
                interval = ASK_INTERVAL;
                (asked, places) = (Some(Instant::now()), places_of_others(&status));
            }
            if let Some(asked) = asked.filter(|_| !guests().any(is_lacking)) {
                pause = pause.max(interval.saturating_sub(asked.elapsed()));
            }
            let stopped = guests().filter(|one| !one.should_run()).map(|one| one.name.clone()).collect();
            let has_other = |one: &WorkloadStatus| {
                one.takeover_candidates.iter().flatten().any(|host| *host != status.host)
            };
            let down = guests()
                .filter(|one| one.is_down() && status.quorate)
                .map(|one| (one.name.clone(), has_other(one)))
                .collect();
            let running =
                guests().filter(|one| one.running_host().is_some()).map(|one| one.name.clone()).collect();
            let now = ClusterGuestView {
                active_elsewhere: elsewhere,
                here,
                running,
                stopped,
                down_with_can_start_elsewhere: down,
                state_locations: places.clone(),
            };
            let down = now.down_with_can_start_elsewhere.clone();
            let before = std::mem::replace(&mut *lock(&keeper.cluster_view), now);
            for (domain, kept) in lock(&keeper.guests).iter_mut() {
                if moved.contains(&kept.workload) || places.get(domain) != before.state_locations.get(domain)
                {
                    kept.send(GuestThreadMessage::Changed);
                }
                // A host with a doubt offers itself only while the guest is down.
                if before.down_with_can_start_elsewhere.contains_key(&kept.workload)
                    && !down.contains_key(&kept.workload)
                {
                    kept.send(GuestThreadMessage::ReadAgain);
                }
            }
        }
        news.wait(pause);
    }
}

fn places_of_others(own: &Status) -> BTreeMap<String, (bool, GuestStateLocation)> {
    let mut places = BTreeMap::<String, (bool, GuestStateLocation)>::new();
    let others = own.view.iter().filter(|host| **host != own.host);
    for there in others.filter_map(|host| routes::status().for_host(host).send(Path::new(AGENT_SOCKET)).ok())
    {
        for workload in &there.workloads {
            let runs_it = workload.running_host() == Some(&there.host);
            for place in workload.guest.iter().flat_map(|guest| &guest.state_locations) {
                if runs_it || !places.contains_key(&place.domain) {
                    places.insert(place.domain.clone(), (runs_it, place.clone()));
                }
            }
        }
    }
    places
}
