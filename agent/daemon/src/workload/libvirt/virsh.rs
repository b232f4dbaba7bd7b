//! Runs libvirt's command-line client, `virsh`, for one domain (virtual machine) without blocking the agent's
//! thread.

use std::time::{Duration, Instant};

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::{DomainRef, LIST_ALL_ARGS, SYSTEM_URI, connect_args, extract_errors};

use super::super::process::{OutputTarget, ProgramExit, ProgramSpec, RunError, run};

/// Separates the output of the commands from the list that follows. It cannot be mistaken for a domain name,
/// which never contains a slash.
const LIST_SEPARATOR: &str = "/running/";

pub(super) struct Virsh {
    pub(super) uri: String,
    /// The name of the domain in the configuration.
    pub(super) domain: String,
}

impl Virsh {
    /// The domain's current name in libvirt, which differs from the configured one if the domain has been
    /// renamed.
    pub(super) fn name(&self) -> String {
        if self.uri == SYSTEM_URI { libvirt_name(&self.domain) } else { self.domain.clone() }
    }

    /// Runs a `virsh` command on this domain. If virsh could mistake the name for an id or an option, the
    /// domain is addressed by its UUID.
    pub(super) async fn run_on_domain(
        &self,
        command: &str,
        arguments: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let started_at = Instant::now();
        let name = self.name();
        let domain = match DomainRef::by_plain_name(&name) {
            Some(plain) => plain,
            None => DomainRef::find_in_list(&self.run(&LIST_ALL_ARGS, timeout).await?, &name)
                .ok_or_else(|| format!("libvirt has no domain named {name}"))?,
        };
        self.run(
            &domain.command_args(&[&[command], arguments].concat()),
            timeout.saturating_sub(started_at.elapsed()),
        )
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
        self.output_if_successful(arguments.first().unwrap_or(&""), run(program).await)
    }

    pub(super) fn argv(&self, arguments: &[&str]) -> Vec<String> {
        let words = ["virsh"].into_iter().chain(connect_args(&self.uri)).chain(arguments.iter().copied());
        words.map(str::to_owned).collect()
    }

    pub(super) fn output_if_successful(
        &self,
        command: &str,
        exit: Result<ProgramExit, RunError>,
    ) -> Result<String, String> {
        let exit = exit.map_err(|error| describe_run_error(&error))?;
        if exit.status.success() {
            return Ok(exit.output);
        }
        Err(format!("virsh {command} {}: {}: {}", self.name(), exit.describe(), extract_errors(&exit.output)))
    }

    /// Parses the output of a command line from [`append_list_command`], and returns whether this domain is
    /// running. The exit status only reflects the final `list`, so errors are detected in the text.
    pub(super) fn is_running_after(
        &self,
        command: &str,
        exit: Result<ProgramExit, RunError>,
    ) -> Result<bool, String> {
        let output = self.output_if_successful(command, exit)?;
        let (command_output, running_domains) = output.rsplit_once(LIST_SEPARATOR).unwrap_or((&output, ""));
        let name = self.name();
        let is_running = running_domains.lines().any(|line| line == name);
        if is_running || !palisade_libvirt::has_errors(command_output) {
            return Ok(is_running);
        }
        Err(format!("virsh {command} {}: {}", self.name(), extract_errors(command_output)))
    }
}

/// Appends a listing of the running domains to a `virsh` command line.
pub(super) fn append_list_command(commands: &str) -> String {
    format!("{commands}; echo {LIST_SEPARATOR}; list --name --state-running")
}

pub(super) fn describe_run_error(error: &RunError) -> String {
    let is_missing =
        matches!(error, RunError::Spawn { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
    let hint = if is_missing { ". Install libvirt's client (Debian: libvirt-clients)" } else { "" };
    format!("{error}{hint}")
}
