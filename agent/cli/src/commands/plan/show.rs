//! `palisade plan show`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use palisade_client::plans::{PlanRun, PrintablePlan};
use palisade_client::time::{format_utc_ms, now_ms};
use palisade_jobs::{notes, plan};

use crate::command::{CommandResult, print, write_new_file};
use crate::plans;

/// Show the steps of a plan with the commands that do them by hand, and its last run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// Print JSON.
    #[arg(long, conflicts_with = "html")]
    json: bool,
    /// Write the plan into this file, as a page to print.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub(crate) fn run(Options { name, json, html }: &Options) -> CommandResult {
    let (cluster, plan) = plans::find_plan(name)?;
    let text = PrintablePlan::from(&plan);
    if let Some(path) = html {
        write_new_file(
            path,
            palisade_web::printable::render_plan(&cluster.name, &text, &format_utc_ms(now_ms())).as_bytes(),
        )?;
        print(&format!("Wrote {}. Open it in a browser to print it\n", path.display()));
        return Ok(ExitCode::SUCCESS);
    }
    let run = notes::read::<PlanRun>(&plan::note_name(name));
    if *json {
        let question = run.as_ref().ok().and_then(|run| run.as_ref()?.question());
        let all = serde_json::json!({ "name": text.name, "about": text.purpose, "steps": text.steps, "asks_time": text.asks_restore_time, "question": question, "last_run": run? });
        print(&format!("{all}\n"));
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("Plan {name}. {}\n", text.purpose));
    for (number, step) in (1..).zip(&text.steps) {
        print(&format!("{number:>3}. {}\n", step.description));
        for (what, command) in
            [("", &step.command), ("done if: ", &step.done_check_command), ("undo: ", &step.undo_command)]
        {
            command.iter().for_each(|command| print(&format!("       {what}{command}\n")));
        }
    }
    match run {
        Err(why) => print(&format!("\nIts last run is unknown: {why}\n")),
        Ok(None) => print("\nIt has never run\n"),
        Ok(Some(run)) => {
            print(&format!(
                "\nRun {}, begun at {} by {} ({})\n",
                run.number,
                format_utc_ms(run.began_ms),
                run.ordered_by,
                run.reason
            ));
            run.steps.iter().enumerate().for_each(|(at, step)| print(&plans::format_step(at, step)));
            print(&format!("{}\n", run.summary()));
        }
    }
    Ok(ExitCode::SUCCESS)
}
