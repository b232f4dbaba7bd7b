//! The job `drill-writes`: numbered writes to each copied PostgreSQL database, so that a drill counts lost writes, and sees writes that wait.
//!
//! The primary's host makes the table. A host with a copy that the fault spares writes to whichever host is the primary, and drops the table
//! at the end. Only such a host has the login. The stages are in the note of the drill.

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
use super::{read, update};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{agent, truncate_line};

/// In the database `postgres`.
const TABLE: &str = "public.palisade_drill";
const EVERY: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A pause between two writes counts as an outage if it is longer than this, and than three times the longest pause before the fault.
const GAP_MIN_MS: u64 = 250;
/// So many writes show before the fault that the login works, and how long a write usually takes.
const TRIAL: usize = 10;
/// The writes have so long to succeed, before the fault and after it.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const QUERY: TimeLimit = TimeLimit::After(Duration::from_secs(10));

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
        !self.due().is_empty()
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        std::thread::scope(|scope| {
            let mut working = BTreeMap::new();
            loop {
                working.retain(|_, thread: &mut std::thread::ScopedJoinHandle<'_, ()>| !thread.is_finished());
                for (workload, stage) in self.due() {
                    working
                        .entry(workload.id)
                        .or_insert_with(|| scope.spawn(move || self.work(workload, &stage)));
                }
                if working.is_empty() {
                    return Ok("the writes of the drill have ended".to_owned().into());
                }
                run.pause(POLL_INTERVAL)?;
            }
        })
    }
}

impl DrillWritesJob {
    /// The databases whose next stage is the work of this host.
    fn due(&self) -> Vec<(&Workload, TestWritesStage)> {
        let (Ok(Drill { test_writes: writes, .. }), Ok(status)) = (read(self.drill_number), agent::status())
        else {
            return Vec::new();
        };
        let due = writes.into_iter().filter(|(name, writes)| match writes.stage {
            TestWritesStage::Requested => {
                status.workload_named(name).and_then(|state| state.running_host()) == Some(&status.host)
            }
            TestWritesStage::Prepared => writes.writer_host == status.host,
            TestWritesStage::Writing
            | TestWritesStage::Stopping
            | TestWritesStage::Counted(_)
            | TestWritesStage::Failed(_) => false,
        });
        due.filter_map(|(name, writes)| Some((self.cluster.workload_named(&name)?, writes.stage))).collect()
    }

    fn work(&self, workload: &Workload, stage: &TestWritesStage) {
        let Some(database) = database(workload) else { return };
        let next = match stage == &TestWritesStage::Requested {
            true => prepare(&database).map(|()| TestWritesStage::Prepared),
            false => self.write(&workload.name, &database).map(TestWritesStage::Counted),
        };
        self.set(
            &workload.name,
            &next.unwrap_or_else(|why| TestWritesStage::Failed(truncate_line(&why, 200))),
        );
    }

    /// The leader does not wait for ever if this fails.
    fn set(&self, name: &str, stage: &TestWritesStage) {
        drop(update(self.drill_number, |drill, _| {
            drill.test_writes.get_mut(name).into_iter().for_each(|writes| writes.stage = stage.clone());
            Ok(())
        }));
    }

    /// Writes until the leader has seen enough, and then looks which rows are there.
    fn write(&self, name: &str, database: &Database) -> Result<WriteCounts, String> {
        let (begun, mut acknowledged) = (Instant::now(), Vec::<(u64, u64)>::new());
        let (mut session, mut number, mut looked) = (None::<Session>, 0, begun);
        let (mut gap_ms, mut stops_at) = (None, Some(begun + SETTLE_TIMEOUT));
        let primary = || {
            let status = agent::status().ok()?;
            let state = status.workload_named(name)?;
            let host = state.claimed_on.first().map(String::as_str).or(state.running_host())?;
            Some((host.to_owned(), host == status.host))
        };
        let psql = |(host, is_here): &(String, bool)| self.psql(database, host, *is_here);
        while stops_at.is_none_or(|at| Instant::now() < at) {
            match session.as_mut().map(|session| session.write(&mut number)) {
                Some(Ok(())) => acknowledged.push((number, duration_ms(begun.elapsed()))),
                // A write may wait for a lost standby, or for a primary that is gone.
                Some(Err(RecvTimeoutError::Timeout)) => {
                    session.take_if(|open| primary().is_some_and(|(host, _)| host != open.host));
                }
                Some(Err(RecvTimeoutError::Disconnected)) | None => {
                    session = primary().and_then(|there| Session::open(psql(&there).ok()?, there.0));
                }
            }
            if gap_ms.is_none() && acknowledged.len() >= TRIAL {
                (gap_ms, stops_at) = (
                    Some(GAP_MIN_MS.max(3 * gaps(&acknowledged).map(|(_, gap)| gap).max().unwrap_or(0))),
                    None,
                );
                self.set(name, &TestWritesStage::Writing);
                acknowledged.clear();
            }
            if let Some(gap_ms) = gap_ms.filter(|_| looked.elapsed() > POLL_INTERVAL) {
                looked = Instant::now();
                // The note is missing while the agent restarts.
                let stage = read(self.drill_number)
                    .map(|mut drill| drill.test_writes.remove(name).map(|writes| writes.stage));
                if stage.is_ok_and(|stage| stage != Some(TestWritesStage::Writing)) {
                    stops_at.get_or_insert(looked + SETTLE_TIMEOUT);
                }
                if stops_at.is_some() && is_steady(&acknowledged, gap_ms, duration_ms(begun.elapsed())) {
                    break;
                }
            }
            wait::pause(EVERY);
        }
        drop(session);
        let (end_ms, there) = (duration_ms(begun.elapsed()), primary().ok_or("the database runs nowhere")?);
        let mut last = psql(&there)?;
        last.args([
            "--command",
            "set synchronous_commit = local",
            "--command",
            &format!("select n from {TABLE}"),
        ]);
        let stored = answer(last.args(["--command", &format!("drop table {TABLE}")]))?;
        let gap_ms = gap_ms.ok_or("the database has not acknowledged the first writes in time")?;
        Ok(count(
            &acknowledged,
            &stored.lines().filter_map(|line| line.parse().ok()).collect(),
            gap_ms,
            end_ms,
        ))
    }

    /// The program that reaches the primary: by its socket on this host, and otherwise as the copies do.
    fn psql(&self, database: &Database, host: &str, is_here: bool) -> Result<Command, String> {
        let (sockets, port) = database.socket()?;
        let mut psql = database.command("psql")?;
        psql.args(palisade_postgres::psql_options(&port.to_string()))
            .args(["--quiet", "--set=ON_ERROR_STOP=1"]);
        psql.env("PGAPPNAME", "palisade-drill").env("PGCONNECT_TIMEOUT", "3");
        if is_here {
            psql.arg("--host").arg(sockets);
        } else {
            let link = self.cluster.host_named(host).and_then(|host| host.link_addresses.first());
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

/// Makes the table on the primary. A subscriber would stop at the rows of a table that it does not have.
fn prepare(database: &Database) -> Result<(), String> {
    let readers = "select from pg_publication union all select from pg_replication_slots where database = current_database()";
    if answer(&mut database.psql_command(&format!("select exists ({readers})"))?)?.trim() != "f" {
        return Err("the database `postgres` has a publication or a logical slot, which would get the rows"
            .to_owned());
    }
    // An interrupted drill leaves its table, which belongs to Palisade's own role.
    let foreign = format!(
        "select from pg_class where oid = to_regclass('{TABLE}') and pg_get_userbyid(relowner) <> '{REPLICATION_ROLE}'"
    );
    if answer(&mut database.psql_command(&format!("select exists ({foreign})"))?)?.trim() != "f" {
        return Err(format!("the database `postgres` has a {TABLE} that is not Palisade's. Rename it"));
    }
    let create = format!(
        "drop table if exists {TABLE}; create table {TABLE} (n bigint); alter table {TABLE} owner to {REPLICATION_ROLE}"
    );
    answer(&mut database.psql_command(&create)?).map(drop)
}

fn answer(psql: &mut Command) -> Result<String, String> {
    let ended = output(psql, QUERY)?;
    if ended.status.success() { Ok(ended.stdout) } else { Err(ended.stderr) }
}

/// A `psql` that gets one write after the other.
struct Session {
    host: String,
    psql: Child,
    answers: Receiver<()>,
    waits: bool,
}

impl Session {
    fn open(mut psql: Command, host: String) -> Option<Self> {
        let mut psql =
            psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        let (lines, (answered, answers)) = (BufReader::new(psql.stdout.take()?).lines(), channel());
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|_| answered.send(())));
        Some(Self { host, psql, answers, waits: false })
    }

    /// Sends the next number, unless a write still waits. `psql` prints the row only after the commit.
    fn write(&mut self, number: &mut u64) -> Result<(), RecvTimeoutError> {
        if !std::mem::replace(&mut self.waits, true) {
            *number += 1;
            let input = self.psql.stdin.as_mut().ok_or(RecvTimeoutError::Disconnected)?;
            let line = format!("insert into {TABLE} values ({number}) returning n;\n");
            input.write_all(line.as_bytes()).map_err(|_| RecvTimeoutError::Disconnected)?;
        }
        self.answers.recv_timeout(EVERY * 2).inspect(|()| self.waits = false)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        drop((self.psql.kill(), self.psql.wait()));
    }
}

/// When each acknowledgement came, and how long after the one before it.
fn gaps(acknowledged: &[(u64, u64)]) -> impl Iterator<Item = (u64, u64)> {
    acknowledged.iter().zip(acknowledged.iter().skip(1)).map(|((_, before), (_, at))| (*at, at - before))
}

fn is_steady(acknowledged: &[(u64, u64)], gap_ms: u64, now_ms: u64) -> bool {
    acknowledged.last().is_some_and(|(_, last)| now_ms - last <= gap_ms)
        && gaps(acknowledged).all(|(at, gap)| gap <= gap_ms || now_ms - at >= STEADY_MS)
}

/// `acknowledged` has the number and the time of each write.
fn count(acknowledged: &[(u64, u64)], stored: &BTreeSet<u64>, gap_ms: u64, end_ms: u64) -> WriteCounts {
    let lost: Vec<u64> =
        acknowledged.iter().filter(|(number, _)| !stored.contains(number)).map(|(_, at)| *at).collect();
    let open = acknowledged.last().map(|(_, last)| end_ms - last);
    let outages = gaps(acknowledged).map(|(_, gap)| gap).chain(open).filter(|gap| *gap > gap_ms);
    WriteCounts {
        acknowledged: acknowledged.len(),
        lost: lost.len(),
        loss_window_ms: lost
            .last()
            .zip(lost.first())
            .map_or(0, |(last, first)| last - first + duration_ms(EVERY)),
        outage_ms: outages.map(|gap| gap - duration_ms(EVERY)).sum(),
        has_recovered: is_steady(acknowledged, gap_ms, end_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_are_counted_and_a_write_that_waits_is_an_outage() {
        // Number 4 was never acknowledged, so it does not matter whether it is stored.
        let acknowledged = [(1, 0), (2, 20), (3, 40), (5, 1550), (6, 1570)];
        for (stored, end_ms, expected) in [
            (&[1, 2, 3, 5, 6][..], 1580, (0, 0, 1500)),
            (&[1, 4, 5, 6], 1580, (2, 30, 1500)),
            (&[1, 2, 3, 5, 6], 9580, (0, 0, 9500)),
        ] {
            let counted = count(&acknowledged, &stored.iter().copied().collect(), 250, end_ms);
            assert_eq!((counted.lost, counted.loss_window_ms, counted.outage_ms), expected);
            assert!(!counted.has_recovered);
        }
        assert!(is_steady(&[(1, 0), (2, 1000), (3, 2000), (4, 3000)], 1000, 3100));
    }
}
