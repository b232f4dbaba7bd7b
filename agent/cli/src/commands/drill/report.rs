//! `palisade drill report`: shows the results of past drills as text or JSON, or exports them to a file.
//!
//! The report of each drill is stored as a *note*, a small document that the agents replicate to all hosts.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::drills::Drill;
use palisade_client::notes::NoteHead;
use palisade_client::time::{format_utc_ms, now_ms};
use palisade_jobs::{drill, notes};

use crate::command::{CommandError, CommandResult, format_table, print, write_new_file};
use crate::time::parse_duration_ms;
use crate::{agent_socket, certificates, drills};

/// Show the report of a drill, or list the drills.
#[derive(Debug, Args)]
#[command(visible_alias = "list")]
pub(crate) struct Options {
    /// The number of a drill. By default, all drills are listed.
    number: Option<u32>,
    /// List only the drills within this period, such as 90d.
    #[arg(long, value_name = "TIME", conflicts_with = "number")]
    since: Option<String>,
    /// Print JSON.
    #[arg(long, conflicts_with_all = ["html", "certificate"])]
    json: bool,
    /// Write the reports to this file as a printable page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Export this host's audit records of the drill to this file. You can check it on any machine with
    /// `palisade audit verify`.
    #[arg(long, value_name = "FILE", requires = "number")]
    certificate: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let since_unix_ms = match &options.since {
        Some(period) => now_ms().saturating_sub(parse_duration_ms(period)?),
        None => 0,
    };
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let drills = read_drills(options.number, since_unix_ms)?;
    if let Some(number) = options.number
        && drills.is_empty()
    {
        return Err(CommandError::usage(format!(
            "there is no drill {number}. To list the drills, run `palisade drill report`"
        )));
    }

    if let (Some(path), Some(number)) = (&options.certificate, options.number) {
        certificates::export_drill(&drill::note_name(number), path)?;
    }
    if let Some(path) = &options.html {
        write_html_report(path, &status.cluster, &drills)?;
    }
    if options.html.is_some() || options.certificate.is_some() {
        return Ok(ExitCode::SUCCESS);
    }

    let single_drill = if options.number.is_some() { drills.first() } else { None };
    let text = match single_drill {
        Some(drill) if options.json => {
            format!("{}\n", serde_json::to_string(drill).map_err(CommandError::invalid_response)?)
        }
        Some(drill) => drills::format_report(drill),
        None if options.json => {
            format!("{}\n", serde_json::to_string(&drills).map_err(CommandError::invalid_response)?)
        }
        None => {
            let schedule_note = status.notes.iter().find(|note| note.name == "schedule");
            let schedule = schedule_note.map(|note| format!("\n{}\n", note.summary)).unwrap_or_default();
            format!("{}{}", format_drill_list(&drills), schedule)
        }
    };
    print(&text);
    Ok(ExitCode::SUCCESS)
}

/// Reads the drills that began at or after `since_unix_ms`, oldest first. With `only_number`, reads just that
/// drill.
fn read_drills(only_number: Option<u32>, since_unix_ms: u64) -> Result<Vec<Drill>, CommandError> {
    let mut numbers: Vec<u32> = notes::read_heads()?.iter().filter_map(NoteHead::drill_number).collect();
    if let Some(only_number) = only_number {
        numbers.retain(|number| *number == only_number);
    }
    numbers.sort_unstable();

    let mut drills = Vec::new();
    for number in numbers {
        if let Some(drill) = notes::read::<Drill>(&drill::note_name(number))?
            && drill.began_ms >= since_unix_ms
        {
            drills.push(drill);
        }
    }
    Ok(drills)
}

fn write_html_report(path: &Path, cluster_name: &str, drills: &[Drill]) -> Result<(), CommandError> {
    let newest_first: Vec<&Drill> = drills.iter().rev().collect();
    let page = palisade_web::printable::render_drills(cluster_name, &newest_first, &format_utc_ms(now_ms()));
    write_new_file(path, page.as_bytes())?;
    print(&format!("Wrote {}. Open it in a browser to print it\n", path.display()));
    Ok(())
}

fn format_drill_list(drills: &[Drill]) -> String {
    if drills.is_empty() {
        return "No drills have run yet. To preview one, run `palisade drill host HOST --dry-run`\n"
            .to_owned();
    }
    let row = |drill: &Drill| {
        vec![
            drill.number.to_string(),
            format_utc_ms(drill.began_ms),
            drill.state().to_string(),
            drill.fault.to_string(),
            drill.describe_result(),
        ]
    };
    let header = ["DRILL", "STARTED", "VERDICT", "FAULT", "RESULT"].map(str::to_owned).to_vec();
    format_table(&[header].into_iter().chain(drills.iter().map(row)).collect::<Vec<_>>())
}
