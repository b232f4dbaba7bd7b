//! The command line. `palisade agent` runs the agent; all other commands are for operators.

#[macro_use]
mod command;

mod agent_socket;
mod backups;
mod bmc_login;
mod certificates;
mod changed_parts;
mod command_suggestion;
mod commands;
mod config_change;
mod config_checks;
mod config_files;
mod containers;
mod data_generation;
mod database_unit;
mod draft;
mod drills;
mod failback;
mod failover;
mod fence_path_checks;
mod file_bundle;
mod generated_config;
mod guests;
mod hand_back;
mod help;
mod host_cleanup;
mod host_facts;
mod host_names;
mod host_watchdog;
mod hosts;
mod incidents;
mod internal_commands;
mod keepers;
mod keys;
mod local_data;
mod membership;
mod order_effect;
mod orders;
mod pacemaker;
mod plans;
mod port_probe;
mod protection_losses;
mod record_listing;
mod remote_tasks;
mod restore;
mod running_restores;
mod service_hand_back;
mod service_release;
mod shadow_mode;
mod signature;
mod staged_files;
mod start_checks;
mod status_report;
mod support_report;
mod terminal;
mod this_host;
mod time;
mod witness_host;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

/// Runs the command that the process's arguments select, and returns its exit status.
pub fn main() -> ExitCode {
    palisade_os::disable_core_dumps();

    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let result = match internal_commands::run(&arguments) {
        Some(result) => result.map_err(command::CommandError::from),
        None if help::asks_for_all_commands(&arguments) => {
            command::print(&help::all_commands_page());
            Ok(ExitCode::SUCCESS)
        }
        None => run_command(),
    };
    result.unwrap_or_else(|error| {
        // `eprintln!` would panic if standard error is closed, for example because the agent that started
        // this process has exited.
        drop(writeln!(std::io::stderr(), "palisade: {}", error.message));
        ExitCode::from(error.exit_status)
    })
}

fn run_command() -> command::CommandResult {
    let matches = help::parser().try_get_matches();
    match matches.and_then(|matches| commands::CommandLine::from_arg_matches(&matches)) {
        Ok(command_line) => command_line.command.run(),
        Err(error) => {
            let arguments: Vec<String> = std::env::args().skip(1).collect();
            command_suggestion::add_suggestions(error, commands::CommandLine::command(), &arguments).exit()
        }
    }
}
