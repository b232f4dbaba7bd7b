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

/// The steps of a major upgrade of PostgreSQL. `palisade plan run upgrade-WORKLOAD` runs them in their order.
///
/// The previous data stays on every host, until you drop it. The steps need ssh to all hosts.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Check all hosts, create an empty cluster of the new version on each, and run `pg_upgrade --check`. The workload goes on.
    Prepare {
        /// The workload's name in the configuration.
        workload: String,
        /// The new major version. By default, the one that was prepared before, or the newest one on this host.
        #[arg(long, value_name = "VERSION")]
        to: Option<u32>,
    },
    /// Name the new cluster in cluster.toml on all hosts. The workload must be stopped.
    Switch {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Copy the data of the last primary to the new version with pg_upgrade. Afterwards, the workload can start.
    Convert {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Let pgBackRest take the WAL and the backups of the version that runs now.
    Stanza {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Gather statistics, wait until the other replicas are in sync, and name the previous clusters.
    Finish {
        /// The workload's name in the configuration.
        workload: String,
    },
    /// Name the previous cluster in cluster.toml again. The workload must be stopped.
    Back {
        /// The workload's name in the configuration.
        workload: String,
        /// Go back although the new version has been started. All writes since the upgrade are lost.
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
