//! One domain, as `virsh` is asked about it. `virsh` has no option that says whether a domain is given by its name, its id or its UUID.

use std::time::{Duration, Instant};

use super::super::process::{Ended, Output, Program, RunError, run};

/// The length of a UUID with its hyphens.
const UUID_LEN: usize = 36;

pub(super) struct Virsh {
    pub(super) uri: String,
    pub(super) name: String,
}

impl Virsh {
    /// Runs a command of `virsh` that is about this domain.
    pub(super) async fn order(
        &self,
        command: &str,
        more: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let began = Instant::now();
        let domain = self.designation(timeout).await?;
        let left = timeout.saturating_sub(began.elapsed());
        // Without `--domain`, a name that begins with hyphens could be an option.
        self.run(&[&[command, "--domain", &domain], more].concat(), left).await
    }

    /// `virsh` takes a domain's name for the id or the UUID of another domain, if there is one.
    async fn designation(&self, timeout: Duration) -> Result<String, String> {
        if !is_ambiguous(&self.name) {
            return Ok(self.name.clone());
        }
        let all = self.run(&["list", "--all", "--uuid", "--name"], timeout).await?;
        let none = || format!("virsh: failed to get domain '{}'", self.name);
        uuid_in(&all, &self.name).map(str::to_owned).ok_or_else(none)
    }

    pub(super) async fn run(&self, arguments: &[&str], timeout: Duration) -> Result<String, String> {
        let argv = self.argv(arguments);
        let program = Program { argv: &argv, environment: &[], cgroup: None, output: Output::List, timeout };
        self.answer(arguments.first().unwrap_or(&""), run(program).await)
    }

    pub(super) fn argv(&self, arguments: &[&str]) -> Vec<String> {
        let all = ["virsh", "-q", "-c", &self.uri].into_iter().chain(arguments.iter().copied());
        all.map(str::to_owned).collect()
    }

    pub(super) fn answer(&self, command: &str, ended: Result<Ended, RunError>) -> Result<String, String> {
        let ended = ended.map_err(|error| with_hint(&error))?;
        if ended.status.success() {
            return Ok(ended.output);
        }
        let lines = ended.output.lines().map(|line| line.trim().trim_start_matches("error: "));
        let said = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
        Err(format!("virsh {command} {}: {}: {said}", self.name, ended.how()))
    }
}

pub(super) fn with_hint(error: &RunError) -> String {
    let missing =
        matches!(error, RunError::Spawn { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
    let hint = if missing { ". Install libvirt's client (Debian: libvirt-clients)" } else { "" };
    format!("{error}{hint}")
}

/// Whether `virsh` would look for another domain first: one with this id, or with this UUID.
pub(crate) fn is_ambiguous(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_digit()) || name.len() == UUID_LEN
}

/// The UUID of a domain in the answer of `virsh list --uuid --name`.
pub fn uuid_in<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = list.lines().filter_map(|line| line.trim().split_once(' '));
    lines.find(|(_, found)| found.trim() == name).map(|(uuid, _)| uuid)
}

/// By `virsh domstate --reason`. libvirt pauses the guest before the other host may run it, and resumes it with this reason.
pub(super) fn was_never_handed_over(state: &str) -> bool {
    state.starts_with("running (") && state != "running (migration canceled)"
}
