//! Remembers when this host last ran each workload, and when it last reached each workload over the network.
//!
//! The run times let `palisade status` point out a host on which a workload has never run. The connection
//! times distinguish a port that has become unreachable from a port that this host could never reach. The
//! history is saved on the disk. If it is lost, an alarm may be missed, but no workload is affected.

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

use super::state::{ApiState, DiskArea};

const PATH: &str = "/var/lib/palisade/workload-history.json";
/// The timeout for reading or saving the file. The file is synced, which is slow on a busy disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// If only the timestamps have changed, the file is saved at most once in this interval, to spare flash
/// memory.
const SAVE_INTERVAL_MS: u64 = 3600 * 1000;
/// How long a connection counts as recent. This is long enough to move a workload that is slow to stop and to
/// start.
const RECENT_CONNECTION_MS: u64 = 10 * 60 * 1000;
/// How long a connection is remembered. A port that has been unreachable for longer is assumed to be closed
/// on purpose.
const CONNECTION_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// The content of the file. All times are Unix timestamps in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// When each workload last ran on this host, by its name.
    last_runs: BTreeMap<String, u64>,
    #[serde(rename = "reaches")]
    last_connections: BTreeMap<SocketAddr, LastConnection>,
}

/// The last successful connection to a workload's port from a host other than the workload's own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastConnection {
    /// The host that ran the workload.
    #[serde(rename = "on")]
    workload_host: String,
    time_ms: u64,
    /// Whether a later attempt has failed while the workload still ran there.
    has_failed_since: bool,
    /// Whether this host has ever connected to the port. If false, the connection was made by a peer while
    /// the workload ran on this host.
    #[serde(rename = "has_connected")]
    has_this_host_connected: bool,
}

/// What the history says about a port to which this host cannot connect now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PastReachability {
    NeverReached,
    Reached,
    /// The port was reachable until recently, while the workload ran on the named host.
    #[serde(rename = "JustBeforeOn")]
    RecentlyReachedOn(String),
}

/// The host that has connected to a port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReachedBy {
    ThisHost,
    /// Another host has connected while the workload ran on this one.
    Peer,
}

impl History {
    /// Records that the port was reached while the workload ran on `workload_host`.
    pub(super) fn record_reached(
        &mut self,
        port: SocketAddr,
        workload_host: &str,
        reached_by: ReachedBy,
        now_ms: u64,
    ) {
        let has_this_host_connected = reached_by == ReachedBy::ThisHost
            || self.last_connections.get(&port).is_some_and(|last| last.has_this_host_connected);
        self.last_connections.insert(
            port,
            LastConnection {
                workload_host: workload_host.to_owned(),
                time_ms: now_ms,
                has_failed_since: false,
                has_this_host_connected,
            },
        );
    }

    /// Records that the port could not be reached while the workload ran on `workload_host`.
    pub(super) fn record_failure(&mut self, port: SocketAddr, workload_host: &str) {
        if let Some(last) = self.last_connections.get_mut(&port)
            && last.workload_host == workload_host
        {
            last.has_failed_since = true;
        }
    }

    /// Returns whether this host used to be able to reach `port`.
    ///
    /// In a two-host cluster, moving a workload swaps the host that runs it with the host that checks it, so
    /// this host may never have connected to the port. The peer's earlier connections then count instead, but
    /// only if `is_on_link` is true, meaning that this host is in the virtual IP's subnet. From another
    /// subnet, a failure could simply be due to a missing route.
    pub(super) fn past_reachability(
        &self,
        port: SocketAddr,
        is_on_link: bool,
        now_ms: u64,
    ) -> PastReachability {
        let Some(last) = self.last_connections.get(&port) else { return PastReachability::NeverReached };
        let age_ms = now_ms.saturating_sub(last.time_ms);
        if age_ms > CONNECTION_RETENTION_MS || !(last.has_this_host_connected || is_on_link) {
            PastReachability::NeverReached
        } else if age_ms > RECENT_CONNECTION_MS || last.has_failed_since {
            PastReachability::Reached
        } else {
            PastReachability::RecentlyReachedOn(last.workload_host.clone())
        }
    }

    /// Forgets the workloads that are no longer configured, so that a new one with the same name or address
    /// starts without a history.
    fn forget_removed(&mut self, cluster: &Cluster) {
        self.last_runs.retain(|name, _| cluster.workload_named(name).is_some());
        self.last_connections.retain(|port, _| is_virtual_ip(cluster, *port));
    }

    /// Whether the two histories differ in more than their timestamps.
    fn differs_ignoring_timestamps(&self, saved: &Self) -> bool {
        let connections_without_times = |history: &Self| -> Vec<_> {
            history
                .last_connections
                .iter()
                .map(|(port, last)| (*port, LastConnection { time_ms: 0, ..last.clone() }))
                .collect()
        };
        !self.last_runs.keys().eq(saved.last_runs.keys())
            || connections_without_times(self) != connections_without_times(saved)
    }
}

/// Whether a port is on the virtual IP of a workload.
pub(super) fn is_virtual_ip(cluster: &Cluster, port: SocketAddr) -> bool {
    cluster.workloads.iter().any(|workload| workload.addresses_at_all_sites().any(|(ip, _)| ip == port.ip()))
}

/// The history in memory. This is `None` until the file has been read, and stays `None` if the file is in the
/// format of a later release.
#[derive(Debug, Default)]
pub(super) struct SharedWorkloadHistory(Mutex<Option<History>>);

impl SharedWorkloadHistory {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<History>> {
        lock(&self.0)
    }

    /// Records which workloads are running and healthy on this host, and adds the time of each workload's
    /// last run here to `status`.
    pub(super) fn observe(&self, status: &mut Status, cluster: &Cluster) {
        let mut guard = self.lock();
        let (Some(history), Some(local_host)) = (guard.as_mut(), cluster.host_named(&status.host)) else {
            return;
        };
        history.forget_removed(cluster);
        for workload in &mut status.workloads {
            let is_healthy = workload.check.as_ref().is_none_or(|check| check.state == CheckState::Answers);
            let has_no_network_problem = workload.peer_check.as_ref().is_none_or(|check| {
                matches!(check.state, PeerCheckState::Reached | PeerCheckState::NeverReached)
            });
            if workload.local_state == LocalWorkloadState::Running && is_healthy && has_no_network_problem {
                history.last_runs.insert(workload.name.clone(), now_ms());
            }
            if cluster
                .workload_named(&workload.name)
                .is_some_and(|settings| settings.hosts.contains(&local_host.id))
            {
                let last_run = history.last_runs.get(&workload.name).copied();
                workload.last_runs.insert(status.host.clone(), last_run);
            }
        }
    }
}

/// Keeps the file in sync with the history in memory.
#[derive(Debug, Default)]
pub(super) struct WorkloadHistoryFile {
    saved: History,
    saved_at_ms: u64,
}

impl WorkloadHistoryFile {
    /// Loads the file if it has not been loaded yet, and otherwise saves it if it is outdated. After a
    /// failure, the next call tries again.
    pub(super) async fn sync(&mut self, state: &ApiState) {
        let current = state.workload_history.lock().clone();
        match current {
            None => self.load(state).await,
            Some(history) => self.save(history, state).await,
        }
    }

    async fn load(&mut self, state: &ApiState) {
        let read = || WORKLOAD_HISTORY.read_if_intact::<History>(Path::new(PATH));
        if let Ok(Ok(history)) = state.run_disk_operation(DiskArea::State, DISK_TIMEOUT, read).await {
            self.saved = history.unwrap_or_default();
            *state.workload_history.lock() = Some(self.saved.clone());
        }
    }

    async fn save(&mut self, history: History, state: &ApiState) {
        let is_periodic_save_due =
            history != self.saved && now_ms().abs_diff(self.saved_at_ms) >= SAVE_INTERVAL_MS;
        if !is_periodic_save_due && !history.differs_ignoring_timestamps(&self.saved) {
            return;
        }
        let Ok(content) = WORKLOAD_HISTORY.encode(&history) else { return };
        let write =
            move || file::replace(Path::new(PATH), &content, FileAccess::Private, Durability::PowerFailure);
        // An error is not reported here. The audit log is on the same disk, and raises its own alarm.
        if let Ok(Ok(())) = state.run_disk_operation(DiskArea::State, DISK_TIMEOUT, write).await {
            *self = Self { saved: history, saved_at_ms: now_ms() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 50)), 80);

    fn recently_reached_on_a() -> PastReachability {
        PastReachability::RecentlyReachedOn("a".to_owned())
    }

    #[test]
    fn a_connection_stops_being_recent_and_is_finally_forgotten() {
        let mut history = History::default();
        assert_eq!(history.past_reachability(PORT, true, 0), PastReachability::NeverReached);
        history.record_reached(PORT, "a", ReachedBy::ThisHost, 0);
        for (now_ms, expected) in [
            (RECENT_CONNECTION_MS, recently_reached_on_a()),
            (RECENT_CONNECTION_MS + 1, PastReachability::Reached),
            (CONNECTION_RETENTION_MS + 1, PastReachability::NeverReached),
        ] {
            assert_eq!(history.past_reachability(PORT, false, now_ms), expected);
        }
    }

    #[test]
    fn a_port_that_already_failed_on_the_previous_host_is_not_recently_reached() {
        let mut history = History::default();
        history.record_reached(PORT, "a", ReachedBy::ThisHost, 0);
        history.record_failure(PORT, "b");
        assert_eq!(history.past_reachability(PORT, false, 1), recently_reached_on_a());
        history.record_failure(PORT, "a");
        assert_eq!(history.past_reachability(PORT, false, 1), PastReachability::Reached);
    }

    #[test]
    fn a_peers_connection_counts_if_this_host_is_on_link_or_has_connected_before() {
        let mut history = History::default();
        history.record_reached(PORT, "a", ReachedBy::Peer, 0);
        assert_eq!(history.past_reachability(PORT, true, 1), recently_reached_on_a());
        assert_eq!(history.past_reachability(PORT, false, 1), PastReachability::NeverReached);
        history.record_reached(PORT, "b", ReachedBy::ThisHost, 1);
        history.record_reached(PORT, "a", ReachedBy::Peer, 2);
        assert_eq!(history.past_reachability(PORT, false, 3), recently_reached_on_a());
    }

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let text = br#"{"format":1,"last_runs":{"web":7},"reaches":{"10.0.0.50:80":{"on":"a","time_ms":5,"has_failed_since":false,"has_connected":true}}}"#;
        let history: History = WORKLOAD_HISTORY.decode(text).unwrap();
        assert_eq!(history.past_reachability(PORT, false, 6), recently_reached_on_a());
        assert_eq!(WORKLOAD_HISTORY.encode(&history).unwrap(), text);
    }
}
