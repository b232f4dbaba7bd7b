//! `palisade replica upgrade`: the individual steps of a major upgrade of PostgreSQL.
//!
//! The runbook `upgrade-WORKLOAD` calls these subcommands in order. [`steps`] checks the preconditions of
//! each step and coordinates the hosts. The work on each host is done by `palisade_replication::upgrade`.

mod database;
mod steps;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use database::DatabaseToUpgrade;

use crate::command::{CommandResult, print};

/// Run one step of a major PostgreSQL upgrade.
///
/// To run all steps in order, use `palisade plan run upgrade-WORKLOAD`. The old data is kept on every host
/// until you drop it. The steps need ssh access to all hosts.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Create an empty cluster of the new version on each host, and run `pg_upgrade --check`.
    ///
    /// All hosts are checked first. The workload keeps running.
    Prepare {
        /// The workload's name in the configuration.
        workload: String,
        /// The new major version. Defaults to the version that was last prepared, or else the newest one on
        /// this host.
        #[arg(long, value_name = "VERSION")]
        to: Option<u32>,
    },
    /// Switch cluster.toml to the new PostgreSQL cluster. The workload must be stopped.
    Switch {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Convert the last primary's data with pg_upgrade, so that the workload can start.
    Convert {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Upgrade the pgBackRest stanza, so that it accepts WAL and backups from the running version.
    Stanza {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Gather statistics, wait until the standbys are in sync, and list the old clusters.
    Finish {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Switch cluster.toml back to the old PostgreSQL cluster. The workload must be stopped.
    Back {
        /// The workload's name in the configuration.
        workload: String,
        /// Roll back even if the new version has been started. All writes since the upgrade are lost.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Remove the clusters that `prepare` has created, if they were never started.
    Discard {
        /// The workload's name in the configuration.
        workload: String,
    },
}

pub(crate) fn run(Options { step }: &Options) -> CommandResult {
    let summary = match step {
        Step::Prepare { workload, to } => DatabaseToUpgrade::find(workload)?.prepare(*to),
        Step::Switch { workload } => DatabaseToUpgrade::find(workload)?.switch(),
        Step::Convert { workload } => DatabaseToUpgrade::find(workload)?.convert(),
        Step::Stanza { workload } => DatabaseToUpgrade::find(workload)?.upgrade_stanza(),
        Step::Finish { workload } => DatabaseToUpgrade::find(workload)?.finish(),
        Step::Back { workload, accept_loss } => DatabaseToUpgrade::find(workload)?.roll_back(*accept_loss),
        Step::Discard { workload } => DatabaseToUpgrade::find(workload)?.discard(),
    };
    print(&format!("{}\n", summary?));
    Ok(ExitCode::SUCCESS)
}
