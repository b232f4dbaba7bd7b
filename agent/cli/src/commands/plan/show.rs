//! `palisade plan show`: prints a plan (a runbook) as text, as JSON, or as a printable HTML page.
//!
//! Each step comes with the equivalent shell commands, so that an operator can follow the plan by hand when
//! the cluster is down.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use palisade_client::plans::{PlanRun, PrintablePlan};
use palisade_client::time::{format_utc_ms, now_ms};
use palisade_jobs::{notes, plan};

use crate::command::{CommandResult, print, write_new_file};
use crate::plans;

/// Show a plan's steps, the equivalent manual commands, and its last run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// Print JSON.
    #[arg(long, conflicts_with = "html")]
    json: bool,
    /// Write the plan to this file as a printable page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub(crate) fn run(Options { name, json, html }: &Options) -> CommandResult {
    let (cluster, plan) = plans::find_plan(name)?;
    let printable = PrintablePlan::from(&plan);
    if let Some(path) = html {
        write_new_file(
            path,
            palisade_web::printable::render_plan(&cluster.name, &printable, &format_utc_ms(now_ms()))
                .as_bytes(),
        )?;
        print(&format!("Wrote {}. Open it in a browser to print it\n", path.display()));
        return Ok(ExitCode::SUCCESS);
    }

    let last_run = notes::read::<PlanRun>(&plan::note_name(name));
    if *json {
        let question = last_run.as_ref().ok().and_then(|run| run.as_ref()?.question());
        let output = serde_json::json!({ "name": printable.name, "about": printable.purpose, "steps": printable.steps, "asks_time": printable.asks_restore_time, "question": question, "last_run": last_run? });
        print(&format!("{output}\n"));
        return Ok(ExitCode::SUCCESS);
    }

    print(&format!("Plan {name}. {}\n", printable.purpose));
    print_steps(&printable);
    match last_run {
        Err(error) => print(&format!("\nIts last run is unknown: {error}\n")),
        Ok(None) => print("\nIt has never run\n"),
        Ok(Some(run)) => print_run(&run),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_steps(plan: &PrintablePlan) {
    for (number, step) in (1..).zip(&plan.steps) {
        print(&format!("{number:>3}. {}\n", step.description));
        for (label, command) in
            [("", &step.command), ("done if: ", &step.done_check_command), ("undo: ", &step.undo_command)]
        {
            if let Some(command) = command {
                print(&format!("       {label}{command}\n"));
            }
        }
    }
}

fn print_run(run: &PlanRun) {
    print(&format!(
        "\nRun {}, started at {} by {} ({})\n",
        run.number,
        format_utc_ms(run.began_ms),
        run.ordered_by,
        run.reason
    ));
    for (index, step) in run.steps.iter().enumerate() {
        print(&plans::format_step(index, step));
    }
    print(&format!("{}\n", run.summary()));
}
