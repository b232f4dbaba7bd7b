//! The latest status report of one host.
//!
//! A server that monitors thousands of hosts cannot keep every parsed status in memory. So the few fields
//! that determine a cluster's health are copied out, and the full status can be *packed* (stored as
//! compressed JSON). A packed status is parsed again when a request needs it.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::verdict::{ClusterVerdict, Problem};
use palisade_os::time::duration_ms;

/// An estimate of the memory that a heap allocation needs in addition to its content.
const ALLOCATION_OVERHEAD_BYTES: usize = 48;
/// A report is stale after this many reporting intervals, that is, once two reports in a row are missing.
const STALE_AFTER_INTERVALS: f32 = 2.5;

pub(crate) struct HostReport {
    pub(crate) host: String,
    pub(crate) is_quorate: bool,
    /// How long the host had been without quorum when it reported. `None` if it has quorum or is not a
    /// member.
    pub(crate) without_quorum_for_ms: Option<u64>,
    pub(crate) coordinator: Option<String>,
    /// The members of the host's partition, including the host itself.
    pub(crate) connected_hosts: Vec<String>,
    status: OnceCell<Box<Status>>,
    /// The status as JSON, compressed with DEFLATE.
    packed_status: Option<Box<[u8]>>,
    /// The problems of the cluster as this host sees them. The local problems of other hosts are left out,
    /// because those hosts report them themselves.
    pub(crate) cluster_problems: ReportedProblems,
    /// The problems that concern only this host.
    pub(crate) host_problems: ReportedProblems,
    pub(crate) received_at: Instant,
    /// How old the report already was when it arrived. The telemetry broker retains a host's last report
    /// indefinitely.
    pub(crate) age_on_arrival: Duration,
    /// The time between two reports of this host.
    pub(crate) interval: Duration,
    /// Makes the report stale regardless of its age. Set if the broker has lost its connection to the host,
    /// or if the report's timestamp is in the future.
    pub(crate) is_disconnected: bool,
}

pub(crate) struct ReportedProblems {
    /// The names of the workloads that are down, or the word `quorum` if the quorum is lost.
    pub(crate) down_names: Vec<String>,
    pub(crate) all: Box<[Problem]>,
}

impl HostReport {
    pub(crate) fn new(status: Status, interval: Duration, received_at: Instant) -> Box<Self> {
        let cluster_problems = ReportedProblems::from_verdict(ClusterVerdict::for_cluster(&status, |_| true));
        let host_problems = ReportedProblems::from_verdict(ClusterVerdict::for_host(&status));
        let has_lost_quorum = status.admitted && !status.quorate;
        Box::new(Self {
            host: status.host.clone(),
            is_quorate: status.quorate,
            without_quorum_for_ms: if has_lost_quorum { status.no_quorum_for_ms } else { None },
            coordinator: status.coordinator.clone(),
            connected_hosts: status.view.clone(),
            status: Box::new(status).into(),
            packed_status: None,
            cluster_problems,
            host_problems,
            received_at,
            age_on_arrival: Duration::ZERO,
            interval,
            is_disconnected: false,
        })
    }

    /// Returns the full status, unpacking it if necessary.
    pub(crate) fn status(&self) -> &Status {
        self.status.get_or_init(|| {
            let json = self
                .packed_status
                .as_ref()
                .and_then(|packed_status| miniz_oxide::inflate::decompress_to_vec(packed_status).ok());
            // Parsing cannot fail, because the same JSON was parsed successfully before it was packed.
            json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
        })
    }

    /// Stores the packed status, and frees the parsed one.
    pub(crate) fn store_packed_status(&mut self, packed_status: Box<[u8]>) {
        self.packed_status = Some(packed_status);
        self.drop_unpacked();
    }

    /// Frees the parsed status if it can be recovered from the packed one.
    pub(crate) fn drop_unpacked(&mut self) {
        if self.packed_status.is_some() {
            self.status.take();
        }
    }

    /// Estimates the memory that this report needs while its status is packed.
    pub(crate) fn packed_size(&self) -> usize {
        let problems = self.cluster_problems.all.iter().chain(&self.host_problems.all);
        let problem_bytes: usize =
            problems.flat_map(|problem| problem.consequences.iter().chain([problem])).map(problem_size).sum();
        let names = self.connected_hosts.iter().chain(&self.cluster_problems.down_names);
        let name_bytes: usize = names.map(|name| name.len() + ALLOCATION_OVERHEAD_BYTES).sum();
        let status_bytes = self.packed_status.as_ref().map_or(0, |packed| packed.len());
        size_of::<Self>() + status_bytes + problem_bytes + name_bytes
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        self.age_on_arrival.saturating_add(now.duration_since(self.received_at))
    }

    pub(crate) fn age_ms(&self, now: Instant) -> u64 {
        duration_ms(self.age(now))
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        !self.is_disconnected && self.age(now) < self.interval.mul_f32(STALE_AFTER_INTERVALS)
    }
}

/// Estimates the memory that a problem needs, without its consequences.
fn problem_size(problem: &Problem) -> usize {
    let texts = [&problem.reason, &problem.cluster_response, &problem.remedy]
        .into_iter()
        .flatten()
        .chain([&problem.description])
        .chain(&problem.reported_by);
    size_of::<Problem>() + texts.map(|text| text.len() + ALLOCATION_OVERHEAD_BYTES).sum::<usize>()
}

impl ReportedProblems {
    fn from_verdict(ClusterVerdict { problems, .. }: ClusterVerdict) -> Self {
        let down_names = problems.iter().flat_map(Problem::workloads_down).cloned().collect();
        Self { down_names, all: problems.into() }
    }
}
