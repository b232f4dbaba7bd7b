//! Runs `virsh` for one domain, without blocking the agent's thread.

use std::time::{Duration, Instant};

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::{DomainRef, LIST_ALL_ARGS, SYSTEM_URI, connect_args, extract_errors};

use super::super::process::{OutputTarget, ProgramExit, ProgramSpec, RunError, run};

/// Separates two outputs of one `virsh`. No name of a domain has a slash.
const LIST_FOLLOWS: &str = "/running/";

pub(super) struct Virsh {
    pub(super) uri: String,
    /// The setting `domain`.
    pub(super) domain: String,
}

impl Virsh {
    /// The name that libvirt has for the domain now.
    pub(super) fn name(&self) -> String {
        if self.uri == SYSTEM_URI { libvirt_name(&self.domain) } else { self.domain.clone() }
    }

    /// Runs a command of `virsh` that is about this domain.
    pub(super) async fn run_on_domain(
        &self,
        command: &str,
        more: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let began = Instant::now();
        let name = self.name();
        let domain = match DomainRef::by_plain_name(&name) {
            Some(plain) => plain,
            None => DomainRef::find_in_list(&self.run(&LIST_ALL_ARGS, timeout).await?, &name)
                .ok_or_else(|| format!("libvirt has no domain named {name}"))?,
        };
        self.run(&domain.command_args(&[&[command], more].concat()), timeout.saturating_sub(began.elapsed()))
            .await
    }

    pub(super) async fn run(&self, arguments: &[&str], timeout: Duration) -> Result<String, String> {
        let argv = self.argv(arguments);
        let program = ProgramSpec {
            argv: &argv,
            environment: &[],
            cgroup: None,
            output: OutputTarget::CaptureAll,
            timeout,
        };
        self.answer(arguments.first().unwrap_or(&""), run(program).await)
    }

    pub(super) fn argv(&self, arguments: &[&str]) -> Vec<String> {
        let all = ["virsh"].into_iter().chain(connect_args(&self.uri)).chain(arguments.iter().copied());
        all.map(str::to_owned).collect()
    }

    pub(super) fn answer(
        &self,
        command: &str,
        ended: Result<ProgramExit, RunError>,
    ) -> Result<String, String> {
        let ended = ended.map_err(|error| describe_run_error(&error))?;
        if ended.status.success() {
            return Ok(ended.output);
        }
        Err(format!(
            "virsh {command} {}: {}: {}",
            self.name(),
            ended.describe(),
            extract_errors(&ended.output)
        ))
    }

    /// Whether this domain runs after the commands of [`append_list_command`]. Their exit status is only that of the list.
    pub(super) fn is_running_after(
        &self,
        command: &str,
        ended: Result<ProgramExit, RunError>,
    ) -> Result<bool, String> {
        let output = self.answer(command, ended)?;
        let (printed, running) = output.rsplit_once(LIST_FOLLOWS).unwrap_or((&output, ""));
        let name = self.name();
        let runs = running.lines().any(|line| line == name);
        if runs || !printed.contains("error: ") {
            return Ok(runs);
        }
        Err(format!("virsh {command} {}: {}", self.name(), extract_errors(printed)))
    }
}

/// These commands, and then a list of the running domains.
pub(super) fn append_list_command(commands: &str) -> String {
    format!("{commands}; echo {LIST_FOLLOWS}; list --name --state-running")
}

pub(super) fn describe_run_error(error: &RunError) -> String {
    let missing =
        matches!(error, RunError::Spawn { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
    let hint = if missing { ". Install libvirt's client (Debian: libvirt-clients)" } else { "" };
    format!("{error}{hint}")
}
