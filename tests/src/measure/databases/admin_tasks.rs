//! Measures two routine database tasks: a bulk load over a slow link, and a minor upgrade while `pgbench`
//! runs.

use std::time::{Duration, Instant};

use super::administrator::{self, BACKGROUND_SUFFIX, ROWS_PER_MIB};
use super::{
    ADDRESS, RECOVERY_TIMEOUT, diagnostics, primary_and_standby, repair_all, start_lab,
    start_lab_with_large_disks, takeover_promise,
};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, wait};

/// Limits a host's link to 100 Mbit/s. Heartbeats, clients and WAL replication all share that link.
const THROTTLE_LINK_COMMAND: &str = "tc qdisc add dev eth1 root tbf rate 100mbit burst 256k latency 20ms";
/// The time allowed for each MiB, which is three times its transfer time on the throttled link.
const TIME_PER_MIB: Duration = Duration::from_millis(250);
/// A pause in commits counts as a gap only above this length. Under load, a normal commit can take almost as
/// long.
const GAP_THRESHOLD_MS: u64 = 500;
/// The limit for the single gap that a switchover may cause.
const LONGEST_GAP_MS: u64 = 2000;

/// Loads `mib` MiB in one transaction over a 100 Mbit/s link, and then crashes the primary's host.
///
/// # Errors
/// The standby was not ready to take over throughout the load, or took longer to do so than announced.
pub fn measure_bulk_load(mib: u64) -> Result<()> {
    let (lab, writers) = start_lab_with_large_disks(None)?;
    run_bulk_load(&lab, &writers, mib)
        .map_err(|error| LabError::new(format!("{error}\n{}", diagnostics(&lab))))
}

fn run_bulk_load(lab: &Lab, writers: &DatabaseWriters, mib: u64) -> Result<()> {
    let (primary, standby) = primary_and_standby(lab)?;
    lab.run_shell(&primary, THROTTLE_LINK_COMMAND)?;
    let started_at = clock_ms();
    let rows = administrator::rows_query(mib.saturating_mul(ROWS_PER_MIB));
    let load = format!("runuser -u postgres -- psql -Xc 'create table loaded as {rows}' >/srv/load 2>&1");
    lab.run_shell(&primary, &format!("({load}; touch /srv/loaded) {BACKGROUND_SUFFIX}"))?;
    let deadline = Instant::now()
        + RECOVERY_TIMEOUT
        + TIME_PER_MIB * u32::try_from(mib).context("the size of the load")?;
    let (mut poll_count, mut promised) = (0, Ok(None));
    let has_ended = wait::poll_slowly(deadline, || {
        let is_loaded = lab.dir.join("shared/loaded").exists();
        (poll_count, promised) =
            (poll_count + 1, takeover_promise::promised_takeover_time(lab, &standby, &standby));
        is_loaded || !matches!(promised, Ok(Some(_)))
    });
    let duration_ms = clock_ms() - started_at;
    let promised =
        promised?.context(format!("a `yes` for the standby after {duration_ms} ms of the load"))?;
    has_ended.then_some(()).context(format!("the end of the load after {duration_ms} ms"))?;
    lab.run_shell(&primary, "cat /srv/load && grep -q '^SELECT' /srv/load")?;
    // The journal shows whether the standby fell out of sync between two polls.
    let journal = lab.journal(&primary)?;
    if let Some(line) =
        journal.iter().find(|line| line.boot_ms > started_at && line.text().contains("left_out"))
    {
        return Err(LabError::new(format!("the standby was left out: {}", line.text())));
    }
    let gap = writers.longest_gap_ms(started_at);
    println!(
        "{mib} MiB in {duration_ms} ms. The standby counted at all {poll_count} looks. Other clients waited up to {gap} ms"
    );
    let takeover = takeover_promise::measure_takeover(lab, writers, &primary, promised)?;
    println!(
        "takeover after the load in {takeover} ms of {promised:?}, with all {} rows",
        writers.check_no_rows_lost()?
    );
    let count = "runuser -u postgres -- psql -XAtc 'select count(*) from loaded'";
    lab.run_shell(&standby, &format!("test \"$({count})\" = {}", mib * ROWS_PER_MIB))
}

/// Replaces the PostgreSQL executable on both hosts and runs `palisade copy restart`, `times` times, while
/// `pgbench` runs.
///
/// # Errors
/// Clients saw more than one gap or a long one, a server still runs the old executable, or an acknowledged
/// row is missing.
pub fn measure_restarts(times: usize) -> Result<()> {
    let (mut lab, writers) = start_lab(None)?;
    let result = run_restarts(&mut lab, &writers, times);
    let slow_restarts = result.map_err(|error| LabError::new(format!("{error}\n{}", diagnostics(&lab))))?;
    if slow_restarts > 0 {
        return Err(LabError::new(format!(
            "{slow_restarts} of {times} restarts had more than one gap, or one of more than {LONGEST_GAP_MS} ms"
        )));
    }
    Ok(())
}

/// Returns how many restarts have kept the clients waiting too long.
fn run_restarts(lab: &mut Lab, writers: &DatabaseWriters, times: usize) -> Result<usize> {
    let pgbench = format!("pgbench --host {ADDRESS} --username client");
    lab.run_shell("a", &format!("{pgbench} --initialize --quiet --scale 4 postgres"))?;
    // `pgbench` exits when it loses its connections, so run it in a loop. It needs keepalives to notice the
    // loss if the address moves while it waits for a reply.
    let database = "'dbname=postgres connect_timeout=2 keepalives_idle=1 keepalives_interval=1'";
    let pgbench_loop =
        format!("while :; do {pgbench} --no-vacuum --client 4 --time 3600 {database}; sleep 0.1; done");
    lab.run_shell("a", &format!("{pgbench_loop} {BACKGROUND_SUFFIX}"))?;
    let mut slow_restarts = 0;
    for _ in 0..times {
        let (primary, _) = repair_all(lab, writers)?;
        await_pgbench(lab, &primary)?;
        let started_at = clock_ms();
        administrator::upgrade(lab, &primary)?;
        let duration_ms = clock_ms() - started_at;
        repair_all(lab, writers)?;
        let (gaps, longest) =
            (writers.gaps_ms(started_at, GAP_THRESHOLD_MS), writers.longest_gap_ms(started_at));
        let rows = writers.check_no_rows_lost()?;
        println!(
            "restart in {duration_ms} ms: longest gap {longest} ms, gaps above {GAP_THRESHOLD_MS} ms: {gaps:?}, {rows} rows"
        );
        slow_restarts += usize::from(gaps.len() > 1 || longest > LONGEST_GAP_MS);
    }
    Ok(slow_restarts)
}

/// Waits until `pgbench` has written enough that a checkpoint has dirty pages to flush.
fn await_pgbench(lab: &Lab, primary: &str) -> Result<()> {
    let recent = "select count(*) > 1000 from pgbench_history where mtime > pg_postmaster_start_time() and mtime > now() - '20 s'::interval";
    let has_written = format!("runuser -u postgres -- psql -XAtc \"{recent}\" | grep -x t");
    let is_busy =
        wait::poll_slowly(Instant::now() + RECOVERY_TIMEOUT, || lab.run_shell(primary, &has_written).is_ok());
    is_busy.then_some(()).context("transactions of pgbench")
}
