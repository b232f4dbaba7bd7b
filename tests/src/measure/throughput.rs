//! Compares `pgbench` throughput on a database that Palisade replicates with the same synchronous replication
//! set up by hand.

use super::bench::{format_geometric_mean, in_alternating_order, mean};
use super::databases::{RECOVERY_TIMEOUT, SETUP_SCRIPT, folder, start_lab};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, shell};

/// The name of the script in [`folder`] that sets up replication without Palisade.
const MANUAL_SETUP_SCRIPT: &str = "by-hand";
const INITIALIZE_COMMAND: &str =
    "runuser -u postgres -- sh -c 'pgbench --initialize --quiet --scale 4 && psql -c checkpoint'";
const PGBENCH_COMMAND: &str = "runuser -u postgres -- pgbench --client 4 --transactions 100";
/// Runs are short and alternate between the two setups, because the speed of a virtual machine changes within
/// seconds.
const RUNS_PER_TURN: usize = 80;
const IS_SYNCHRONOUS_COMMAND: &str =
    "runuser -u postgres -- psql -Atc 'select sync_state from pg_stat_replication' | grep -x sync";

/// Compares the two setups `turns` times, each time on new hosts.
///
/// # Errors
/// A database did not come up, or its writes did not wait for the standby.
pub fn run(turns: usize) -> Result<()> {
    let mut ratios = Vec::new();
    println!("{:>12} {:>12} {:>8}", "Palisade", "by hand", "ratio");
    for turn in 0..turns {
        // Drop the lab's own database clients, because the manual setup has none.
        let (managed, manual) = in_alternating_order(
            turn,
            || initialize_pgbench(start_lab(None)?.0),
            || initialize_pgbench(start_manual_lab()?),
        )?;
        let pair = |run| {
            in_alternating_order(
                run,
                || transactions_per_second(&managed),
                || transactions_per_second(&manual),
            )
        };
        let pairs = (0..RUNS_PER_TURN).map(pair).collect::<Result<Vec<_>>>()?;
        [managed, manual].iter().try_for_each(|lab| lab.run_shell("a", IS_SYNCHRONOUS_COMMAND))?;
        let (managed, manual) =
            (mean(pairs.iter().map(|pair| pair.0)), mean(pairs.iter().map(|pair| pair.1)));
        println!("{managed:>12.0} {manual:>12.0} {:>8.3}", managed / manual);
        ratios.extend(pairs.iter().map(|(managed, manual)| managed / manual));
    }
    println!("geometric mean of all ratios: {}", format_geometric_mean(&ratios));
    Ok(())
}

/// Starts the same hosts, stops their agents, and sets up replication by hand.
fn start_manual_lab() -> Result<Lab> {
    let mut hardware = LabHardware::read(&folder().join("hardware.toml"))?;
    hardware.workload.clear();
    let lab = Lab::build(&hardware)?;
    lab.wait_until(RECOVERY_TIMEOUT, "the agents", |lab| {
        lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, "palisade status"))
    })?;
    for host in &lab.hardware.hosts {
        lab.set_agent_running(host, false)?;
    }
    for script in [SETUP_SCRIPT, MANUAL_SETUP_SCRIPT] {
        let script = shell::read(&folder().join(script))?;
        ["a", "b"].into_iter().try_for_each(|host| lab.run_shell(host, &script))?;
    }
    Ok(lab)
}

/// Waits for a synchronous standby, and creates the tables of `pgbench`.
fn initialize_pgbench(lab: Lab) -> Result<Lab> {
    lab.wait_until(RECOVERY_TIMEOUT, "a synchronous standby", |lab| {
        lab.run_shell("a", IS_SYNCHRONOUS_COMMAND)
    })?;
    lab.run_shell("a", INITIALIZE_COMMAND)?;
    Ok(lab)
}

fn transactions_per_second(lab: &Lab) -> Result<f64> {
    let output = lab.shell_output("a", PGBENCH_COMMAND)?.text;
    let rate = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.context(&output)
}
