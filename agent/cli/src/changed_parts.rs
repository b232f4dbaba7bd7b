//! The parts that a reload adds to a running workload, or removes from it. A command ends only when they have started or stopped.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::AGENT_SOCKET;
use palisade_client::status::Status;
use palisade_core::record::AlarmCode;
use palisade_os::wait;

use crate::agent_socket;
use crate::command::print;

/// A part that takes longer is named, and goes on without the command.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The workloads that run on these hosts before a reload, each with its host.
pub(crate) struct RunningWorkloads(Vec<(String, Vec<String>)>);

impl RunningWorkloads {
    pub(crate) fn on_this_host() -> Self {
        Self(agent_socket::status(Path::new(AGENT_SOCKET)).iter().map(running).collect())
    }

    pub(crate) fn on_hosts<'a>(hosts: impl Iterator<Item = &'a str>) -> Self {
        Self(
            hosts
                .filter_map(|host| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok())
                .map(|status| running(&status))
                .collect(),
        )
    }

    /// Waits until their parts are those of the new configuration, and prints why some are not.
    pub(crate) fn await_part_changes(&self) {
        let begun = Instant::now();
        for (host, names) in self.0.iter().filter(|(_, names)| !names.is_empty()) {
            while let Ok(status) = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host) {
                let changing = status
                    .workloads
                    .iter()
                    .find(|one| names.contains(&one.name) && one.starting_part.is_some());
                match changing {
                    Some(_) if begun.elapsed() < TIMEOUT => {
                        wait::pause(POLL_INTERVAL);
                        continue;
                    }
                    Some(workload) => print(&format!(
                        "warning: the parts of workload {} on {host} are still changing. To see the cause, run `palisade status`\n",
                        workload.name
                    )),
                    None => {}
                }
                for alarm in status.active_alarms() {
                    let is_its = alarm.subject.workload.as_ref().is_some_and(|name| names.contains(name));
                    if is_its
                        && [AlarmCode::WorkloadFailed, AlarmCode::WorkloadStateUnknown].contains(&alarm.code)
                    {
                        print(&format!("warning: {}\n", alarm.message));
                    }
                }
                break;
            }
        }
    }
}

fn running(status: &Status) -> (String, Vec<String>) {
    let here = |hosts: &[String]| hosts.contains(&status.host);
    let running =
        status.workloads.iter().filter(|one| here(&one.busy_hosts) && !here(&one.transitioning_hosts));
    (status.host.clone(), running.map(|one| one.name.clone()).collect())
}
