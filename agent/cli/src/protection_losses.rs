//! Finds the *protection losses* of a new configuration: changes after which a workload would no longer fail
//! over, or a host could no longer be fenced. Each host checks for itself, and the operator sees the result
//! before confirming a push.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_agent::run::active_config;
use palisade_client::Status;
use palisade_config::{Cluster, Device};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::command::CommandError;
use crate::{fence_path_checks, file_bundle, start_checks};

/// How long after a reload the agent may take to check whether each workload can start.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The losses that a host has found in a new configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectionLosses {
    /// Losses that affect the whole cluster.
    pub(crate) all: Vec<String>,
    /// Losses that affect only the reporting host.
    pub(crate) here: Vec<String>,
}

impl ProtectionLosses {
    /// Merges the reports of several hosts. Cluster-wide losses are listed once, and the others with their
    /// host's name.
    pub(crate) fn merge<'a>(reports: impl IntoIterator<Item = (&'a str, Self)>) -> Vec<String> {
        let mut all = Vec::new();
        let mut here = Vec::new();
        for (host, losses) in reports {
            all.extend(losses.all);
            here.extend(losses.here.into_iter().map(|loss| format!("{host}: {loss}")));
        }
        all.sort();
        all.dedup();
        all.extend(here);
        all
    }
}

/// Returns the losses that reloading the file `config` would cause.
pub(crate) fn for_config_file(config: &Path) -> Vec<String> {
    let text = palisade_os::config_file::read_text(config).unwrap_or_default();
    let ProtectionLosses { mut all, here } = for_config_text(&text, |_| None);
    all.extend(here);
    all
}

/// Returns the losses that the configuration `text` would cause. For each file that the configuration
/// references, `staged_path` returns the path of its new version, if the push includes one.
///
/// The result is empty if the agent is not running, because then nothing is protected. The result is also
/// empty if `text` is invalid, which is reported elsewhere.
pub(crate) fn for_config_text(text: &str, staged_path: impl Fn(&Path) -> Option<String>) -> ProtectionLosses {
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
        here.extend(reading.must_not_start_reason.iter().map(|reason| {
            format!("this host will not be ready for one of its workloads, and will not start it: {reason}")
        }));
        // An obstacle that the agent already reports is not caused by the new configuration.
        let known_obstacle = status
            .workload_named(&reading.workload)
            .and_then(|workload| workload.missing_prerequisite.as_ref().or(workload.start_warning.as_ref()));
        here.extend(
            start_checks::describe_obstacle(&reading).filter(|reason| {
                known_obstacle.is_none_or(|known_obstacle| !reason.contains(known_obstacle))
            }),
        );
    }
    let device_errors = fence_path_checks::find_fencing_gaps(
        &new,
        &changed_devices(before.cluster(), &new, text, staged_path),
    );
    let device_errors = device_errors.unwrap_or_default().into_iter();
    here.extend(device_errors.map(|reason| format!("this host cannot use a changed fence device: {reason}")));
    ProtectionLosses { all: before.cluster().protection_losses(&new), here }
}

/// Returns the fence devices whose settings or secret files differ from those in `before`.
fn changed_devices(
    before: &Cluster,
    new: &Cluster,
    text: &str,
    staged_path: impl Fn(&Path) -> Option<String>,
) -> Vec<Device> {
    // Point the configuration at the staged files, which are not installed yet. A device with a new password
    // file then also compares as changed.
    let mut text = text.to_owned();
    for (path, _) in file_bundle::required_files(new) {
        if let Some(new_path) = staged_path(&path) {
            for quote in ['"', '\''] {
                let quoted = |path: &str| format!("{quote}{path}{quote}");
                text = text.replace(&quoted(&path.display().to_string()), &quoted(&new_path));
            }
        }
    }
    let with_staged_files = Cluster::parse(&text, "the new configuration");
    let devices = with_staged_files.as_ref().unwrap_or(new).devices.iter();
    devices.filter(|device| !before.devices.contains(device)).cloned().collect()
}

fn status() -> Result<Status, CommandError> {
    crate::agent_socket::status(Path::new(palisade_client::AGENT_SOCKET))
}

/// Returns the reasons why the local agent is not armed after a reload, or `None` if no agent runs. An agent
/// is *armed* if nothing else on the host, such as an enabled systemd unit, would start its workloads.
///
/// The agent needs a moment to examine the new configuration. So this polls until the agent agrees with this
/// command's own check, or until the timeout.
pub(crate) fn not_armed_reasons(cluster: &Cluster) -> Option<Vec<String>> {
    if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return None;
    }
    let expects_reasons = start_checks::read(cluster)
        .is_ok_and(|readings| readings.iter().any(|workload| workload.must_not_start_reason.is_some()));
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        // Report a failure to read the status as a reason rather than as an error. An error would roll back
        // the push, although the agent has already accepted the configuration.
        let reasons =
            status().map_or_else(|failure| vec![failure.message], |status| status.not_armed_reasons);
        if reasons.is_empty() != expects_reasons || Instant::now() > deadline {
            return Some(reasons);
        }
        wait::pause(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_wide_losses_are_listed_once() {
        let reports = |here: &str| ProtectionLosses {
            all: vec!["shadow mode".to_owned()],
            here: vec![here.to_owned()],
        };
        assert_eq!(
            ProtectionLosses::merge([("a", reports("x")), ("b", reports("y"))]),
            ["shadow mode", "a: x", "b: y"]
        );
    }
}
