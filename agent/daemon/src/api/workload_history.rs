//! This host's record of when it last ran each workload, and of when it last connected to each workload on another host.
//!
//! The record outlasts reboots. If it is lost, a note returns and an alarm may be missed, but no workload is affected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use palisade_client::format_versions::WORKLOAD_HISTORY;
use palisade_client::time::now_ms;
use palisade_config::Cluster;
use palisade_core::status::{CheckState, LocalWorkloadState, PeerCheckState, Status};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::sync::lock;
use serde::{Deserialize, Serialize};

use super::routes::{ApiState, DiskArea};

const PATH: &str = "/var/lib/palisade/workload-history.json";
/// The file is synced, which takes long on a busy disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Times that only advance are saved this rarely, to spare flash memory.
const SAVE_INTERVAL_MS: u64 = 3600 * 1000;
/// A connection counts as "just before" a move for this long, which covers a slow stop and a slow start.
const JUST_BEFORE_MS: u64 = 10 * 60 * 1000;
/// After this long without a connection, the port counts as closed on purpose.
const REACH_MEMORY_MS: u64 = 7 * 24 * 3600 * 1000;

/// The content of the file. Times are in ms since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// By the names of the workloads.
    last_runs: BTreeMap<String, u64>,
    reaches: BTreeMap<SocketAddr, LastReach>,
}

/// The last time that a port was reached from outside its host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastReach {
    /// The host that ran the workload.
    on: String,
    time_ms: u64,
    /// Whether a later attempt has failed while the workload still ran there.
    has_failed_since: bool,
    /// False if this host has never connected itself, and has only seen other hosts connect while it ran the workload.
    has_connected: bool,
}

/// What the record says about a port to which this host cannot connect now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PastReachability {
    NeverReached,
    Reached,
    /// The port was reached just before, while the workload ran on this other host.
    #[serde(rename = "JustBeforeOn")]
    RecentlyReachedOn(String),
}

impl History {
    /// Notes that the port was reached while the workload ran on the host `on`. `by_this_host` is false if this is that host.
    pub(super) fn note_reached(&mut self, port: SocketAddr, on: &str, by_this_host: bool, now_ms: u64) {
        let has_connected = by_this_host || self.reaches.get(&port).is_some_and(|last| last.has_connected);
        self.reaches.insert(
            port,
            LastReach { on: on.to_owned(), time_ms: now_ms, has_failed_since: false, has_connected },
        );
    }

    /// Notes that the port was not reached while the workload ran on the host `on`.
    pub(super) fn note_failure(&mut self, port: SocketAddr, on: &str) {
        if let Some(last) = self.reaches.get_mut(&port).filter(|last| last.on == on) {
            last.has_failed_since = true;
        }
    }

    /// In a cluster of two hosts, a move swaps the roles. So the host that has run the workload counts as a peer that used to reach it, but only
    /// if it `is_on_link`: it has an address in the network of the virtual IP, and so needs no route.
    pub(super) fn past_reachability(
        &self,
        port: SocketAddr,
        is_on_link: bool,
        now_ms: u64,
    ) -> PastReachability {
        let Some(last) = self.reaches.get(&port) else { return PastReachability::NeverReached };
        let age_ms = now_ms.saturating_sub(last.time_ms);
        if age_ms > REACH_MEMORY_MS || !(last.has_connected || is_on_link) {
            PastReachability::NeverReached
        } else if age_ms > JUST_BEFORE_MS || last.has_failed_since {
            PastReachability::Reached
        } else {
            PastReachability::RecentlyReachedOn(last.on.clone())
        }
    }

    /// A later workload with the same name or address starts without a record.
    fn forget_removed(&mut self, cluster: &Cluster) {
        self.last_runs.retain(|name, _| cluster.workload_named(name).is_some());
        self.reaches.retain(|port, _| is_virtual_ip(cluster, *port));
    }

    /// Whether the two records differ in more than their times.
    fn has_news_since(&self, saved: &Self) -> bool {
        let facts = |history: &Self| -> Vec<_> {
            history
                .reaches
                .iter()
                .map(|(port, last)| (*port, LastReach { time_ms: 0, ..last.clone() }))
                .collect()
        };
        !self.last_runs.keys().eq(saved.last_runs.keys()) || facts(self) != facts(saved)
    }
}

/// Whether a port is on the virtual IP of a workload.
pub(super) fn is_virtual_ip(cluster: &Cluster, port: SocketAddr) -> bool {
    cluster.workloads.iter().any(|workload| workload.addresses_at_all_sites().any(|(ip, _)| ip == port.ip()))
}

/// The record in memory. `None` until the file has been read, and for good if a later release has written it.
#[derive(Debug, Default)]
pub(super) struct SharedWorkloadHistory(Mutex<Option<History>>);

impl SharedWorkloadHistory {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<History>> {
        lock(&self.0)
    }

    /// Notes the workloads that run and answer on this host, and adds the last runs on this host to the status.
    pub(super) fn observe(&self, status: &mut Status, cluster: &Cluster) {
        let mut guard = self.lock();
        let (Some(history), Some(me)) = (guard.as_mut(), cluster.host_named(&status.host)) else { return };
        history.forget_removed(cluster);
        for workload in &mut status.workloads {
            let answers = workload.check.as_ref().is_none_or(|check| check.state == CheckState::Answers);
            let is_usable = workload.peer_check.as_ref().is_none_or(|check| {
                matches!(check.state, PeerCheckState::Reached | PeerCheckState::NeverReached)
            });
            if workload.local_state == LocalWorkloadState::Running && answers && is_usable {
                history.last_runs.insert(workload.name.clone(), now_ms());
            }
            if cluster.workload_named(&workload.name).is_some_and(|settings| settings.hosts.contains(&me.id))
            {
                workload
                    .last_runs
                    .insert(status.host.clone(), history.last_runs.get(&workload.name).copied());
            }
        }
    }
}

/// Keeps the file and the record in memory alike.
#[derive(Debug, Default)]
pub(super) struct WorkloadHistoryFile {
    saved: History,
    saved_at_ms: u64,
}

impl WorkloadHistoryFile {
    /// Reads the file if that is still to be done, and otherwise writes it if it is outdated. The next call repeats what has failed.
    pub(super) async fn sync(&mut self, shared: &ApiState) {
        let current = shared.workload_history.lock().clone();
        match current {
            None => self.load(shared).await,
            Some(history) => self.save(history, shared).await,
        }
    }

    async fn load(&mut self, shared: &ApiState) {
        let read = || WORKLOAD_HISTORY.read_if_intact::<History>(Path::new(PATH));
        if let Ok(Ok(history)) = shared.run_disk_operation(DiskArea::State, DISK_TIMEOUT, read).await {
            self.saved = history.unwrap_or_default();
            *shared.workload_history.lock() = Some(self.saved.clone());
        }
    }

    async fn save(&mut self, history: History, shared: &ApiState) {
        let is_old = history != self.saved && now_ms().abs_diff(self.saved_at_ms) >= SAVE_INTERVAL_MS;
        if !is_old && !history.has_news_since(&self.saved) {
            return;
        }
        let Ok(content) = WORKLOAD_HISTORY.encode(&history) else { return };
        let write =
            move || file::replace(Path::new(PATH), &content, FileAccess::Private, Durability::PowerFailure);
        // The journal is on the same disk, and raises the alarm if that fails.
        if let Ok(Ok(())) = shared.run_disk_operation(DiskArea::State, DISK_TIMEOUT, write).await {
            *self = Self { saved: history, saved_at_ms: now_ms() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 50)), 80);

    fn just_before_on_a() -> PastReachability {
        PastReachability::RecentlyReachedOn("a".to_owned())
    }

    #[test]
    fn a_connection_counts_less_with_its_age() {
        let mut history = History::default();
        assert_eq!(history.past_reachability(PORT, true, 0), PastReachability::NeverReached);
        history.note_reached(PORT, "a", true, 0);
        for (now_ms, expected) in [
            (JUST_BEFORE_MS, just_before_on_a()),
            (JUST_BEFORE_MS + 1, PastReachability::Reached),
            (REACH_MEMORY_MS + 1, PastReachability::NeverReached),
        ] {
            assert_eq!(history.past_reachability(PORT, false, now_ms), expected);
        }
    }

    #[test]
    fn a_port_that_was_already_closed_on_the_previous_host_was_not_reached_just_before() {
        let mut history = History::default();
        history.note_reached(PORT, "a", true, 0);
        history.note_failure(PORT, "b");
        assert_eq!(history.past_reachability(PORT, false, 1), just_before_on_a());
        history.note_failure(PORT, "a");
        assert_eq!(history.past_reachability(PORT, false, 1), PastReachability::Reached);
    }

    #[test]
    fn the_previous_host_counts_only_in_the_network_of_the_address_or_if_it_has_connected_itself() {
        let mut history = History::default();
        history.note_reached(PORT, "a", false, 0);
        assert_eq!(history.past_reachability(PORT, true, 1), just_before_on_a());
        assert_eq!(history.past_reachability(PORT, false, 1), PastReachability::NeverReached);
        history.note_reached(PORT, "b", true, 1);
        history.note_reached(PORT, "a", false, 2);
        assert_eq!(history.past_reachability(PORT, false, 3), just_before_on_a());
    }

    #[test]
    fn the_first_format_opens() {
        let text = br#"{"format":1,"last_runs":{"web":7},"reaches":{"10.0.0.50:80":{"on":"a","time_ms":5,"has_failed_since":false,"has_connected":true}}}"#;
        let history: History = WORKLOAD_HISTORY.decode(text).unwrap();
        assert_eq!(history.past_reachability(PORT, false, 6), just_before_on_a());
        assert_eq!(WORKLOAD_HISTORY.encode(&history).unwrap(), text);
    }
}
