//! One domain, as `virsh` is asked about it. `virsh` has no option that says whether a domain is given by its name, its id or its UUID.

use std::time::{Duration, Instant};

use super::super::process::{Ended, Output, Program, RunError, run};

/// The length of a UUID with its hyphens.
const UUID_LEN: usize = 36;
/// Separates two outputs of one `virsh`. No name of a domain has a slash.
const LIST_FOLLOWS: &str = "/running/";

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
        Err(format!("virsh {command} {}: {}: {}", self.name, ended.how(), in_one_line(&ended.output)))
    }

    /// Whether this domain runs after the commands of [`then_list`]. Their exit status is only that of the list.
    pub(super) fn runs_after(&self, command: &str, ended: Result<Ended, RunError>) -> Result<bool, String> {
        let output = self.answer(command, ended)?;
        let (errors, running) = output.rsplit_once(LIST_FOLLOWS).unwrap_or((&output, ""));
        let runs = running.lines().any(|line| line == self.name);
        if runs || !errors.contains("error: ") {
            return Ok(runs);
        }
        Err(format!("virsh {command} {}: {}", self.name, in_one_line(errors)))
    }
}

/// These commands, and then a list of the running domains.
pub(super) fn then_list(commands: &str) -> String {
    format!("{commands}; echo {LIST_FOLLOWS}; list --name --state-running")
}

fn in_one_line(errors: &str) -> String {
    let lines = errors.lines().map(|line| line.trim().trim_start_matches("error: "));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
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
