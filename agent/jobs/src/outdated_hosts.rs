//! The job `outdated-hosts`: sends the configuration to a host that has missed a change while it was off, and
//! cannot join without it.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::status::{HostState, HostStatus};
use palisade_config::Cluster;

use crate::job::{Job, JobAssignment, JobError, JobOutput, assign_to_coordinator};
use crate::run::JobRun;

/// The job has to poll, because a returning host with outdated keys can only be detected over ssh.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while an outdated host is waiting to join.
const POLL_INTERVAL_WHILE_HOST_WAITS: Duration = Duration::from_secs(10);
const TIME_LIMIT: Duration = Duration::from_secs(600);

struct OutdatedHostsJob {
    /// Whether an outdated host's agent is already sending heartbeats, and so is waiting to join.
    is_outdated_host_waiting: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let may_be_outdated =
        |host: &&HostStatus| !status.view.contains(&host.name) && host.same_configuration != Some(true);
    let candidates: Vec<&HostStatus> = status.hosts.iter().filter(may_be_outdated).collect();
    if cluster.revision == 0 || candidates.is_empty() {
        return Vec::new();
    }
    let is_outdated_host_waiting = candidates.iter().any(|host| host.same_configuration.is_some());
    vec![Box::new(OutdatedHostsJob { is_outdated_host_waiting })]
}

impl OutdatedHostsJob {
    /// A cold start waits for an outdated host, so no coordinator exists that could update it. The first of
    /// the hosts with this configuration does that instead.
    fn is_sender_in_cold_start(&self, status: &Status) -> bool {
        let is_cold_start = status.hosts.iter().all(|host| host.state != HostState::Member);
        let up_to_date: Vec<&HostStatus> =
            status.hosts.iter().filter(|host| host.same_configuration == Some(true)).collect();
        // A host with outdated keys is not heard. But neither is a running cluster of which this host is no
        // longer a part, so a minority does not act on silence.
        let has_half_of_hosts = up_to_date.len() * 2 >= status.hosts.len();
        is_cold_start
            && (self.is_outdated_host_waiting || has_half_of_hosts)
            && up_to_date.first().is_some_and(|host| host.name == status.host)
    }
}

impl Job for OutdatedHostsJob {
    fn name(&self) -> &str {
        "outdated-hosts"
    }

    fn interval(&self) -> Duration {
        if self.is_outdated_host_waiting { POLL_INTERVAL_WHILE_HOST_WAITS } else { POLL_INTERVAL }
    }

    fn time_limit(&self) -> Duration {
        TIME_LIMIT
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        if self.is_sender_in_cold_start(status) {
            JobAssignment::Assigned
        } else {
            assign_to_coordinator(status)
        }
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        // The joining host may become the coordinator, and so take over this job, before it has received all
        // files. This run must still finish.
        run.keep_on_this_host();
        let mut last_line = String::new();
        let mut keep_last_line = |line: &str| line.clone_into(&mut last_line);
        run.run_program(crate::palisade_command()?.args(["remote", "catch-up"]), &mut keep_last_line)?
            .check_success()?;
        eprintln!("palisade-jobs: {last_line}");
        Ok(last_line.into())
    }
}
