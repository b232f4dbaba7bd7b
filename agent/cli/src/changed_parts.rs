//! Waits for the effect of a configuration reload on running workloads.
//!
//! A reload can add or remove *parts* of a workload, such as a service or a virtual IP. The agent starts or
//! stops them in the background, and the command should not report success before it has finished.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::AGENT_SOCKET;
use palisade_client::status::Status;
use palisade_core::record::AlarmCode;
use palisade_os::wait;

use crate::agent_socket;
use crate::command::print;

/// After this time the command prints a warning and stops waiting. The agent carries on.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The workloads that were running before a reload, grouped by host.
pub(crate) struct RunningWorkloads(Vec<HostWorkloads>);

struct HostWorkloads {
    host: String,
    workloads: Vec<String>,
}

impl RunningWorkloads {
    pub(crate) fn on_this_host() -> Self {
        Self(agent_socket::status(Path::new(AGENT_SOCKET)).iter().map(HostWorkloads::from_status).collect())
    }

    pub(crate) fn on_hosts<'a>(hosts: impl Iterator<Item = &'a str>) -> Self {
        Self(
            hosts
                .filter_map(|host| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok())
                .map(|status| HostWorkloads::from_status(&status))
                .collect(),
        )
    }

    /// Waits until the agents have applied the changes to these workloads, and warns about any that failed.
    pub(crate) fn await_part_changes(&self) {
        let started_at = Instant::now();
        for running in self.0.iter().filter(|running| !running.workloads.is_empty()) {
            if let Some(status) = running.wait_until_settled(started_at) {
                running.warn_about_failures(&status);
            }
        }
    }
}

impl HostWorkloads {
    fn from_status(status: &Status) -> Self {
        let running = status.workloads.iter().filter(|workload| {
            workload.busy_hosts.contains(&status.host) && !workload.transitioning_hosts.contains(&status.host)
        });
        Self { host: status.host.clone(), workloads: running.map(|workload| workload.name.clone()).collect() }
    }

    /// Polls the host until no part is changing or the timeout expires. Returns its last status, or `None` if
    /// it stops answering.
    fn wait_until_settled(&self, started_at: Instant) -> Option<Status> {
        let host = &self.host;
        loop {
            let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?;
            let changing = status
                .workloads
                .iter()
                .find(|workload| self.workloads.contains(&workload.name) && workload.starting_part.is_some());
            let Some(workload) = changing else { return Some(status) };
            if started_at.elapsed() >= TIMEOUT {
                print(&format!(
                    "warning: the parts of workload {} on {host} are still being updated. To see the cause, run `palisade status`\n",
                    workload.name
                ));
                return Some(status);
            }
            wait::pause(POLL_INTERVAL);
        }
    }

    fn warn_about_failures(&self, status: &Status) {
        for alarm in status.active_alarms() {
            let is_relevant =
                alarm.subject.workload.as_ref().is_some_and(|name| self.workloads.contains(name));
            if is_relevant
                && [AlarmCode::WorkloadFailed, AlarmCode::WorkloadStateUnknown].contains(&alarm.code)
            {
                print(&format!("warning: {}\n", alarm.message));
            }
        }
    }
}
