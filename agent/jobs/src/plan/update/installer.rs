//! Runs the program that installs updates in a systemd unit of its own.
//!
//! A package manager must never be killed halfway. But the unit that runs the plan is stopped when an
//! operator stops the plan, and may be stopped when Palisade's own package is updated. So the step only
//! watches the separate unit, and finds it again after an interruption.

use std::process::Command;
use std::time::{Duration, Instant};

use palisade_os::systemd::systemctl;

use crate::job::JobError;
use crate::run::JobRun;

const UNIT: &str = "palisade-update.service";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `argv` in the unit, and returns the last line of its output. `run_label` distinguishes this run of
/// the plan from earlier ones, whose unit may still exist.
pub(super) fn run(
    run: &JobRun<'_>,
    run_label: &str,
    argv: &[String],
    limit: Duration,
) -> Result<Option<String>, JobError> {
    let description = format!("Palisade update, {run_label}");
    let started_at = Instant::now();
    while started_at.elapsed() <= limit {
        // A failed query is retried, because systemd does not answer while its own package is updated.
        let properties =
            run.query(&mut systemctl(&["show", "--property=ActiveState,Description,InvocationID,Job", UNIT]));
        let properties = properties.unwrap_or_default();
        let property = |name: &str| {
            properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
        };
        match property("ActiveState") {
            "inactive" if property("Job").is_empty() => start_unit(run, &description, argv)?,
            // The program has exited. The unit remains until it is stopped or reset.
            state @ ("active" | "failed") => {
                let output_line = last_line(run, property("InvocationID"));
                let has_succeeded = state == "active";
                run.run_checked(&mut systemctl(&[
                    if has_succeeded { "stop" } else { "reset-failed" },
                    UNIT,
                ]))?;
                // The result of an earlier run is discarded, and the next poll starts the unit again.
                if property("Description") == description {
                    if has_succeeded {
                        return Ok(output_line);
                    }
                    let detail = output_line.map(|line| format!(": {line}")).unwrap_or_default();
                    return Err(format!(
                        "the update failed{detail}. See `journalctl -u palisade-update` on that host"
                    )
                    .into());
                }
            }
            _ => {}
        }
        run.pause(POLL_INTERVAL)?;
    }
    let minutes = limit.as_secs().div_ceil(60);
    Err(format!("the update did not finish within {minutes} min, and is still running. See `journalctl -u palisade-update` on that host").into())
}

fn start_unit(run: &JobRun<'_>, description: &str, argv: &[String]) -> Result<(), JobError> {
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
    // `$` is escaped, because systemd would expand variables.
    run.run_checked(
        command
            .args(["--description", description, "--"])
            .args(argv.iter().map(|argument| argument.replace('$', "$$"))),
    )
}

fn last_line(run: &JobRun<'_>, invocation: &str) -> Option<String> {
    drop(run.run_checked(Command::new("journalctl").arg("--sync")));
    let invocation_filter = format!("_SYSTEMD_INVOCATION_ID={invocation}");
    let line = run
        .query(Command::new("journalctl").args(["--quiet", "--lines=1", "--output=cat", &invocation_filter]))
        .ok()?;
    Some(crate::truncate_line(&line, 160)).filter(|line| !line.is_empty())
}
