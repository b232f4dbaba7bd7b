//! Runs the program that installs updates, in a unit of its own.
//!
//! A package manager must never be killed half-way. But the plan's unit ends when the plan is stopped, and may end when Palisade's own package
//! is among the updates. So the step only watches this unit, and finds it again after an interruption.

use std::process::Command;
use std::time::{Duration, Instant};

use palisade_os::systemd::systemctl;

use crate::job::JobError;
use crate::run::JobRun;

const UNIT: &str = "palisade-update.service";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `name` tells the run of the plan from earlier ones. Returns the last line of the program.
pub(super) fn run(
    run: &JobRun<'_>,
    name: &str,
    words: &[String],
    limit: Duration,
) -> Result<Option<String>, JobError> {
    let (description, begun) = (format!("Palisade update, {name}"), Instant::now());
    loop {
        // systemd does not answer while its own package is updated.
        let shown =
            run.query(&mut systemctl(&["show", "--property=ActiveState,Description,InvocationID,Job", UNIT]));
        let shown = shown.unwrap_or_default();
        let value = |name: &str| {
            shown.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
        };
        match value("ActiveState") {
            "inactive" if value("Job").is_empty() => start(run, &description, words)?,
            state @ ("active" | "failed") => {
                let said = last_line(run, value("InvocationID"));
                run.run_checked(&mut systemctl(&[
                    if state == "active" { "stop" } else { "reset-failed" },
                    UNIT,
                ]))?;
                match (value("Description") == description, state) {
                    (true, "active") => return Ok(said),
                    (true, _) => {
                        let said = said.map(|said| format!(": {said}")).unwrap_or_default();
                        return Err(format!(
                            "the update has failed{said}. See `journalctl -u palisade-update` on that host"
                        )
                        .into());
                    }
                    (false, _) => {}
                }
            }
            _ if begun.elapsed() > limit => {
                let minutes = limit.as_secs().div_ceil(60);
                return Err(format!("the update has not ended within {minutes} min, and goes on. See `journalctl -u palisade-update` on that host").into());
            }
            _ => {}
        }
        run.pause(POLL_INTERVAL)?;
    }
}

fn start(run: &JobRun<'_>, description: &str, words: &[String]) -> Result<(), JobError> {
    let mut command = Command::new("systemd-run");
    command.args([
        "--quiet",
        "--no-block",
        "--service-type=oneshot",
        "--remain-after-exit",
        "--uid=root",
        "--unit",
        UNIT,
    ]);
    // systemd would replace variables.
    run.run_checked(
        command
            .args(["--description", description, "--"])
            .args(words.iter().map(|word| word.replace('$', "$$"))),
    )
}

fn last_line(run: &JobRun<'_>, invocation: &str) -> Option<String> {
    drop(run.run_checked(Command::new("journalctl").arg("--sync")));
    let of_program = format!("_SYSTEMD_INVOCATION_ID={invocation}");
    let line = run
        .query(Command::new("journalctl").args(["--quiet", "--lines=1", "--output=cat", &of_program]))
        .ok()?;
    Some(crate::truncate_line(&line, 160)).filter(|line| !line.is_empty())
}
