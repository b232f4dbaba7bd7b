//! The driver for parts that are OCF resource agents, the scripts that Pacemaker uses (OCF Resource Agent API
//! 1.1).
//!
//! A resource agent gets the action (`start`, `stop` or `monitor`) as its argument, and its options as
//! environment variables. This driver wraps `CommandDriver`, and adds the OCF conventions and the timeouts
//! from the resource agent's metadata.

mod check;
mod dns;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part;

use super::command::{CommandDriver, ProgramConventions};
use super::driver::{PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, StartError};
use super::process::{self, EnvVar, ProgramSpec};
use super::{Autostart, ObservedState, PartSpec};
use dns::DnsServer;

pub use check::{OcfCheckError, check};

/// The conventions of the OCF API. An exit status that is not listed here leaves the state unknown.
pub(super) const OCF: &ProgramConventions = &ProgramConventions {
    // OCF_SUCCESS and OCF_DEGRADED.
    running_codes: &[0, 190],
    // OCF_NOT_RUNNING.
    stopped_code: 7,
    // OCF_ERR_GENERIC.
    failed_code: Some(1),
    // OCF_ERR_ARGS to OCF_ERR_CONFIGURED, which resource agents return before they change anything.
    cannot_run_codes: &[2, 3, 4, 5, 6],
    // A non-zero interval tells the resource agent that the resource is expected to run here. Pacemaker
    // passes 0 when it only probes whether a resource exists.
    started_variable: Some(("OCF_RESKEY_CRM_meta_interval", "10000")),
    // Some resource agents derive their internal timeouts from this variable, and others fail without it.
    timeout_variable: Some("OCF_RESKEY_CRM_meta_timeout"),
};
const OCF_ROOT: &str = "/usr/lib/ocf";
/// The timeout for reading the metadata, as in Pacemaker. The action is trivial, but a booting host may be
/// very busy.
const METADATA_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest timeout that is taken from metadata. Resource agents for databases ask for a few minutes.
const ACTION_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The options whose defaults Palisade overrides, as (resource agent, option, value).
///
/// By default, `Filesystem` kills every process that `fuser -m` lists before it unmounts. For a bind mount,
/// that includes every process on the underlying file system, such as Palisade's agent and the operator's
/// shell. With `safe`, it kills only the processes that use the mounted folder.
const OVERRIDDEN_DEFAULTS: [(&str, &str, &str); 1] = [("Filesystem", "force_unmount", "safe")];

struct OcfDriver {
    command: CommandDriver,
    /// The command that prints the resource agent's metadata.
    metadata_argv: [String; 2],
    metadata_environment: Vec<EnvVar>,
    part: PartSpec,
    /// The timeouts to use if the metadata has none.
    fallback_timeouts: PartTimeouts,
    was_polled: AtomicBool,
    dns_server: Option<DnsServer>,
}

impl PartSettings for part::Ocf {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let program = self.program().display().to_string();
        let argv = ["start", "stop", "monitor"].map(|action| vec![program.clone(), action.to_owned()]);
        let fallback_timeouts = context.timeouts();
        let name = instance_name(context.workload_name, context.index);
        let dns_server = DnsServer::of(self, &context);
        let mount_point = self.options.get("directory").filter(|_| self.agent == "Filesystem").cloned();
        // A DNS record holds nothing on this host.
        let may_hold_resource = mount_point.is_some() || (context.has_later_parts() && dns_server.is_none());
        let mut command = CommandDriver::new(
            context.shared.clone(),
            context.part_tag,
            context.workload_name,
            argv,
            fallback_timeouts,
            OCF,
            environment(self, &name),
        );
        if may_hold_resource {
            command = command.holding_resource(mount_point);
        }
        PartDriver::from(OcfDriver {
            command,
            metadata_argv: [program, "meta-data".to_owned()],
            metadata_environment: base_environment(self, &name),
            part: context.part.clone(),
            fallback_timeouts,
            was_polled: false.into(),
            dns_server,
        })
    }
}

#[async_trait]
impl PartBackend for OcfDriver {
    async fn start(&self) -> Result<(), StartError> {
        // A record that has outlasted a restart needs no update, which would fail without its server.
        if self.outlasts_restart() && self.monitor().await == ObservedState::Running {
            return Ok(());
        }
        self.command.start().await
    }

    fn outlasts_restart(&self) -> bool {
        self.dns_server.is_some() && self.command.was_started()
    }

    async fn stop(&self) -> Result<(), String> {
        self.command.stop().await
    }

    async fn kill(&self) -> Result<(), String> {
        let result = self.command.kill().await;
        // A DNS record runs nothing on this host, so its kill must not depend on the server.
        if self.dns_server.is_some() {
            self.command.remove_started_marker();
        }
        result
    }

    async fn status(&self) -> ObservedState {
        // Load the timeouts from the metadata before the first poll, which could otherwise time out too
        // early and leave the state unknown.
        if !self.was_polled.swap(true, Ordering::Relaxed) {
            self.autostart().await;
        }
        self.monitor().await
    }

    fn is_stop_blocked(&self) -> bool {
        self.command.is_stop_blocked()
    }

    async fn describe_blocked_stop(&self) -> Option<String> {
        self.command.describe_blocked_stop().await
    }

    async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        self.command.watch_for_exit(on_exit).await;
    }

    /// Reads the autostart setting, and loads the timeouts from the metadata if they are not known yet.
    /// Palisade calls this method long before the first start, so the start does not have to wait for the
    /// metadata.
    async fn autostart(&self) -> Autostart {
        let autostart = self.command.autostart().await;
        if autostart == Autostart::Off && self.command.metadata_timeouts.get().is_none() {
            match self.read_metadata().await {
                Ok(metadata) => drop(self.command.metadata_timeouts.set(self.resolve_timeouts(&metadata))),
                // The host may be busy. The metadata is read again the next time.
                Err(reason) => {
                    tracing::warn!("cannot read the timeouts from a resource agent's metadata: {reason}")
                }
            }
        }
        autostart
    }
}

impl OcfDriver {
    /// Runs the `monitor` action. A DNS record that this host has published counts as running until its server
    /// says otherwise.
    async fn monitor(&self) -> ObservedState {
        let state = self.command.status().await;
        let Some(server) = &self.dns_server else { return state };
        if state == ObservedState::Running || !self.command.was_started() {
            return state;
        }
        if server.answers().await {
            // The first query may have been lost, or the server may have just returned.
            return self.command.status().await;
        }
        tracing::warn!(
            unit = self.command.unit(),
            "cannot check a DNS record, because its server does not answer"
        );
        ObservedState::Running
    }

    async fn read_metadata(&self) -> Result<String, String> {
        let program = ProgramSpec {
            argv: &self.metadata_argv,
            environment: &self.metadata_environment,
            cgroup: None,
            output: process::OutputTarget::CaptureStdoutOnly,
            timeout: METADATA_TIMEOUT,
        };
        process::run(program).await.map(|exit| exit.output).map_err(|error| error.to_string())
    }

    /// Takes each timeout from the configuration if it is set there, and otherwise from the metadata.
    fn resolve_timeouts(&self, metadata: &str) -> PartTimeouts {
        let from_metadata = |action: &str, fallback: Duration| {
            action_timeout(metadata, action).unwrap_or_else(|reason| {
                let agent = self.metadata_argv.first().map_or("", String::as_str);
                tracing::warn!(
                    "cannot read the timeout of `{action}` from the metadata of {agent}, so the timeout is {} s: {reason}",
                    fallback.as_secs()
                );
                fallback
            })
        };
        let PartSpec { start_timeout, stop_timeout, .. } = &self.part;
        PartTimeouts {
            start: start_timeout.unwrap_or_else(|| from_metadata("start", self.fallback_timeouts.start)),
            stop: stop_timeout.unwrap_or_else(|| from_metadata("stop", self.fallback_timeouts.stop)),
            status: from_metadata("monitor", self.fallback_timeouts.status),
        }
    }
}

/// Extracts the timeout of an action from a resource agent's metadata.
fn action_timeout(metadata: &str, action: &str) -> Result<Duration, String> {
    let document = parse_metadata(metadata)?;
    let mut actions = document.descendants().filter(|node| node.has_tag_name("action"));
    // `monitor` may be listed several times. The basic check comes first, followed by deeper ones.
    let node = actions.find(|node| node.attribute("name") == Some(action));
    let text = node.and_then(|node| node.attribute("timeout")).ok_or("the metadata has none")?;
    match parse_duration_ms(text) {
        None | Some(0) => Err(format!("`{text}` is not a valid time")),
        Some(timeout_ms) => Ok(Duration::from_millis(timeout_ms).min(ACTION_TIMEOUT_MAX)),
    }
}

fn parse_metadata(metadata: &str) -> Result<roxmltree::Document<'_>, String> {
    let options = roxmltree::ParsingOptions { allow_dtd: true, ..Default::default() };
    roxmltree::Document::parse_with_options(metadata, options)
        .map_err(|error| format!("its metadata is not valid XML: {error}"))
}

/// Parses a duration in the syntax of resource agents and Pacemaker: a whole number with an optional unit,
/// which defaults to seconds. A fractional part is ignored, as in Pacemaker.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|character: char| !character.is_ascii_digit()).unwrap_or(text.len());
    let (number, rest) = text.split_at_checked(digits)?;
    let number: u64 = number.parse().ok()?;
    let unit = rest
        .trim_start_matches(|character: char| character.is_ascii_digit() || character == '.')
        .trim_start();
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

/// Returns a resource name that is unique to the part. Resource agents use it in the names of files and
/// containers.
fn instance_name(workload: &str, index: usize) -> String {
    if index == 0 { workload.to_owned() } else { format!("{workload}.part{}", index + 1) }
}

/// Builds the environment of the resource `name`, including its options (API 1.1, "Environment variables").
fn environment(ocf: &part::Ocf, name: &str) -> Vec<EnvVar> {
    let defaults = OVERRIDDEN_DEFAULTS.iter().filter(|(agent, option, _)| {
        ocf.provider == "heartbeat" && ocf.agent == *agent && !ocf.options.contains_key(*option)
    });
    let defaults = defaults.map(|(_, option, value)| (*option, (*value).to_owned()));
    let options = ocf.options.iter().map(|(name, value)| (name.as_str(), value.clone())).chain(defaults);
    let options = options.map(|(name, value)| (format!("OCF_RESKEY_{name}").into(), value));
    base_environment(ocf, name).into_iter().chain(options).collect()
}

/// Builds the environment without the resource's options. This environment is used for reading the metadata,
/// because the `exportfs` resource agent prints no metadata if its options specify a directory that does not
/// exist.
fn base_environment(ocf: &part::Ocf, name: &str) -> Vec<EnvVar> {
    let fixed = [
        ("OCF_ROOT", OCF_ROOT),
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
    fn action_timeouts_are_parsed_from_the_metadata() {
        let metadata = "<!DOCTYPE resource-agent SYSTEM \"ra-api-1.dtd\"><resource-agent name=\"x\"><actions>\
            <action name=\"start\" timeout=\"90\"/><action name=\"stop\" timeout=\"2 min\"/>\
            <action name=\"monitor\" depth=\"0\" timeout=\"30s\"/><action name=\"monitor\" depth=\"10\" timeout=\"60s\"/>\
            <action name=\"a\" timeout=\"9999h\"/><action name=\"b\" timeout=\"0\"/><action name=\"c\" timeout=\"soon\"/><action name=\"d\"/>\
            </actions></resource-agent>";
        let read = |action| action_timeout(metadata, action);
        for (action, seconds) in [("start", 90), ("stop", 120), ("monitor", 30), ("a", 3600)] {
            assert_eq!(read(action), Ok(Duration::from_secs(seconds)), "{action}");
        }
        for (action, reason) in
            [("b", "`0` is not a valid time"), ("c", "`soon`"), ("d", "has none"), ("e", "has none")]
        {
            assert!(read(action).unwrap_err().contains(reason), "{action}");
        }
        assert!(action_timeout("sh: not found", "start").unwrap_err().contains("is not valid XML"));
    }

    /// Configured timeouts take precedence over those in the metadata. Both apply from the first poll
    /// onwards.
    #[test]
    #[ignore = "needs root"]
    fn timeouts_default_to_those_in_the_metadata() {
        let dir = TempDir::new();
        let shared = Arc::new(SharedDriverState::with_process_tracking(
            WorkloadOptions::new(dir.path().to_owned()),
            ProcessTracking::Sessions,
        ));
        let timeouts = |agent: &str, stop_timeout| {
            let kind = PartKind::Ocf(ocf(agent, &[("directory", "/nowhere")]));
            let parts = vec![PartSpec { kind, start_timeout: None, stop_timeout }];
            let driver =
                PartDriver::new(&WorkloadSpec { id: WorkloadId(1), name: "x".to_owned(), parts }, 0, &shared)
                    .unwrap();
            let resource = driver.downcast::<OcfDriver>();
            run_async(resource.status());
            let timeouts = resource.command.timeouts();
            [timeouts.start, timeouts.stop, timeouts.status].map(|timeout| timeout.as_secs())
        };
        assert_eq!(timeouts("LVM-activate", None), [90, 90, 90]);
        assert_eq!(timeouts("Filesystem", Some(Duration::from_secs(7))), [60, 7, 40]);
        assert_eq!(timeouts("exportfs", Some(Duration::from_secs(7))), [40, 7, 20]);
        assert_eq!(timeouts("NoSuchAgent", None), [60, 60, 5]);
    }
}
