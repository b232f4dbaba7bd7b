//! The transactions of `pgbench` with two copies that Palisade keeps, beside the same replication that is set up by hand.

use super::bench::{format_geometric_mean, in_alternating_order, mean};
use super::databases::{RECOVERY_TIMEOUT, SETUP_SCRIPT, folder, start_lab};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, shell};

/// In the folder of the database's hosts.
const BY_HAND: &str = "by-hand";
const FILL: &str =
    "runuser -u postgres -- sh -c 'pgbench --initialize --quiet --scale 4 && psql -c checkpoint'";
const RUN: &str = "runuser -u postgres -- pgbench --client 4 --transactions 100";
/// Each side has so many runs in a turn. They are short and alternate, because the speed of a virtual machine changes within seconds.
const RUNS: usize = 80;
const IS_SYNCHRONOUS: &str =
    "runuser -u postgres -- psql -Atc 'select sync_state from pg_stat_replication' | grep -x sync";

/// Measures both in so many turns, each time on new hosts.
///
/// # Errors
/// A database did not come up, or its writes did not wait for the standby.
pub fn run(turns: usize) -> Result<()> {
    let mut ratios = Vec::new();
    println!("{:>12} {:>12} {:>8}", "Palisade", "by hand", "ratio");
    for turn in 0..turns {
        // Without the lab's own clients, which the other side does not have.
        let (kept, by_hand) = in_alternating_order(turn, || fill(start_lab(None)?.0), || fill(by_hand()?))?;
        let pair = |run| {
            in_alternating_order(run, || transactions_a_second(&kept), || transactions_a_second(&by_hand))
        };
        let pairs = (0..RUNS).map(pair).collect::<Result<Vec<_>>>()?;
        [kept, by_hand].iter().try_for_each(|lab| lab.run_shell("a", IS_SYNCHRONOUS))?;
        let (kept, by_hand) = (mean(pairs.iter().map(|pair| pair.0)), mean(pairs.iter().map(|pair| pair.1)));
        println!("{kept:>12.0} {by_hand:>12.0} {:>8.3}", kept / by_hand);
        ratios.extend(pairs.iter().map(|(kept, by_hand)| kept / by_hand));
    }
    println!("geometric mean of all ratios: {}", format_geometric_mean(&ratios));
    Ok(())
}

/// The hosts without their agents.
fn by_hand() -> Result<Lab> {
    let mut hardware = LabHardware::read(&folder().join("hardware.toml"))?;
    hardware.workload.clear();
    let lab = Lab::build(&hardware)?;
    lab.wait_until(RECOVERY_TIMEOUT, "the agents", |lab| {
        lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, "palisade status"))
    })?;
    for host in &lab.hardware.hosts {
        lab.set_agent_running(host, false)?;
    }
    for script in [SETUP_SCRIPT, BY_HAND] {
        let script = shell::read(&folder().join(script))?;
        ["a", "b"].into_iter().try_for_each(|host| lab.run_shell(host, &script))?;
    }
    Ok(lab)
}

/// Gives the database pgbench's tables, once its writes wait for the standby.
fn fill(lab: Lab) -> Result<Lab> {
    lab.wait_until(RECOVERY_TIMEOUT, "a synchronous standby", |lab| lab.run_shell("a", IS_SYNCHRONOUS))?;
    lab.run_shell("a", FILL)?;
    Ok(lab)
}

fn transactions_a_second(lab: &Lab) -> Result<f64> {
    let told = lab.shell_output("a", RUN)?.text;
    let rate = told.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.context(&told)
}
