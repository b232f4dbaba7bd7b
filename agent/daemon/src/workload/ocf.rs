//! Parts that are resource agents (OCF Resource Agent API 1.1). These programs get the action as their argument, and their options in the
//! environment.

mod check;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part;

use super::command::{CommandDriver, ProgramConventions};
use super::driver::{PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, StartError};
use super::process::{self, EnvVar, ProgramSpec};
use super::{Autostart, ObservedState, PartSpec};

pub use check::{OcfCheckError, check};

/// API 1.1, "Return codes": OCF_SUCCESS and OCF_DEGRADED, OCF_NOT_RUNNING, OCF_ERR_GENERIC, then those from OCF_ERR_ARGS to
/// OCF_ERR_CONFIGURED, which agents give before they do anything. After any other one, only a person can tell. Pacemaker tells agents
/// the interval of its checks, and 0 where it only looks whether a resource is there. It tells them how long each action may take, too:
/// some agents divide their own patience by it, and others fail without it.
pub(super) const OCF: &ProgramConventions = &ProgramConventions {
    running_codes: &[0, 190],
    stopped_code: 7,
    failed_code: Some(1),
    cannot_run_codes: &[2, 3, 4, 5, 6],
    started_variable: Some(("OCF_RESKEY_CRM_meta_interval", "10000")),
    timeout_variable: Some("OCF_RESKEY_CRM_meta_timeout"),
};
const ROOT: &str = "/usr/lib/ocf";
/// The time-out for reading the metadata, as in Pacemaker. Agents only print it, but a host that boots may be very busy.
const METADATA_LIMIT: Duration = Duration::from_secs(30);
/// The longest time-out that is taken from metadata. Agents that start databases ask for some minutes.
const LIMIT_MAX: Duration = Duration::from_hours(1);

/// Options that have another default here: agent, option and value. To unmount a file system, `Filesystem` ends every process that `fuser
/// -m` names. Below a bind mount these are all processes on the file system that is mounted there, such as the agent and the operator's
/// shell. With `safe`, they are those that use the mounted folder.
const DEFAULTS: [(&str, &str, &str); 1] = [("Filesystem", "force_unmount", "safe")];

struct Resource {
    command: CommandDriver,
    /// Prints the agent's metadata.
    metadata: [String; 2],
    /// The environment for this command.
    environment: Vec<EnvVar>,
    part: PartSpec,
    /// The time limits if the metadata has none.
    otherwise: PartTimeouts,
    /// Whether the status was asked for yet.
    was_looked_at: AtomicBool,
}

impl PartSettings for part::Ocf {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let program = self.program().display().to_string();
        let argv = ["start", "stop", "monitor"].map(|action| vec![program.clone(), action.to_owned()]);
        let (otherwise, part) = (of.timeouts(), of.part.clone());
        let name = instance(of.workload_name, of.index);
        let options = environment(self, &name);
        let command =
            CommandDriver::new(of.host.clone(), of.part_tag, of.workload_name, argv, otherwise, OCF, options);
        let metadata = [program, "meta-data".to_owned()];
        let environment = base_environment(self, &name);
        PartDriver::from(Resource {
            command,
            metadata,
            environment,
            part,
            otherwise,
            was_looked_at: false.into(),
        })
    }
}

#[async_trait]
impl PartBackend for Resource {
    async fn start(&self) -> Result<(), StartError> {
        self.command.start().await
    }

    async fn stop(&self) -> Result<(), String> {
        self.command.stop().await
    }

    async fn kill(&self) -> Result<(), String> {
        self.command.kill().await
    }

    async fn status(&self) -> ObservedState {
        // The first look needs the agent's time-outs too: if it is late, the workload's state is unknown.
        if !self.was_looked_at.swap(true, Ordering::Relaxed) {
            self.autostart().await;
        }
        self.command.status().await
    }

    async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        self.command.watch_for_exit(ended).await;
    }

    /// Also reads the time-outs from the agent's metadata, once. The autostart setting is read long before the first start, which must be
    /// quick.
    async fn autostart(&self) -> Autostart {
        let found = self.command.autostart().await;
        if found == Autostart::Off && self.command.metadata_timeouts.get().is_none() {
            match self.metadata().await {
                Ok(metadata) => drop(self.command.metadata_timeouts.set(self.limits(&metadata))),
                // The host may be busy. The metadata is read again the next time.
                Err(why) => tracing::warn!(
                    "cannot read the time-outs of a resource agent, which are in its metadata: {why}"
                ),
            }
        }
        found
    }
}

impl Resource {
    async fn metadata(&self) -> Result<String, String> {
        let (argv, environment) = (&self.metadata, &self.environment);
        let output = process::OutputTarget::CaptureStdoutOnly;
        let program = ProgramSpec { argv, environment, cgroup: None, output, timeout: METADATA_LIMIT };
        process::run(program).await.map(|ended| ended.output).map_err(|error| error.to_string())
    }

    /// From the configuration, and otherwise from the agent's metadata.
    fn limits(&self, metadata: &str) -> PartTimeouts {
        let or = |action: &str, otherwise: Duration| {
            time_out(metadata, action).unwrap_or_else(|why| {
                let agent = self.metadata.first().map_or("", String::as_str);
                tracing::warn!(
                    "cannot read the time-out of `{action}` from the metadata of {agent}, so {} s are used: {why}",
                    otherwise.as_secs()
                );
                otherwise
            })
        };
        let PartSpec { start_timeout, stop_timeout, .. } = &self.part;
        PartTimeouts {
            start: start_timeout.unwrap_or_else(|| or("start", self.otherwise.start)),
            stop: stop_timeout.unwrap_or_else(|| or("stop", self.otherwise.stop)),
            status: or("monitor", self.otherwise.status),
        }
    }
}

/// The time-out of an action in the agent's metadata.
fn time_out(metadata: &str, action: &str) -> Result<Duration, String> {
    let document = parse_metadata(metadata)?;
    let mut actions = document.descendants().filter(|node| node.has_tag_name("action"));
    // Deeper checks have other time-outs, and come after the plain one.
    let found = actions.find(|node| node.attribute("name") == Some(action));
    let text = found.and_then(|node| node.attribute("timeout")).ok_or("the metadata has none")?;
    let length = parse_duration_ms(text).map(Duration::from_millis).filter(|length| !length.is_zero());
    length.map(|length| length.min(LIMIT_MAX)).ok_or_else(|| format!("`{text}` is not a valid time"))
}

fn parse_metadata(metadata: &str) -> Result<roxmltree::Document<'_>, String> {
    let options = roxmltree::ParsingOptions { allow_dtd: true, ..Default::default() };
    roxmltree::Document::parse_with_options(metadata, options)
        .map_err(|error| format!("its metadata is not valid XML: {error}"))
}

/// A time as agents and Pacemaker write it: a whole number of seconds, or one with its unit. What follows a decimal point is ignored, as
/// Pacemaker does.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, rest) = text.split_at_checked(digits)?;
    let number: u64 = number.parse().ok()?;
    let unit = rest.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.').trim_start();
    let unit = unit.to_ascii_lowercase();
    match unit.as_str() {
        "" => number.checked_mul(1000),
        _ if unit.starts_with('s') => number.checked_mul(1000),
        _ if unit.starts_with("ms") => Some(number),
        _ if unit.starts_with("us") => Some(number / 1000),
        _ if unit.starts_with('m') => number.checked_mul(60_000),
        _ if unit.starts_with('h') => number.checked_mul(3_600_000),
        _ => None,
    }
}

/// The name of a resource, which agents put into the names of files and containers: each part has one of its own.
fn instance(workload: &str, at: usize) -> String {
    if at == 0 { workload.to_owned() } else { format!("{workload}.part{}", at + 1) }
}

/// API 1.1, "Environment variables". `name` is the resource's.
fn environment(ocf: &part::Ocf, name: &str) -> Vec<EnvVar> {
    let defaults = DEFAULTS.iter().filter(|(agent, option, _)| {
        ocf.provider == "heartbeat" && ocf.agent == *agent && !ocf.options.contains_key(*option)
    });
    let defaults = defaults.map(|(_, option, value)| (*option, (*value).to_owned()));
    let options = ocf.options.iter().map(|(name, value)| (name.as_str(), value.clone())).chain(defaults);
    let options = options.map(|(name, value)| (format!("OCF_RESKEY_{name}").into(), value));
    base_environment(ocf, name).into_iter().chain(options).collect()
}

/// The variables that an agent needs to print its metadata. `exportfs` prints none if the directory in its options does not exist.
fn base_environment(ocf: &part::Ocf, name: &str) -> Vec<EnvVar> {
    let fixed = [
        ("OCF_ROOT", ROOT),
        ("OCF_RA_VERSION_MAJOR", "1"),
        ("OCF_RA_VERSION_MINOR", "1"),
        ("OCF_RESOURCE_INSTANCE", name),
        ("OCF_RESOURCE_PROVIDER", &ocf.provider),
        ("OCF_RESOURCE_TYPE", &ocf.agent),
    ];
    fixed.map(|(name, value)| (name.into(), value.to_owned())).into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use palisade_config::PartKind;
    use palisade_proto::WorkloadId;

    use super::super::driver::{ProcessTracking, SharedDriverState};
    use super::super::{WorkloadOptions, WorkloadSpec};
    use super::*;
    use crate::testing::{TempDir, run_async};

    pub(super) fn ocf(agent: &str, options: &[(&str, &str)]) -> part::Ocf {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        part::Ocf { provider: "heartbeat".to_owned(), agent: agent.to_owned(), options: options.collect() }
    }

    #[test]
    fn time_outs_are_those_of_the_plain_action() {
        let metadata = "<!DOCTYPE resource-agent SYSTEM \"ra-api-1.dtd\"><resource-agent name=\"x\"><actions>\
            <action name=\"start\" timeout=\"90\"/><action name=\"stop\" timeout=\"2 min\"/>\
            <action name=\"monitor\" depth=\"0\" timeout=\"30s\"/><action name=\"monitor\" depth=\"10\" timeout=\"60s\"/>\
            <action name=\"a\" timeout=\"9999h\"/><action name=\"b\" timeout=\"0\"/><action name=\"c\" timeout=\"soon\"/><action name=\"d\"/>\
            </actions></resource-agent>";
        let read = |action| time_out(metadata, action);
        for (action, seconds) in [("start", 90), ("stop", 120), ("monitor", 30), ("a", 3600)] {
            assert_eq!(read(action), Ok(Duration::from_secs(seconds)), "{action}");
        }
        for (action, why) in
            [("b", "`0` is not a valid time"), ("c", "`soon`"), ("d", "has none"), ("e", "has none")]
        {
            assert!(read(action).unwrap_err().contains(why), "{action}");
        }
        assert!(time_out("sh: not found", "start").unwrap_err().contains("is not valid XML"));
    }

    /// Configured time-outs come first, then those of the agent. They hold from the first look on.
    #[test]
    #[ignore = "needs root"]
    fn a_resource_has_the_time_outs_of_its_agent() {
        let dir = TempDir::new();
        let host = Arc::new(SharedDriverState::with_process_tracking(
            WorkloadOptions::new(dir.path().to_owned()),
            ProcessTracking::Sessions,
        ));
        let limits = |agent: &str, stop_timeout| {
            let kind = PartKind::Ocf(ocf(agent, &[("directory", "/nowhere")]));
            let parts = vec![PartSpec { kind, start_timeout: None, stop_timeout }];
            let driver =
                PartDriver::new(&WorkloadSpec { id: WorkloadId(1), name: "x".to_owned(), parts }, 0, &host)
                    .unwrap();
            let resource = driver.downcast::<Resource>();
            run_async(resource.status());
            let limits = resource.command.timeouts();
            [limits.start, limits.stop, limits.status].map(|limit| limit.as_secs())
        };
        assert_eq!(limits("LVM-activate", None), [90, 90, 90]);
        assert_eq!(limits("Filesystem", Some(Duration::from_secs(7))), [60, 7, 40]);
        assert_eq!(limits("exportfs", Some(Duration::from_secs(7))), [40, 7, 20]);
        assert_eq!(limits("NoSuchAgent", None), [60, 60, 5]);
    }
}
