//! The command line. `palisade agent` runs the agent; all other commands are for operators.

#[macro_use]
mod command;

mod backups;
mod bmc_login;
mod certificates;
mod changed_parts;
mod commands;
mod config_change;
mod containers;
mod database_unit;
mod draft;
mod drills;
mod effect;
mod facts;
mod failback;
mod failover;
mod fence_paths;
mod files;
mod generated_config;
mod generation;
mod guests;
mod hand_back;
mod help;
mod host_cleanup;
mod host_names;
mod host_watchdog;
mod hosts;
mod incidents;
mod keepers;
mod keys;
mod losses;
mod membership;
mod objections;
mod orders;
mod own_data;
mod pacemaker;
mod parcel;
mod plans;
mod port_probe;
mod records;
mod report;
mod restore;
mod service_release;
mod services;
mod shadow_mode;
mod signature;
mod socket;
mod staged;
mod starts;
mod status_report;
mod suggestion;
mod tasks;
mod terminal;
mod this_host;
mod time;
mod witness_host;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

/// Runs the command that was typed.
#[must_use]
pub fn main() -> ExitCode {
    palisade_os::disable_core_dumps();
    let kept = keepers::run(&std::env::args_os().skip(1).collect::<Vec<_>>());
    kept.map_or_else(run_command, |kept| Ok(kept?)).unwrap_or_else(|failure| {
        // Nobody may be left to read it, as when the agent that started this program has ended.
        drop(writeln!(std::io::stderr(), "palisade: {}", failure.message));
        ExitCode::from(failure.status)
    })
}

fn run_command() -> command::Ended {
    let parsed = help::by_task(commands::Line::command()).try_get_matches();
    let line =
        parsed.and_then(|matches| commands::Line::from_arg_matches(&matches)).unwrap_or_else(|error| {
            let typed: Vec<String> = std::env::args().skip(1).collect();
            suggestion::suggested(error, commands::Line::command(), &typed).exit()
        });
    line.command.run()
}
