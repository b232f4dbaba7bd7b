//! The job `outdated-hosts`: sends the configuration to a host that has missed a change while it was off, and
//! cannot join without it.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::status::HostStatus;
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
        assign_to_coordinator(status)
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
