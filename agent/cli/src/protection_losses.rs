//! The protection that workloads would lose with a new configuration, from the view of a host that is to use it.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_agent::run::active_config;
use palisade_client::Status;
use palisade_config::{Cluster, Device};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::command::CommandError;
use crate::{fence_path_checks, file_bundle, start_checks};

/// An agent has asked how each workload starts within this time after a reload.
const JUDGED: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The losses that a host has found in a new configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectionLosses {
    /// The losses of the whole cluster.
    pub(crate) all: Vec<String>,
    /// The losses of this host alone.
    pub(crate) here: Vec<String>,
}

impl ProtectionLosses {
    /// Of all hosts, each with its name: what all of them lose is said once.
    pub(crate) fn merge<'a>(told: impl IntoIterator<Item = (&'a str, Self)>) -> Vec<String> {
        let (mut all, mut here) = (Vec::new(), Vec::new());
        for (host, losses) in told {
            all.extend(losses.all);
            here.extend(losses.here.into_iter().map(|loss| format!("{host}: {loss}")));
        }
        all.sort();
        all.dedup();
        all.extend(here);
        all
    }
}

/// Of the file that this host's agent is to read again.
pub(crate) fn for_config_file(config: &Path) -> Vec<String> {
    let text = palisade_os::config_file::read_text(config).unwrap_or_default();
    let ProtectionLosses { mut all, here } = for_config_text(&text, |_| None);
    all.extend(here);
    all
}

/// Of a configuration that is not in use yet. `arrived` has the new version of a file that it names, if there is one. A host whose agent
/// does not run has nothing to lose, and a text that is not valid is rejected anyway.
pub(crate) fn for_config_text(text: &str, arrived: impl Fn(&Path) -> Option<String>) -> ProtectionLosses {
    let Ok(new) = Cluster::parse(text, "the new configuration") else { return ProtectionLosses::default() };
    let (Ok(status), Some(before)) = (status(), active_config()) else {
        return ProtectionLosses::default();
    };
    let mut here = Vec::new();
    let readings = start_checks::read(&new).unwrap_or_else(|failure| {
        here.push(failure.message);
        Vec::new()
    });
    for reading in readings {
        here.extend(reading.must_not_start_reason.iter().map(|why| {
            format!("this host will not be armed for one workload, and will not start it: {why}")
        }));
        let known = status
            .workload_named(&reading.workload)
            .and_then(|one| one.missing_prerequisite.as_ref().or(one.start_warning.as_ref()));
        here.extend(
            start_checks::describe_obstacle(&reading)
                .filter(|why| known.is_none_or(|known| !why.contains(known))),
        );
    }
    let unfenced =
        fence_path_checks::find_fencing_gaps(&new, &changed(before.cluster(), &new, text, arrived));
    let unfenced = unfenced.unwrap_or_default().into_iter();
    here.extend(unfenced.map(|why| format!("this host cannot use a changed fence device: {why}")));
    ProtectionLosses { all: before.cluster().protection_losses(&new), here }
}

/// The devices that are reached in another way than before, or by another password.
fn changed(
    before: &Cluster,
    new: &Cluster,
    text: &str,
    arrived: impl Fn(&Path) -> Option<String>,
) -> Vec<Device> {
    // Files that have arrived do not have their own names yet.
    let mut text = text.to_owned();
    for (path, _) in file_bundle::required_files(new) {
        if let Some(arrived) = arrived(&path) {
            for quote in ['"', '\''] {
                let quoted = |path: &str| format!("{quote}{path}{quote}");
                text = text.replace(&quoted(&path.display().to_string()), &quoted(&arrived));
            }
        }
    }
    let reached = Cluster::parse(&text, "the new configuration");
    let devices = reached.as_ref().unwrap_or(new).devices.iter();
    devices.filter(|device| !before.devices.contains(device)).cloned().collect()
}

fn status() -> Result<Status, CommandError> {
    crate::agent_socket::status(Path::new(palisade_client::AGENT_SOCKET))
}

/// Why this host's agent is not armed, as the agent itself says once it has judged the configuration that it was just given. `None`: no
/// agent runs.
pub(crate) fn not_armed_reasons(cluster: &Cluster) -> Option<Vec<String>> {
    if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return None;
    }
    let expected = start_checks::read(cluster)
        .is_ok_and(|readings| readings.iter().any(|one| one.must_not_start_reason.is_some()));
    let end = Instant::now() + JUDGED;
    loop {
        // The agent has taken the configuration, so this is no reason to put the previous one back.
        let said = status().map_or_else(|failure| vec![failure.message], |status| status.not_armed_reasons);
        if said.is_empty() != expected || Instant::now() > end {
            return Some(said);
        }
        wait::pause(LOOK_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_all_hosts_lose_is_said_once() {
        let told = |here: &str| ProtectionLosses {
            all: vec!["shadow mode".to_owned()],
            here: vec![here.to_owned()],
        };
        assert_eq!(
            ProtectionLosses::merge([("a", told("x")), ("b", told("y"))]),
            ["shadow mode", "a: x", "b: y"]
        );
    }
}
