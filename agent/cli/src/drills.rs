//! What the commands that begin a drill have in common, and the report of a drill as text.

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
/// An agent that restarts is back sooner.
const SILENT: Duration = Duration::from_secs(60);

// Flattened into the options of each kind of drill, whose help a comment with three slashes would replace.
#[derive(Debug, Args)]
pub(crate) struct DrillOptions {
    /// The reason for the drill, which is written to its report.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Only show what would happen, and whether the drill would be refused. Exit status 1: it would.
    #[arg(long, conflicts_with_all = ["yes", "no_wait"])]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// If the fault would interrupt a backup, wait for its end. Otherwise the drill is refused.
    #[arg(long)]
    wait: bool,
    /// Return as soon as the drill has begun. The drill does not depend on this command.
    #[arg(long)]
    no_wait: bool,
}

pub(crate) fn begin_drill(kind: DrillKind, about: &str, options: &DrillOptions) -> CommandResult {
    orders::check_reason(&options.reason)?;
    let (socket, fault) = (Path::new(AGENT_SOCKET), DrillFault { kind, target: about.to_owned() });
    let status = agent_socket::status(socket)?;
    let look =
        || preflight::evaluate(&load_config(Path::new(CONFIG_PATH))?, &fault).map_err(CommandError::usage);
    let mut outlook = look()?;
    let refusals = if options.wait { outlook.objections.clone() } else { outlook.refusal_reasons() };
    outlook.effects.iter().for_each(|effect| print(&format!("{effect}\n")));
    if options.dry_run {
        refusals.iter().for_each(|why| print(&format!("REFUSED: {why}\n")));
        print("Nothing was done.\n");
        return Ok(if refusals.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    if kind == DrillKind::Host && status.host == about {
        print(
            "This is the host of the drill, so this terminal goes down. `palisade drill report` on another host shows the result\n",
        );
    }
    outlook
        .interrupted_backups
        .iter()
        .filter(|_| options.wait)
        .for_each(|backup| print(&format!("the drill waits, because {backup}\n")));
    // The order itself is refused with the objections, which the journal then has.
    if refusals.is_empty() && !options.yes && !terminal::ask_for_yes("Type yes to begin the drill: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    while options.wait && outlook.objections.is_empty() && !outlook.interrupted_backups.is_empty() {
        wait::pause(POLL_INTERVAL * 10);
        outlook = look()?;
    }
    orders::send(socket, kind.order_kind(), &OrderBody::new(about, &options.reason))?;
    let Some(number) = agent_socket::status(socket)?
        .newest_drill()
        .and_then(NoteHead::drill_number)
        .filter(|_| !options.no_wait)
    else {
        return Ok(ExitCode::SUCCESS);
    };
    let mut shown: Vec<DrillEvent> = Vec::new();
    let drill = poll_note_until(&drill::note_name(number), |drill: &Drill| {
        drill
            .events
            .iter()
            .filter(|event| !shown.contains(event))
            .for_each(|event| print(&step(drill, event)));
        shown.clone_from(&drill.events);
        drill.verdict.is_some()
    })?;
    print(&format!("\n{}{}\n", measured(&drill), drill.summary()));
    Ok(if drill.verdict <= Some(DrillVerdict::NoData) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads a note until `is_over` says so.
pub(crate) fn poll_note_until<T: DeserializeOwned>(
    note: &str,
    mut is_over: impl FnMut(&T) -> bool,
) -> Result<T, CommandError> {
    let mut answered = Instant::now();
    loop {
        match notes::read(note)
            .and_then(|content| content.ok_or_else(|| format!("this host has no note {note}")))
        {
            Ok(content) if is_over(&content) => return Ok(content),
            Ok(_) => answered = Instant::now(),
            Err(why) if answered.elapsed() > SILENT => {
                return Err(CommandError::failed(format!("{why}. The work goes on without this command")));
            }
            Err(_) => {}
        }
        wait::pause(POLL_INTERVAL);
    }
}

pub(crate) fn format_report(drill: &Drill) -> String {
    let steps: String = drill.events.iter().map(|event| step(drill, event)).collect();
    let Drill { ordered_by: by, reason, led_by, .. } = drill;
    let began = format_utc_ms(drill.began_ms);
    format!(
        "{}\nBegun at {began} by {by} ({reason}), and led by host {led_by}\n\n{}{steps}",
        drill.summary(),
        measured(drill)
    )
}

fn step(drill: &Drill, event: &DrillEvent) -> String {
    let after_ms = event.time_ms.saturating_sub(drill.began_ms);
    format!("{:>9}  {}\n", seconds_with_tenths(after_ms), event.text)
}

fn measured(drill: &Drill) -> String {
    if drill.workloads.is_empty() {
        return String::new();
    }
    let head = ["WORKLOAD", "VERDICT", "CLIENTS BACK AFTER", "DATA LOST"].map(str::to_owned).to_vec();
    let rows = drill
        .workloads
        .iter()
        .map(|one| [[one.label(), one.verdict.to_string()], one.table_cells()].concat());
    let why: String = drill
        .workloads
        .iter()
        .flat_map(|one| one.request_description.iter().chain(&one.reason))
        .map(|line| format!("{line}\n"))
        .collect();
    format!("{}{why}\n", format_table(&[head].into_iter().chain(rows).collect::<Vec<_>>()))
}
