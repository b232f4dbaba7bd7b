//! The transactions of `pgbench` with two copies that Palisade keeps, beside the same replication that is set up by hand.

use super::bench::median;
use super::databases::{SET_UP, WELL, begin, folder};
use crate::lab::hardware::Hardware;
use crate::lab::trouble::{Context, Result};
use crate::lab::{Lab, shell};

/// In the folder of the database's hosts.
const BY_HAND: &str = "by-hand";
const FILL: &str =
    "runuser -u postgres -- sh -c 'pgbench --initialize --quiet --scale 4 && psql -c checkpoint'";
const RUN: &str = "runuser -u postgres -- pgbench --client 4 --time 3";
/// The median of so many runs counts for a turn, so that a short disturbance does not.
const RUNS: usize = 5;
const IS_SYNCHRONOUS: &str =
    "runuser -u postgres -- psql -Atc 'select sync_state from pg_stat_replication' | grep -x sync";

/// Measures both in so many turns, each time on new hosts.
///
/// # Errors
/// A database did not come up, or its writes did not wait for the standby.
pub fn run(turns: usize) -> Result<()> {
    let mut ratios = Vec::new();
    println!("{:>12} {:>12} {:>8}", "Palisade", "by hand", "ratio");
    for _ in 0..turns {
        // Without the lab's own clients, which the other side does not have.
        let kept = transactions_a_second(&begin().map(|(lab, _)| lab)?)?;
        let by_hand = transactions_a_second(&by_hand()?)?;
        println!("{kept:>12.0} {by_hand:>12.0} {:>8.3}", kept / by_hand);
        ratios.push(kept / by_hand);
    }
    ratios.sort_by(f64::total_cmp);
    println!("median of the ratios: {:.3}", median(&ratios).unwrap_or(0.0));
    Ok(())
}

/// The same hosts without their agents.
fn by_hand() -> Result<Lab> {
    let mut hardware = Hardware::read(&folder().join("hardware.toml"))?;
    hardware.workload.clear();
    let lab = Lab::build(&hardware)?;
    lab.wait_until(WELL, "the agents", |lab| {
        lab.hardware.hosts.iter().try_for_each(|host| lab.shell(host, "palisade status"))
    })?;
    for host in &lab.hardware.hosts {
        lab.want_agent(host, false)?;
    }
    for script in [SET_UP, BY_HAND] {
        let script = shell::read(&folder().join(script))?;
        ["a", "b"].into_iter().try_for_each(|host| lab.shell(host, &script))?;
    }
    Ok(lab)
}

fn transactions_a_second(lab: &Lab) -> Result<f64> {
    lab.wait_until(WELL, "a synchronous standby", |lab| lab.shell("a", IS_SYNCHRONOUS))?;
    lab.shell("a", FILL)?;
    let run = |_| {
        let told = lab.told("a", RUN)?.text;
        let rate = told.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.during(&told)
    };
    let mut rates = (0..RUNS).map(run).collect::<Result<Vec<f64>>>()?;
    lab.shell("a", IS_SYNCHRONOUS)?;
    rates.sort_by(f64::total_cmp);
    median(&rates).during("a run of pgbench")
}
