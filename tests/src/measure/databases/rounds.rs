//! Plays random rounds of administrator tasks and faults against a replicated database. Most rounds end with
//! a crash of the primary's host, which checks that the standby takes over as fast as `palisade copy list`
//! promised.

use std::time::Duration;

use super::administrator::{self, AdminTask};
use super::{
    DatabaseFault, RECOVERY_TIMEOUT, WORKLOAD, diagnostics, inject, primary_and_standby, repair_all,
    start_lab_with_large_disks, takeover_promise,
};
use crate::lab::error::{LabError, Result};
use crate::lab::random::Random;
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, wait};
use crate::scenario::check;

/// The number of rounds before a fresh cluster is started. Each takeover leaves 16 MiB of WAL behind, which
/// slows down every later rewind.
const ROUNDS_PER_CLUSTER: usize = 10;
/// One round in this many has faults. Such a round takes three times as long as the others.
const FAULTS_ONE_IN: u64 = 3;
/// The longest time from the administrator's work to the takeover or the faults.
const MAX_PAUSE_AFTER_TASKS_MS: u64 = 1500;
/// The longest time after a fault, until the next one or the repair.
const MAX_PAUSE_AFTER_FAULT_MS: u64 = 6000;

/// Succeeds if the replication password is not in PostgreSQL's log. The server logs changed settings, and
/// more people can read its log than its configuration.
const NO_PASSWORD_IN_LOGS_COMMAND: &str = "cut -d : -f 5 /etc/postgresql/${PG}/main/palisade.pass >/run/password && test -s /run/password && ! grep -qFf /run/password /var/log/postgresql/*";

const FAULTS: [DatabaseFault; 19] = [
    DatabaseFault::PrimaryServerFreezes,
    DatabaseFault::StandbyServerFreezes,
    DatabaseFault::PrimaryDies,
    DatabaseFault::StandbyDies,
    DatabaseFault::BothDie,
    DatabaseFault::PrimaryHangs,
    DatabaseFault::StandbyHangs,
    DatabaseFault::HostsPartitioned,
    DatabaseFault::PostmasterFreezes,
    DatabaseFault::PostmasterIsKilled,
    DatabaseFault::AgentRestarts,
    DatabaseFault::AgentIsKilled,
    DatabaseFault::KeeperIsKilled,
    DatabaseFault::WorkloadMoves,
    DatabaseFault::DiskFills,
    DatabaseFault::DiskHangs,
    DatabaseFault::StandbyIsPromoted,
    DatabaseFault::PasswordChanges,
    DatabaseFault::RebuildOnFullDisk,
];

/// All random choices of a round. They are made in advance, so that a seed yields the same rounds regardless
/// of how the cluster behaves.
struct Round {
    work: Vec<AdminTask>,
    pause: Duration,
    faults: Vec<(DatabaseFault, Duration)>,
    /// Whether the primary's host is crashed to test the promised takeover time. After faults, this happens
    /// as soon as both replicas are complete again.
    tests_takeover: bool,
    /// Whether `palisade copy list` runs on the standby's host instead of the primary's.
    queries_standby: bool,
}

/// Plays `count` rounds. A takeover may take `slack` longer than promised.
///
/// # Errors
/// An acknowledged row is missing, a takeover was late, the database ran twice, or it did not come back.
pub fn run(count: usize, seed: u64, budget: Option<u8>, slack: Duration, only_faults: bool) -> Result<()> {
    let (mut random, mut takeovers) = (Random::new(seed), Vec::new());
    for numbers in (1..=count).collect::<Vec<_>>().chunks(ROUNDS_PER_CLUSTER) {
        let (mut lab, writers) = start_lab_with_large_disks(budget)?;
        administrator::prepare(&lab, &primary_and_standby(&lab)?.0)?;
        for number in numbers {
            let (round, started_at) = (Round::choose(&mut random, only_faults)?, clock_ms());
            let faults: Vec<DatabaseFault> = round.faults.iter().map(|(fault, _)| *fault).collect();
            let name = format!("round {number}: {:?} {faults:?}", round.work);
            let play_result = round.play(&mut lab, &writers, slack);
            let check_result = play_result.and_then(|takeover| Ok((takeover, writers.check_no_rows_lost()?)));
            let (takeover, rows) = check::check_invariants(&lab)
                .and(check_result)
                .map_err(|error| LabError::new(format!("{name}: {error}\n{}", diagnostics(&lab))))?;
            takeovers.extend(takeover);
            let takeover = takeover.map(|(ms, promised)| format!(", takeover in {ms} ms of {promised:?}"));
            let (took, gap) = (clock_ms() - started_at, writers.longest_gap_ms(started_at));
            println!(
                "{name}{}, {rows} rows, no write for {gap} ms, {took} ms in all",
                takeover.unwrap_or_default()
            );
        }
        for host in &lab.hardware.hosts {
            lab.run_shell(host, NO_PASSWORD_IN_LOGS_COMMAND)?;
        }
    }
    if let Some(longest) = takeovers.iter().map(|(ms, _)| ms).max() {
        println!("{} takeovers after a `yes`, the longest in {longest} ms", takeovers.len());
    }
    println!("{count} passed, 0 failed");
    Ok(())
}

impl Round {
    fn choose(random: &mut Random, only_faults: bool) -> Result<Self> {
        let mut work =
            (0..=random.below(3)).map(|_| AdminTask::choose(random)).collect::<Result<Vec<_>>>()?;
        // Run the tasks that block WAL replay last, because an administrator would not restart a server in
        // that state.
        let blocks_replay =
            |work: &AdminTask| matches!(work, AdminTask::RunBlockingReport | AdminTask::PauseReplay);
        work.sort_by_key(blocks_replay);
        let mut faults: Vec<(DatabaseFault, Duration)> = Vec::new();
        let count = if random.below(FAULTS_ONE_IN) == 0 || only_faults { 1 + random.below(3) } else { 0 };
        for _ in 0..count {
            let fault = *random.choose(&FAULTS)?;
            // Injecting one of these faults on a hung disk would block the test forever.
            let writes_to_disk = matches!(
                fault,
                DatabaseFault::DiskFills
                    | DatabaseFault::RebuildOnFullDisk
                    | DatabaseFault::StandbyIsPromoted
            );
            if !writes_to_disk || !faults.iter().any(|(fault, _)| matches!(fault, DatabaseFault::DiskHangs)) {
                faults.push((fault, Duration::from_millis(random.below(MAX_PAUSE_AFTER_FAULT_MS))));
            }
        }
        Ok(Self {
            work: if only_faults { Vec::new() } else { work },
            pause: Duration::from_millis(random.below(MAX_PAUSE_AFTER_TASKS_MS)),
            tests_takeover: faults.is_empty() || (random.below(2) == 0 && !only_faults),
            queries_standby: random.below(2) == 0,
            faults,
        })
    }

    /// Plays the round. If it had a takeover, returns the actual time in milliseconds and the promised time.
    fn play(
        &self,
        lab: &mut Lab,
        writers: &DatabaseWriters,
        slack: Duration,
    ) -> Result<Option<(u64, Duration)>> {
        let (mut primary, mut standby) = primary_and_standby(lab)?;
        for work in &self.work {
            work.run(lab, writers, &primary, &standby)?;
            if work.may_move_workload() {
                (primary, standby) = repair_all(lab, writers)?;
            }
        }
        wait::pause(self.pause);
        if !self.faults.is_empty() {
            self.inject_faults(lab)?;
            (primary, standby) = repair_all(lab, writers)?;
        }
        let queried_host = if self.queries_standby { &standby } else { &primary };
        let promised = if self.tests_takeover {
            takeover_promise::promised_takeover_time(lab, queried_host, &standby)?
        } else {
            None
        };
        let took = promised
            .map(|time| takeover_promise::measure_takeover(lab, writers, &primary, time + slack))
            .transpose()?;
        repair_all(lab, writers)?;
        Ok(took.zip(promised))
    }

    fn inject_faults(&self, lab: &mut Lab) -> Result<()> {
        for (index, (fault, pause)) in self.faults.iter().enumerate() {
            // During a takeover there is no primary, so assume that `a` is the primary.
            let (primary, other) =
                primary_and_standby(lab).unwrap_or_else(|_| ("a".to_owned(), "b".to_owned()));
            // Injection fails on a host that is already off, which is harmless.
            drop(inject(lab, *fault, &primary, &other));
            if let (0, DatabaseFault::BothDie) = (index, fault) {
                await_waiting_status(lab, &other, &primary)?;
            }
            wait::pause(*pause);
        }
        Ok(())
    }
}

/// Waits until `host` reports that it is waiting for `other`. After both hosts have crashed, the first to
/// return cannot know whether the other has newer data.
fn await_waiting_status(lab: &Lab, host: &str, other: &str) -> Result<()> {
    let command = format!("palisade status | grep -q '{WORKLOAD} waits for {other},'");
    lab.wait_until(RECOVERY_TIMEOUT, "the reason why nobody starts", |lab| lab.run_shell(host, &command))
}
