//! The job `drill-writes`: inserts numbered rows into each replicated PostgreSQL database during a drill.
//! This shows how many acknowledged writes are lost, and for how long writes are blocked.
//!
//! The primary's host creates the table. The rows are written by a host that survives the fault and has a
//! replica, because such a host has the replication login. That host always writes to the current primary. At
//! the end, it counts the rows and drops the table. The hosts coordinate through a [`TestWritesStage`] in the
//! drill's replicated state (its *note*).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::drills::{Drill, TestWritesStage, WriteCounts};
use palisade_config::{Cluster, PartKind, Workload};
use palisade_os::program::{TimeLimit, output};
use palisade_os::time::duration_ms;
use palisade_os::wait;
use palisade_postgres::files::REPLICATION_PASSWORD_FILE;
use palisade_postgres::{PgCluster as Database, REPLICATION_ROLE};

use super::attempts::STEADY_MS;
use super::{read_drill, update_drill};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{agent, truncate_line};

/// The table is in the database `postgres`.
const TABLE: &str = "public.palisade_drill";
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A gap between two acknowledgements is an outage if it exceeds both this and three times the longest gap
/// during the warm-up writes.
const MIN_OUTAGE_MS: u64 = 250;
/// The number of warm-up writes before the fault, which show that the login works and how long a write
/// normally takes.
const WARM_UP_WRITES: usize = 10;
/// How long writes may take to succeed, both before the fault and after it.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const QUERY_TIME_LIMIT: TimeLimit = TimeLimit::After(Duration::from_secs(10));

/// The row number of an acknowledged write, and the ms from the start of the writes until its
/// acknowledgement.
type Acknowledgement = (u64, u64);

/// The host on which a database's primary runs or is starting.
struct Primary {
    host: String,
    is_local: bool,
}

pub(super) fn database(workload: &Workload) -> Option<Database> {
    workload.parts.iter().find_map(|part| {
        let PartKind::Postgres(part) = &part.kind else { return None };
        Some(Database { version: part.version, name: part.name.clone() })
    })
}

pub(super) struct DrillWritesJob {
    pub(super) cluster: Cluster,
    pub(super) drill_number: u32,
}

impl Job for DrillWritesJob {
    fn name(&self) -> &str {
        "drill-writes"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(25 * 3600)
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        !self.local_tasks().is_empty()
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        std::thread::scope(|scope| {
            let mut threads = BTreeMap::new();
            loop {
                threads.retain(|_, thread: &mut std::thread::ScopedJoinHandle<'_, ()>| !thread.is_finished());
                for (workload, stage) in self.local_tasks() {
                    threads
                        .entry(workload.id)
                        .or_insert_with(|| scope.spawn(move || self.perform_stage(workload, &stage)));
                }
                if threads.is_empty() {
                    return Ok("the drill's writes have ended".to_owned().into());
                }
                run.pause(POLL_INTERVAL)?;
            }
        })
    }
}

impl DrillWritesJob {
    /// Returns the databases whose next stage this host has to perform.
    fn local_tasks(&self) -> Vec<(&Workload, TestWritesStage)> {
        let (Ok(Drill { test_writes: writes, .. }), Ok(status)) =
            (read_drill(self.drill_number), agent::status())
        else {
            return Vec::new();
        };
        let tasks = writes.into_iter().filter(|(name, writes)| match writes.stage {
            TestWritesStage::Requested => {
                status.workload_named(name).and_then(|state| state.running_host()) == Some(&status.host)
            }
            TestWritesStage::Prepared => writes.writer_host == status.host,
            TestWritesStage::Writing
            | TestWritesStage::Stopping
            | TestWritesStage::Counted(_)
            | TestWritesStage::Failed(_) => false,
        });
        tasks.filter_map(|(name, writes)| Some((self.cluster.workload_named(&name)?, writes.stage))).collect()
    }

    fn perform_stage(&self, workload: &Workload, stage: &TestWritesStage) {
        let Some(database) = database(workload) else { return };
        let result = if *stage == TestWritesStage::Requested {
            create_table(&database).map(|()| TestWritesStage::Prepared)
        } else {
            self.write_and_count(&workload.name, &database).map(TestWritesStage::Counted)
        };
        let next_stage = result.unwrap_or_else(|error| TestWritesStage::Failed(truncate_line(&error, 200)));
        self.set_stage(&workload.name, &next_stage);
    }

    /// Records the stage of the writes to a database. A failure is ignored, because the host that leads the
    /// drill waits only a limited time for each stage.
    fn set_stage(&self, name: &str, stage: &TestWritesStage) {
        drop(update_drill(self.drill_number, |drill, _| {
            if let Some(writes) = drill.test_writes.get_mut(name) {
                writes.stage = stage.clone();
            }
            Ok(())
        }));
    }

    /// Writes until the leader says to stop and the writes are steady again. Then reads the stored rows,
    /// drops the table, and compares the rows with the acknowledgements.
    fn write_and_count(&self, name: &str, database: &Database) -> Result<WriteCounts, String> {
        let started_at = Instant::now();
        let mut acknowledged: Vec<Acknowledgement> = Vec::new();
        let mut session: Option<PsqlSession> = None;
        let mut number = 0;
        let mut note_checked_at = started_at;
        // Known once the warm-up writes have succeeded.
        let mut outage_threshold_ms = None;
        // Only the warm-up writes and the wait after the order to stop have a deadline.
        let mut deadline = Some(started_at + SETTLE_TIMEOUT);

        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            match session.as_mut().map(|session| session.write(&mut number)) {
                Some(Ok(())) => acknowledged.push((number, duration_ms(started_at.elapsed()))),
                // The write may be waiting for a lost standby. Reconnect only if the primary has moved.
                Some(Err(RecvTimeoutError::Timeout)) => {
                    session.take_if(|session| {
                        find_primary(name).is_some_and(|primary| primary.host != session.host)
                    });
                }
                Some(Err(RecvTimeoutError::Disconnected)) | None => {
                    session = find_primary(name).and_then(|primary| {
                        PsqlSession::open(self.psql_command(database, &primary).ok()?, primary.host)
                    });
                }
            }

            if outage_threshold_ms.is_none() && acknowledged.len() >= WARM_UP_WRITES {
                let longest_gap_ms = gaps(&acknowledged).map(|(_, gap_ms)| gap_ms).max().unwrap_or(0);
                outage_threshold_ms = Some(MIN_OUTAGE_MS.max(3 * longest_gap_ms));
                deadline = None;
                self.set_stage(name, &TestWritesStage::Writing);
                acknowledged.clear();
            }

            if let Some(outage_threshold_ms) = outage_threshold_ms
                && note_checked_at.elapsed() > POLL_INTERVAL
            {
                note_checked_at = Instant::now();
                // The note cannot be read while the agent restarts, which is no reason to stop.
                let stage = read_drill(self.drill_number)
                    .map(|mut drill| drill.test_writes.remove(name).map(|writes| writes.stage));
                if stage.is_ok_and(|stage| stage != Some(TestWritesStage::Writing)) {
                    deadline.get_or_insert(note_checked_at + SETTLE_TIMEOUT);
                }
                if deadline.is_some()
                    && is_steady(&acknowledged, outage_threshold_ms, duration_ms(started_at.elapsed()))
                {
                    break;
                }
            }
            wait::pause(WRITE_INTERVAL);
        }
        drop(session);

        let end_ms = duration_ms(started_at.elapsed());
        let primary = find_primary(name).ok_or("the database is not running on any host")?;
        let mut final_query = self.psql_command(database, &primary)?;
        final_query.args([
            "--command",
            "set synchronous_commit = local",
            "--command",
            &format!("select n from {TABLE}"),
        ]);
        let stored = run_query(final_query.args(["--command", &format!("drop table {TABLE}")]))?;
        let outage_threshold_ms =
            outage_threshold_ms.ok_or("the database did not acknowledge the first writes in time")?;
        let stored_numbers = stored.lines().filter_map(|line| line.parse().ok()).collect();
        Ok(count_writes(&acknowledged, &stored_numbers, outage_threshold_ms, end_ms))
    }

    /// Returns a `psql` that connects to the primary: through its socket if it is local, and otherwise with
    /// the replication login.
    fn psql_command(&self, database: &Database, primary: &Primary) -> Result<Command, String> {
        let (sockets, port) = database.socket()?;
        let mut psql = database.command("psql")?;
        psql.args(palisade_postgres::psql_options(&port.to_string()))
            .args(["--quiet", "--set=ON_ERROR_STOP=1"]);
        psql.env("PGAPPNAME", "palisade-drill").env("PGCONNECT_TIMEOUT", "3");
        if primary.is_local {
            psql.arg("--host").arg(sockets);
        } else {
            let link = self.cluster.host_named(&primary.host).and_then(|host| host.link_addresses.first());
            psql.args([
                "--username",
                REPLICATION_ROLE,
                "--host",
                &link.ok_or("the primary's host is unknown")?.ip().to_string(),
            ]);
            psql.env("PGPASSFILE", database.config_folder().join(REPLICATION_PASSWORD_FILE));
        }
        Ok(psql)
    }
}

fn find_primary(workload: &str) -> Option<Primary> {
    let status = agent::status().ok()?;
    let state = status.workload_named(workload)?;
    let host = state.claimed_on.first().map(String::as_str).or(state.running_host())?;
    Some(Primary { host: host.to_owned(), is_local: host == status.host })
}

/// Creates the table on the primary. Refuses if the database has logical replication, because replication to
/// a subscriber would stop at the first row of a table that the subscriber does not have.
fn create_table(database: &Database) -> Result<(), String> {
    let logical_replication = "select from pg_publication union all select from pg_replication_slots where database = current_database()";
    if run_query(&mut database.psql_command(&format!("select exists ({logical_replication})"))?)?.trim()
        != "f"
    {
        return Err("the database `postgres` has a publication or a logical slot, which would get the rows"
            .to_owned());
    }

    // A table left by an interrupted drill belongs to Palisade's own role, and may be dropped.
    let foreign_table = format!(
        "select from pg_class where oid = to_regclass('{TABLE}') and pg_get_userbyid(relowner) <> '{REPLICATION_ROLE}'"
    );
    if run_query(&mut database.psql_command(&format!("select exists ({foreign_table})"))?)?.trim() != "f" {
        return Err(format!(
            "the database `postgres` has a {TABLE} that does not belong to Palisade. Rename it"
        ));
    }

    let create = format!(
        "drop table if exists {TABLE}; create table {TABLE} (n bigint); alter table {TABLE} owner to {REPLICATION_ROLE}"
    );
    run_query(&mut database.psql_command(&create)?).map(drop)
}

fn run_query(psql: &mut Command) -> Result<String, String> {
    let exit = output(psql, QUERY_TIME_LIMIT)?;
    if exit.status.success() { Ok(exit.stdout) } else { Err(exit.stderr) }
}

/// A long-running `psql` that executes one write at a time.
struct PsqlSession {
    host: String,
    psql: Child,
    answers: Receiver<()>,
    is_write_pending: bool,
}

impl PsqlSession {
    fn open(mut psql: Command, host: String) -> Option<Self> {
        let mut psql =
            psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        let lines = BufReader::new(psql.stdout.take()?).lines();
        let (answer_sender, answers) = channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|_| answer_sender.send(())));
        Some(Self { host, psql, answers, is_write_pending: false })
    }

    /// Sends the next number unless a write is still pending, and waits briefly for the acknowledgement.
    /// `psql` prints the row only after the commit.
    fn write(&mut self, number: &mut u64) -> Result<(), RecvTimeoutError> {
        if !std::mem::replace(&mut self.is_write_pending, true) {
            *number += 1;
            let input = self.psql.stdin.as_mut().ok_or(RecvTimeoutError::Disconnected)?;
            let line = format!("insert into {TABLE} values ({number}) returning n;\n");
            input.write_all(line.as_bytes()).map_err(|_| RecvTimeoutError::Disconnected)?;
        }
        self.answers.recv_timeout(WRITE_INTERVAL * 2).inspect(|()| self.is_write_pending = false)
    }
}

impl Drop for PsqlSession {
    fn drop(&mut self) {
        drop(self.psql.kill());
        drop(self.psql.wait());
    }
}

/// Returns the time of each acknowledgement but the first, and the gap since the previous one.
fn gaps(acknowledged: &[Acknowledgement]) -> impl Iterator<Item = (u64, u64)> {
    acknowledged
        .iter()
        .zip(acknowledged.iter().skip(1))
        .map(|((_, previous_ms), (_, time_ms))| (*time_ms, time_ms - previous_ms))
}

/// Whether writes are being acknowledged, and the last outage ended at least [`STEADY_MS`] ago.
fn is_steady(acknowledged: &[Acknowledgement], outage_threshold_ms: u64, now_ms: u64) -> bool {
    acknowledged.last().is_some_and(|(_, last_ms)| now_ms - last_ms <= outage_threshold_ms)
        && gaps(acknowledged)
            .all(|(time_ms, gap_ms)| gap_ms <= outage_threshold_ms || now_ms - time_ms >= STEADY_MS)
}

fn count_writes(
    acknowledged: &[Acknowledgement],
    stored: &BTreeSet<u64>,
    outage_threshold_ms: u64,
    end_ms: u64,
) -> WriteCounts {
    let interval_ms = duration_ms(WRITE_INTERVAL);
    let lost_times_ms: Vec<u64> = acknowledged
        .iter()
        .filter(|(number, _)| !stored.contains(number))
        .map(|(_, time_ms)| *time_ms)
        .collect();
    let loss_window_ms = match (lost_times_ms.first(), lost_times_ms.last()) {
        (Some(first_ms), Some(last_ms)) => last_ms - first_ms + interval_ms,
        _ => 0,
    };

    let final_gap_ms = acknowledged.last().map(|(_, last_ms)| end_ms - last_ms);
    let all_gaps = gaps(acknowledged).map(|(_, gap_ms)| gap_ms).chain(final_gap_ms);
    let outages = all_gaps.filter(|gap_ms| *gap_ms > outage_threshold_ms);
    WriteCounts {
        acknowledged: acknowledged.len(),
        lost: lost_times_ms.len(),
        loss_window_ms,
        outage_ms: outages.map(|gap_ms| gap_ms - interval_ms).sum(),
        has_recovered: is_steady(acknowledged, outage_threshold_ms, end_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_and_outages_are_counted() {
        // Number 4 was never acknowledged, so it does not matter whether it is stored.
        let acknowledged = [(1, 0), (2, 20), (3, 40), (5, 1550), (6, 1570)];
        for (stored, end_ms, expected) in [
            (&[1, 2, 3, 5, 6][..], 1580, (0, 0, 1500)),
            (&[1, 4, 5, 6], 1580, (2, 30, 1500)),
            (&[1, 2, 3, 5, 6], 9580, (0, 0, 9500)),
        ] {
            let counts = count_writes(&acknowledged, &stored.iter().copied().collect(), 250, end_ms);
            assert_eq!((counts.lost, counts.loss_window_ms, counts.outage_ms), expected);
            assert!(!counts.has_recovered);
        }
        assert!(is_steady(&[(1, 0), (2, 1000), (3, 2000), (4, 3000)], 1000, 3100));
    }
}
