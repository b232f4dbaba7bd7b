//! The job `outdated-hosts`: sends the configuration to a host that has missed a change while it was off, and cannot join without it.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::status::HostStatus;
use palisade_config::Cluster;

use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;

/// Only ssh tells that a host is back whose keys are outdated.
const EVERY: Duration = Duration::from_secs(60);

struct OutdatedHosts {
    /// The agent of such a host is heard, so it need not wait.
    is_back: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let may_lack =
        |host: &&HostStatus| !status.view.contains(&host.name) && host.same_configuration != Some(true);
    let outside: Vec<&HostStatus> = status.hosts.iter().filter(may_lack).collect();
    if cluster.revision == 0 || outside.is_empty() {
        return Vec::new();
    }
    vec![Box::new(OutdatedHosts { is_back: outside.iter().any(|host| host.same_configuration.is_some()) })]
}

impl Job for OutdatedHosts {
    fn name(&self) -> &str {
        "outdated-hosts"
    }

    fn interval(&self) -> Duration {
        if self.is_back { EVERY / 6 } else { EVERY }
    }

    fn time_limit(&self) -> Duration {
        10 * EVERY
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        match status.quorate && status.coordinator.as_ref() == Some(&status.host) {
            true => JobAssignment::Assigned,
            false => JobAssignment::NotAssigned("this host is not the coordinator".to_owned()),
        }
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        // The host that joins may become the coordinator before its push has ended.
        run.keep_on_this_host();
        let mut told = String::new();
        let mut last = |line: &str| line.clone_into(&mut told);
        run.run_program(crate::palisade_command()?.args(["remote", "catch-up"]), &mut last)?
            .check_success()?;
        eprintln!("palisade-jobs: {told}");
        Ok(told.into())
    }
}
