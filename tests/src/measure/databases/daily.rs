//! Measurements of daily work: a large load over a slow link, and a minor upgrade under `pgbench`.

use std::time::{Duration, Instant};

use super::administrator::{self, IN_BACKGROUND, ROWS_PER_MIB};
use super::{ADDRESS, WELL, begin, begin_with_large_disks, promise, return_all, roles, story};
use crate::lab::trouble::{Context, Result, Trouble};
use crate::lab::writers::Writers;
use crate::lab::{Lab, clock_ms, wait};

/// The heartbeats and the clients share this link with the WAL.
const SLOW_LINK: &str = "tc qdisc add dev eth1 root tbf rate 100mbit burst 256k latency 20ms";
/// Three times what a MiB needs on this link.
const TIME_PER_MIB: Duration = Duration::from_millis(250);
/// Under load, a commit can take almost so long by itself.
const GAP_MS: u64 = 500;
/// The one gap of a switchover.
const LONGEST_GAP_MS: u64 = 2000;

/// Loads so many MiB in one transaction over a link of 100 Mbit/s. Then the primary's host dies.
///
/// # Errors
/// The standby did not count at some moment, or did not take over as promised.
pub fn load(mib: u64) -> Result<()> {
    let (lab, writers) = begin_with_large_disks(None)?;
    load_on(&lab, &writers, mib).map_err(|trouble| Trouble::new(format!("{trouble}\n{}", story(&lab))))
}

fn load_on(lab: &Lab, writers: &Writers, mib: u64) -> Result<()> {
    let (primary, standby) = roles(lab)?;
    lab.shell(&primary, SLOW_LINK)?;
    let begun = clock_ms();
    let rows = administrator::rows(mib.saturating_mul(ROWS_PER_MIB));
    let load = format!("runuser -u postgres -- psql -Xc 'create table loaded as {rows}' >/srv/load 2>&1");
    lab.shell(&primary, &format!("({load}; touch /srv/loaded) {IN_BACKGROUND}"))?;
    let end = Instant::now() + WELL + TIME_PER_MIB * u32::try_from(mib).during("the size of the load")?;
    let (mut looks, mut promised) = (0, Ok(None));
    let has_ended = wait::until_slow(end, || {
        let is_loaded = lab.dir.join("shared/loaded").exists();
        (looks, promised) = (looks + 1, promise::promised(lab, &standby, &standby));
        is_loaded || !matches!(promised, Ok(Some(_)))
    });
    let took = clock_ms() - begun;
    let promised = promised?.during(format!("a `yes` for the standby after {took} ms of the load"))?;
    has_ended.then_some(()).during(format!("the end of the load after {took} ms"))?;
    lab.shell(&primary, "cat /srv/load && grep -q '^SELECT' /srv/load")?;
    // Between two looks, too.
    let journal = lab.journal(&primary)?;
    if let Some(line) = journal.iter().find(|line| line.boot_ms > begun && line.text().contains("left_out")) {
        return Err(Trouble::new(format!("the standby was left out: {}", line.text())));
    }
    let gap = writers.longest_gap_ms(begun);
    println!(
        "{mib} MiB in {took} ms. The standby counted at all {looks} looks. Other clients waited up to {gap} ms"
    );
    let takeover = promise::take_over(lab, writers, &primary, promised)?;
    println!("takeover after the load in {takeover} ms of {promised:?}, with all {} rows", writers.check()?);
    let count = "runuser -u postgres -- psql -XAtc 'select count(*) from loaded'";
    lab.shell(&standby, &format!("test \"$({count})\" = {}", mib * ROWS_PER_MIB))
}

/// Replaces the program on both hosts and runs `palisade copy restart` so many times, while `pgbench` runs.
///
/// # Errors
/// Clients met more than one gap or a long one, a server runs the previous program, or an acknowledged row is missing.
pub fn restarts(times: usize) -> Result<()> {
    let (mut lab, writers) = begin(None)?;
    let restarted = restarts_on(&mut lab, &writers, times);
    let missed = restarted.map_err(|trouble| Trouble::new(format!("{trouble}\n{}", story(&lab))))?;
    if missed > 0 {
        return Err(Trouble::new(format!(
            "{missed} of {times} restarts had more than one gap, or one of more than {LONGEST_GAP_MS} ms"
        )));
    }
    Ok(())
}

/// Returns how many restarts have kept the clients waiting too long.
fn restarts_on(lab: &mut Lab, writers: &Writers, times: usize) -> Result<usize> {
    let pgbench = format!("pgbench --host {ADDRESS} --username client");
    lab.shell("a", &format!("{pgbench} --initialize --quiet --scale 4 postgres"))?;
    // It ends when it loses its connections. If it awaits an answer when the address moves, only a keepalive tells it so.
    let database = "'dbname=postgres connect_timeout=2 keepalives_idle=1 keepalives_interval=1'";
    let again =
        format!("while :; do {pgbench} --no-vacuum --client 4 --time 3600 {database}; sleep 0.1; done");
    lab.shell("a", &format!("{again} {IN_BACKGROUND}"))?;
    let mut missed = 0;
    for _ in 0..times {
        let (primary, _) = return_all(lab, writers)?;
        await_pgbench(lab, &primary)?;
        let begun = clock_ms();
        administrator::upgrade(lab, &primary)?;
        let took = clock_ms() - begun;
        return_all(lab, writers)?;
        let (gaps, longest) = (writers.gaps_ms(begun, GAP_MS), writers.longest_gap_ms(begun));
        let rows = writers.check()?;
        println!(
            "restart in {took} ms: longest gap {longest} ms, gaps above {GAP_MS} ms: {gaps:?}, {rows} rows"
        );
        missed += usize::from(gaps.len() > 1 || longest > LONGEST_GAP_MS);
    }
    Ok(missed)
}

/// Waits until `pgbench` has written enough for a checkpoint to have work.
fn await_pgbench(lab: &Lab, primary: &str) -> Result<()> {
    let recent = "select count(*) > 1000 from pgbench_history where mtime > pg_postmaster_start_time() and mtime > now() - '20 s'::interval";
    let has_written = format!("runuser -u postgres -- psql -XAtc \"{recent}\" | grep -x t");
    let is_busy = wait::until_slow(Instant::now() + WELL, || lab.shell(primary, &has_written).is_ok());
    is_busy.then_some(()).during("transactions of pgbench")
}
