//! Runs a drill's clients on a machine outside the cluster.
//!
//! The host that leads the drill starts `palisade-jobs clients` there over ssh, and sends the checks as one
//! line of JSON. Every 50 ms, the remote program prints a line with the new attempts of all clients. It exits
//! when its standard input is closed.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use palisade_os::sync::lock;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use super::attempts::ClientAttempts;
use super::client::{self, SharedAttempts};
use super::client_check::ClientCheck;

const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// An older report says nothing about the current state of the services.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);
/// SAFE-12: the length of a line is bounded, both for the checks and for the reports.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// One line from the remote program: the time in ms since its clients started, and the attempts that each
/// client has finished since the previous line.
type AttemptReport = (u64, Vec<Vec<(u64, Option<u64>)>>);

/// The ssh connection to the remote clients. Dropping this stops them.
pub(super) struct RemoteClients {
    machine: String,
    ssh: Option<Child>,
    /// When the last report was written, on this host's clock, or why no reports arrive.
    last_report: Arc<Mutex<Result<Instant, String>>>,
}

impl RemoteClients {
    pub(super) fn start(
        machine: &str,
        checks: &BTreeMap<usize, ClientCheck>,
        attempts: Weak<SharedAttempts>,
    ) -> Self {
        let mut ssh = Command::new("ssh");
        ssh.args([
            "-T",
            "-o",
            "BatchMode=yes",
            "-o",
            "ConnectTimeout=5",
            "--",
            machine,
            "palisade-jobs",
            "clients",
        ]);
        let mut ssh = ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let initial_problem = match &ssh {
            Ok(_) => "no answer".to_owned(),
            Err(error) => error.to_string(),
        };
        let last_report = Arc::new(Mutex::new(Err(initial_problem)));

        if let Ok(Child { stdin: Some(input), stdout, stderr, .. }) = &mut ssh
            && let Some((output, error_output)) = stdout.take().zip(stderr.take())
        {
            // If ssh has already exited, its standard error gives a better reason than this write would.
            drop(writeln!(input, "{}", serde_json::json!(checks)));
            let last_report = Arc::clone(&last_report);
            std::thread::spawn(move || {
                receive_reports(output, &attempts, &last_report);
                let mut reason = String::new();
                drop(error_output.take(MAX_LINE_BYTES).read_to_string(&mut reason));
                *lock(&last_report) =
                    Err(format!("ssh exited: {}", reason.lines().last().unwrap_or_default()));
            });
        }
        Self { machine: machine.to_owned(), ssh: ssh.ok(), last_report }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let reason = match &*lock(&self.last_report) {
            Ok(written_at) if written_at.elapsed() < MAX_REPORT_AGE => return None,
            Ok(_) => "their reports are late".to_owned(),
            Err(reason) => reason.clone(),
        };
        let machine = &self.machine;
        Some(format!(
            "the clients on {machine} are not reporting ({reason}). Check that root can run `ssh {machine} which palisade-jobs`"
        ))
    }
}

impl Drop for RemoteClients {
    fn drop(&mut self) {
        if let Some(mut ssh) = self.ssh.take() {
            drop(ssh.kill());
            drop(ssh.wait());
        }
    }
}

/// Adds the reported attempts to `attempts`, until ssh exits or the clients are stopped.
fn receive_reports(
    output: impl Read,
    attempts: &Weak<SharedAttempts>,
    last_report: &Mutex<Result<Instant, String>>,
) {
    let mut output = BufReader::new(output);
    let mut line = String::new();
    let mut remote_started_at: Option<Instant> = None;
    while output.by_ref().take(MAX_LINE_BYTES).read_line(&mut line).is_ok_and(|length| length > 0) {
        // Other lines are skipped, because a login script may print something too.
        let Ok((elapsed_ms, new_attempts)) =
            serde_json::from_str::<AttemptReport>(&std::mem::take(&mut line))
        else {
            continue;
        };
        let Some(attempts) = attempts.upgrade() else { return };
        for (client, finished) in lock(&attempts).iter_mut().zip(new_attempts) {
            client.start_and_answer_ms.extend(finished);
        }

        // The report with the least delay gives the best estimate of when the remote clients started.
        let elapsed = Duration::from_millis(elapsed_ms);
        if let Some(estimate) = Instant::now().checked_sub(elapsed) {
            remote_started_at = Some(remote_started_at.map_or(estimate, |best| best.min(estimate)));
        }
        *lock(last_report) = remote_started_at
            .and_then(|start| start.checked_add(elapsed))
            .ok_or_else(|| "their clock is not valid".to_owned());
    }
}

/// `palisade-jobs clients`: the remote end of the connection.
pub(crate) fn serve() -> Result<(), String> {
    let mut line = String::new();
    std::io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line).map_err(|error| error.to_string())?;
    let checks: BTreeMap<u16, ClientCheck> = serde_json::from_str(&line).map_err(|error| {
        format!(
            "the client checks are not valid: {error}. Install the same version of palisade as on the hosts"
        )
    })?;

    let client_count = checks.keys().last().map_or(0, |last| usize::from(*last) + 1);
    let clients = Arc::new(Mutex::new(vec![ClientAttempts::default(); client_count]));
    let started_at = Instant::now();
    let checks = checks.into_iter().map(|(client_index, check)| (client_index.into(), check)).collect();
    client::spawn_clients(checks, None, &clients);

    let stdin_reader = std::thread::spawn(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
    while !stdin_reader.is_finished() {
        let new_attempts = lock(&clients)
            .iter_mut()
            .map(|attempts| std::mem::take(&mut attempts.start_and_answer_ms))
            .collect();
        let report: AttemptReport = (duration_ms(started_at.elapsed()), new_attempts);
        writeln!(std::io::stdout(), "{}", serde_json::json!(report)).map_err(|error| error.to_string())?;
        wait::pause(REPORT_INTERVAL);
    }
    Ok(())
}
