//! Rounds in which an administrator works, faults happen, and the promise of `palisade copy list` is tried.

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

/// Each takeover leaves 16 MiB of WAL behind, which each later rewind copies. So a new cluster begins after so many rounds.
const ROUNDS_PER_CLUSTER: usize = 10;
/// One of so many rounds has faults. Such a round takes three times as long as another one.
const FAULTY: u64 = 3;
/// The longest time from the administrator's work to the takeover or the faults.
const AFTER_WORK_MS: u64 = 1500;
/// The longest time after a fault, until the next one or the repair.
const AFTER_FAULT_MS: u64 = 6000;

/// PostgreSQL writes changed settings to its log, which more people can read than its configuration.
const LOGS_NO_PASSWORD: &str = "cut -d : -f 5 /etc/postgresql/${PG}/main/palisade.pass >/run/password && test -s /run/password && ! grep -qFf /run/password /var/log/postgresql/*";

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

/// Everything that the seed decides about a round. It is chosen beforehand, so that a seed gives the same rounds whatever happens in them.
struct Round {
    work: Vec<AdminTask>,
    pause: Duration,
    faults: Vec<(DatabaseFault, Duration)>,
    /// Whether the promise is tried. After faults, that is as soon as both copies count again.
    takes_over: bool,
    /// Whether the promise is read on the standby's host, or on the primary's.
    asks_standby: bool,
}

/// Plays so many rounds. A takeover may take `slack` longer than promised.
///
/// # Errors
/// An acknowledged row is missing, a takeover was late, the database ran twice, or it did not come back.
pub fn run(count: usize, seed: u64, budget: Option<u8>, slack: Duration, only_faults: bool) -> Result<()> {
    let (mut random, mut takeovers) = (Random::new(seed), Vec::new());
    for numbers in (1..=count).collect::<Vec<_>>().chunks(ROUNDS_PER_CLUSTER) {
        let (mut lab, writers) = start_lab_with_large_disks(budget)?;
        administrator::prepare(&lab, &primary_and_standby(&lab)?.0)?;
        for number in numbers {
            let (round, begun) = (Round::choose(&mut random, only_faults)?, clock_ms());
            let faults: Vec<DatabaseFault> = round.faults.iter().map(|(fault, _)| *fault).collect();
            let name = format!("round {number}: {:?} {faults:?}", round.work);
            let played = round.play(&mut lab, &writers, slack);
            let checked = played.and_then(|takeover| Ok((takeover, writers.check_no_rows_lost()?)));
            let (takeover, rows) = check::check_invariants(&lab)
                .and(checked)
                .map_err(|trouble| LabError::new(format!("{name}: {trouble}\n{}", diagnostics(&lab))))?;
            takeovers.extend(takeover);
            let takeover = takeover.map(|(ms, promised)| format!(", takeover in {ms} ms of {promised:?}"));
            let (took, gap) = (clock_ms() - begun, writers.longest_gap_ms(begun));
            println!(
                "{name}{}, {rows} rows, no write for {gap} ms, {took} ms in all",
                takeover.unwrap_or_default()
            );
        }
        for host in &lab.hardware.hosts {
            lab.run_shell(host, LOGS_NO_PASSWORD)?;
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
        // An administrator restarts nothing while the replay is held up.
        let holds_replay =
            |work: &AdminTask| matches!(work, AdminTask::RunsBlockingReport | AdminTask::PausesReplay);
        work.sort_by_key(holds_replay);
        let mut faults: Vec<(DatabaseFault, Duration)> = Vec::new();
        let count = if random.below(FAULTY) == 0 || only_faults { 1 + random.below(3) } else { 0 };
        for _ in 0..count {
            let fault = *random.choose(&FAULTS)?;
            // The lab would wait for ever for its own command.
            let writes = matches!(
                fault,
                DatabaseFault::DiskFills
                    | DatabaseFault::RebuildOnFullDisk
                    | DatabaseFault::StandbyIsPromoted
            );
            if !writes || !faults.iter().any(|(fault, _)| matches!(fault, DatabaseFault::DiskHangs)) {
                faults.push((fault, Duration::from_millis(random.below(AFTER_FAULT_MS))));
            }
        }
        Ok(Self {
            work: if only_faults { Vec::new() } else { work },
            pause: Duration::from_millis(random.below(AFTER_WORK_MS)),
            takes_over: faults.is_empty() || (random.below(2) == 0 && !only_faults),
            asks_standby: random.below(2) == 0,
            faults,
        })
    }

    /// Returns the milliseconds of the takeover and the promised time, if there was one.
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
            self.strike(lab)?;
            (primary, standby) = repair_all(lab, writers)?;
        }
        let asked = if self.asks_standby { &standby } else { &primary };
        let promised = if self.takes_over {
            takeover_promise::promised_takeover_time(lab, asked, &standby)?
        } else {
            None
        };
        let took = promised
            .map(|time| takeover_promise::measure_takeover(lab, writers, &primary, time + slack))
            .transpose()?;
        repair_all(lab, writers)?;
        Ok(took.zip(promised))
    }

    fn strike(&self, lab: &mut Lab) -> Result<()> {
        for (at, (fault, pause)) in self.faults.iter().enumerate() {
            // In the midst of a takeover, no host is the primary.
            let (primary, other) =
                primary_and_standby(lab).unwrap_or_else(|_| ("a".to_owned(), "b".to_owned()));
            // A fault of a host that is off already is none.
            drop(inject(lab, *fault, &primary, &other));
            if let (0, DatabaseFault::BothDie) = (at, fault) {
                says_whom_it_waits_for(lab, &other, &primary)?;
            }
            wait::pause(*pause);
        }
        Ok(())
    }
}

/// Both copies were complete, so the host that is back alone cannot know whether the other one has gone on.
fn says_whom_it_waits_for(lab: &Lab, host: &str, other: &str) -> Result<()> {
    let says = format!("palisade status | grep -q '{WORKLOAD} waits for {other},'");
    lab.wait_until(RECOVERY_TIMEOUT, "the reason why nobody starts", |lab| lab.run_shell(host, &says))
}
