//! Starts a drill (a deliberate fault with a measured recovery), follows its progress, and formats its
//! report.
//!
//! A job runs the drill in the background, and records it in a *note*: a small document that the agents
//! replicate to all hosts. The command only reads that note, so the drill continues if the command is
//! interrupted.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::drills::{Drill, DrillEvent, DrillFault, DrillKind, DrillVerdict};
use palisade_client::duration::seconds_with_tenths;
use palisade_client::notes::NoteHead;
use palisade_client::time::format_utc_ms;
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_jobs::drill::{self, preflight};
use palisade_jobs::notes;
use palisade_os::wait;
use serde::de::DeserializeOwned;

use crate::command::{CommandError, CommandResult, NO_REASON, format_table, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, orders, terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long reading the note may keep failing. An agent restarts in less time.
const READ_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

// No doc comment, because clap would use it as the description of each command that flattens this struct.
#[derive(Debug, Args)]
pub(crate) struct DrillOptions {
    /// The reason for the drill, which is written to its report.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Only show what would happen, and whether the drill would be refused. Exits with 1 if it would be refused.
    #[arg(long, conflicts_with_all = ["yes", "no_wait"])]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// If the fault would interrupt a backup, wait for the backup to finish. Otherwise the drill is refused.
    #[arg(long)]
    wait: bool,
    /// Return as soon as the drill has started. It continues in the background.
    #[arg(long)]
    no_wait: bool,
}

/// Shows what a drill on `target` would do, asks for confirmation, starts the drill and follows it to its
/// end.
pub(crate) fn begin_drill(kind: DrillKind, target: &str, options: &DrillOptions) -> CommandResult {
    orders::check_reason(&options.reason)?;
    let socket = Path::new(AGENT_SOCKET);
    let fault = DrillFault { kind, target: target.to_owned() };
    let status = agent_socket::status(socket)?;
    let run_preflight =
        || preflight::evaluate(&load_config(Path::new(CONFIG_PATH))?, &fault).map_err(CommandError::usage);

    let mut preflight_result = run_preflight()?;
    let refusals =
        if options.wait { preflight_result.objections.clone() } else { preflight_result.refusal_reasons() };
    for effect in &preflight_result.effects {
        print(&format!("{effect}\n"));
    }
    if options.dry_run {
        for reason in &refusals {
            print(&format!("REFUSED: {reason}\n"));
        }
        print("Nothing was done.\n");
        return Ok(if refusals.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    if kind == DrillKind::Host && status.host == target {
        print(
            "The drill takes this host down, so this terminal will disconnect. To see the result, run `palisade drill report` on another host\n",
        );
    }
    if options.wait {
        for backup in &preflight_result.interrupted_backups {
            print(&format!("waiting to start the drill, because {backup}\n"));
        }
    }

    // A drill that will be refused needs no confirmation. The request is still sent, so that the audit log
    // records the refusal.
    if refusals.is_empty() && !options.yes && !terminal::ask_for_yes("Type yes to begin the drill: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    while options.wait
        && preflight_result.objections.is_empty()
        && !preflight_result.interrupted_backups.is_empty()
    {
        wait::pause(POLL_INTERVAL * 10);
        preflight_result = run_preflight()?;
    }

    orders::send(socket, kind.order_kind(), &OrderBody::new(target, &options.reason))?;
    match agent_socket::status(socket)?.newest_drill().and_then(NoteHead::drill_number) {
        Some(number) if !options.no_wait => follow_drill(&drill::note_name(number)),
        Some(_) | None => Ok(ExitCode::SUCCESS),
    }
}

/// Prints the events of a drill as they happen, and then its result.
fn follow_drill(note: &str) -> CommandResult {
    let mut printed_events: Vec<DrillEvent> = Vec::new();
    let drill = poll_note_until(note, |drill: &Drill| {
        for event in drill.events.iter().filter(|event| !printed_events.contains(event)) {
            print(&format_event(drill, event));
        }
        printed_events.clone_from(&drill.events);
        drill.verdict.is_some()
    })?;
    print(&format!("\n{}{}\n", format_measurements(&drill), drill.summary()));
    // Verdicts are ordered from best to worst.
    Ok(if drill.verdict <= Some(DrillVerdict::NoData) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Polls a note until `is_finished` accepts its content, and returns that content.
pub(crate) fn poll_note_until<T: DeserializeOwned>(
    note: &str,
    mut is_finished: impl FnMut(&T) -> bool,
) -> Result<T, CommandError> {
    let mut last_read_at = Instant::now();
    loop {
        match notes::read(note)
            .and_then(|content| content.ok_or_else(|| format!("this host has no note {note}")))
        {
            Ok(content) if is_finished(&content) => return Ok(content),
            Ok(_) => last_read_at = Instant::now(),
            Err(reason) if last_read_at.elapsed() > READ_FAILURE_TIMEOUT => {
                return Err(CommandError::failed(format!(
                    "{reason}. The operation continues in the background"
                )));
            }
            Err(_) => {}
        }
        wait::pause(POLL_INTERVAL);
    }
}

pub(crate) fn format_report(drill: &Drill) -> String {
    let events: String = drill.events.iter().map(|event| format_event(drill, event)).collect();
    let Drill { ordered_by, reason, led_by, .. } = drill;
    let began = format_utc_ms(drill.began_ms);
    format!(
        "{}\nStarted at {began} by {ordered_by} ({reason}), led by host {led_by}\n\n{}{events}",
        drill.summary(),
        format_measurements(drill)
    )
}

fn format_event(drill: &Drill, event: &DrillEvent) -> String {
    let after_ms = event.time_ms.saturating_sub(drill.began_ms);
    format!("{:>9}  {}\n", seconds_with_tenths(after_ms), event.text)
}

fn format_measurements(drill: &Drill) -> String {
    if drill.workloads.is_empty() {
        return String::new();
    }
    let header = ["WORKLOAD", "VERDICT", "CLIENTS BACK AFTER", "DATA LOST"].map(str::to_owned).to_vec();
    let rows = drill
        .workloads
        .iter()
        .map(|workload| [[workload.label(), workload.verdict.to_string()], workload.table_cells()].concat());
    let explanations: String = drill
        .workloads
        .iter()
        .flat_map(|workload| workload.request_description.iter().chain(&workload.reason))
        .map(|line| format!("{line}\n"))
        .collect();
    format!("{}{explanations}\n", format_table(&[header].into_iter().chain(rows).collect::<Vec<_>>()))
}
