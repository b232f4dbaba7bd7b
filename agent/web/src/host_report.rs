//! The last report of one host. Of many clusters, only what their verdicts need is kept ready, and the rest is unpacked for a visitor.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::verdict::{ClusterVerdict, Problem};
use palisade_os::time::duration_ms;

/// What an allocation takes beside its content, roughly.
const ALLOCATION_BYTES: usize = 48;
/// A value is unknown after so many intervals without a report: after two missed reports, and so early that the page shows it within three.
const MISSED_INTERVALS: f32 = 2.5;

/// What one host has said last.
pub(crate) struct HostReport {
    pub(crate) host: String,
    pub(crate) is_quorate: bool,
    /// For how long the host, as a member, had been without its quorum.
    pub(crate) without_quorum_for_ms: Option<u64>,
    pub(crate) coordinator: Option<String>,
    /// The hosts that it is connected with.
    pub(crate) connected_hosts: Vec<String>,
    status: OnceCell<Box<Status>>,
    /// The status as JSON, compressed with DEFLATE.
    packed: Option<Box<[u8]>>,
    /// The problems of the cluster, without those that other hosts know better.
    pub(crate) cluster_problems: ReportedProblems,
    /// The problems of this host alone.
    pub(crate) host_problems: ReportedProblems,
    pub(crate) received: Instant,
    /// Its age when it was received. A broker keeps the last report of a host for ever.
    pub(crate) age_on_arrival: Duration,
    /// The time between two reports of this host.
    pub(crate) interval: Duration,
    /// The broker has lost its connection to the host since.
    pub(crate) is_disconnected: bool,
}

/// The problems that a report tells.
pub(crate) struct ReportedProblems {
    /// The workloads that are down, or `quorum`.
    pub(crate) down_names: Vec<String>,
    pub(crate) all: Box<[Problem]>,
}

impl HostReport {
    pub(crate) fn new(status: Status, interval: Duration, received: Instant) -> Box<Self> {
        let of_cluster = ReportedProblems::of(ClusterVerdict::for_cluster(&status, |_| true));
        let of_host = ReportedProblems::of(ClusterVerdict::for_host(&status));
        Box::new(Self {
            host: status.host.clone(),
            is_quorate: status.quorate,
            without_quorum_for_ms: status.no_quorum_for_ms.filter(|_| status.admitted && !status.quorate),
            coordinator: status.coordinator.clone(),
            connected_hosts: status.view.clone(),
            status: Box::new(status).into(),
            packed: None,
            cluster_problems: of_cluster,
            host_problems: of_host,
            received,
            age_on_arrival: Duration::ZERO,
            interval,
            is_disconnected: false,
        })
    }

    pub(crate) fn status(&self) -> &Status {
        self.status.get_or_init(|| {
            let json =
                self.packed.as_ref().and_then(|packed| miniz_oxide::inflate::decompress_to_vec(packed).ok());
            // These bytes were read as a status before they were packed.
            json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
        })
    }

    /// Keeps the status only in this form.
    pub(crate) fn store_packed_status(&mut self, packed: Box<[u8]>) {
        self.packed = Some(packed);
        self.drop_unpacked();
    }

    pub(crate) fn drop_unpacked(&mut self) {
        if self.packed.is_some() {
            self.status.take();
        }
    }

    /// The memory that it takes when it is packed, roughly.
    pub(crate) fn packed_size(&self) -> usize {
        let problems = self.cluster_problems.all.iter().chain(&self.host_problems.all);
        let problems = problems.flat_map(|problem| problem.consequences.iter().chain([problem])).map(|one| {
            let texts = [&one.reason, &one.cluster_response, &one.remedy]
                .into_iter()
                .flatten()
                .chain([&one.description])
                .chain(&one.reported_by);
            size_of::<Problem>() + texts.map(|text| text.len() + ALLOCATION_BYTES).sum::<usize>()
        });
        let names = self
            .connected_hosts
            .iter()
            .chain(&self.cluster_problems.down_names)
            .map(|name| name.len() + ALLOCATION_BYTES);
        size_of::<Self>()
            + self.packed.as_ref().map_or(0, |packed| packed.len())
            + problems.chain(names).sum::<usize>()
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        self.age_on_arrival.saturating_add(now.duration_since(self.received))
    }

    pub(crate) fn age_ms(&self, now: Instant) -> u64 {
        duration_ms(self.age(now))
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        !self.is_disconnected && self.age(now) < self.interval.mul_f32(MISSED_INTERVALS)
    }
}

impl ReportedProblems {
    fn of(ClusterVerdict { problems, .. }: ClusterVerdict) -> Self {
        let down = problems.iter().flat_map(Problem::workloads_down).cloned().collect();
        Self { down_names: down, all: problems.into() }
    }
}
