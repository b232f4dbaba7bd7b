//! `palisade drill report`.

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
    /// Only the drills of this last time, such as 90d.
    #[arg(long, value_name = "TIME", conflicts_with = "number")]
    since: Option<String>,
    /// Print JSON.
    #[arg(long, conflicts_with_all = ["html", "certificate"])]
    json: bool,
    /// Write the reports into this file, as a page to print.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write this host's audit records of the drill into this file, which `palisade audit verify` checks on any machine.
    #[arg(long, value_name = "FILE", requires = "number")]
    certificate: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { number, since, json, html, certificate } = options;
    let from_ms = since
        .as_deref()
        .map(parse_duration_ms)
        .transpose()?
        .map_or(0, |length_ms| now_ms().saturating_sub(length_ms));
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let mut numbers: Vec<u32> = notes::read_heads()?.iter().filter_map(NoteHead::drill_number).collect();
    numbers.retain(|one| number.is_none_or(|number| number == *one));
    numbers.sort_unstable();
    let mut all: Vec<Drill> = Vec::new();
    for one in numbers {
        all.extend(notes::read::<Drill>(&drill::note_name(one))?.filter(|drill| drill.began_ms >= from_ms));
    }
    if let (Some(number), []) = (number, all.as_slice()) {
        return Err(CommandError::usage(format!(
            "there is no drill {number}. `palisade drill report` lists the drills"
        )));
    }
    if let Some((path, number)) = certificate.as_ref().zip(*number) {
        certificates::export_drill(&drill::note_name(number), path)?;
    }
    if let Some(path) = html {
        let page = palisade_web::printable::render_drills(
            &status.cluster,
            &all.iter().rev().collect::<Vec<_>>(),
            &format_utc_ms(now_ms()),
        );
        write_new_file(path, page.as_bytes())?;
        print(&format!("Wrote {}. Open it in a browser to print it\n", path.display()));
    }
    match (number, all.first()) {
        _ if html.is_some() || certificate.is_some() => {}
        (Some(_), Some(one)) if *json => {
            print(&format!("{}\n", serde_json::to_string(one).map_err(CommandError::invalid_response)?))
        }
        _ if *json => {
            print(&format!("{}\n", serde_json::to_string(&all).map_err(CommandError::invalid_response)?))
        }
        (Some(_), Some(one)) => print(&drills::format_report(one)),
        _ => {
            let schedule = status
                .notes
                .iter()
                .find(|head| head.name == "schedule")
                .map(|head| format!("\n{}\n", head.summary));
            print(&format!("{}{}", list(&all), schedule.unwrap_or_default()));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list(drills: &[Drill]) -> String {
    if drills.is_empty() {
        return "there was no drill. `palisade drill host HOST --dry-run` shows what one would do\n"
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
    let head = ["DRILL", "BEGAN", "VERDICT", "FAULT", "RESULT"].map(str::to_owned).to_vec();
    format_table(&[head].into_iter().chain(drills.iter().map(row)).collect::<Vec<_>>())
}
