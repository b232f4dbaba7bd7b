//! Rounds in which an administrator works, faults happen, and the promise of `palisade copy list` is tried.

use std::time::Duration;

use super::administrator::{self, Work};
use super::{Fault, WELL, WORKLOAD, begin_with_large_disks, inject, promise, return_all, roles, story};
use crate::lab::random::Random;
use crate::lab::trouble::{Result, Trouble};
use crate::lab::writers::Writers;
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

const FAULTS: [Fault; 19] = [
    Fault::PrimaryServerFreezes,
    Fault::StandbyServerFreezes,
    Fault::PrimaryDies,
    Fault::StandbyDies,
    Fault::BothDie,
    Fault::PrimaryHangs,
    Fault::StandbyHangs,
    Fault::HostsPart,
    Fault::PostmasterStops,
    Fault::PostmasterIsKilled,
    Fault::AgentRestarts,
    Fault::AgentIsKilled,
    Fault::KeeperIsKilled,
    Fault::Moves,
    Fault::DiskFills,
    Fault::DiskHangs,
    Fault::StandbyIsPromoted,
    Fault::PasswordChanges,
    Fault::RebuildOnFullDisk,
];

/// Everything that the seed decides about a round. It is chosen beforehand, so that a seed gives the same rounds whatever happens in them.
struct Round {
    work: Vec<Work>,
    pause: Duration,
    faults: Vec<(Fault, Duration)>,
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
        let (mut lab, writers) = begin_with_large_disks(budget)?;
        administrator::prepare(&lab, &roles(&lab)?.0)?;
        for number in numbers {
            let (round, begun) = (Round::choose(&mut random, only_faults)?, clock_ms());
            let faults: Vec<Fault> = round.faults.iter().map(|(fault, _)| *fault).collect();
            let name = format!("round {number}: {:?} {faults:?}", round.work);
            let played = round.play(&mut lab, &writers, slack);
            let checked = played.and_then(|takeover| Ok((takeover, writers.check()?)));
            let (takeover, rows) = check::invariants(&lab)
                .and(checked)
                .map_err(|trouble| Trouble::new(format!("{name}: {trouble}\n{}", story(&lab))))?;
            takeovers.extend(takeover);
            let takeover = takeover.map(|(ms, promised)| format!(", takeover in {ms} ms of {promised:?}"));
            let (took, gap) = (clock_ms() - begun, writers.longest_gap_ms(begun));
            println!(
                "{name}{}, {rows} rows, no write for {gap} ms, {took} ms in all",
                takeover.unwrap_or_default()
            );
        }
        for host in &lab.hardware.hosts {
            lab.shell(host, LOGS_NO_PASSWORD)?;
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
        let mut work = (0..=random.below(3)).map(|_| Work::choose(random)).collect::<Result<Vec<_>>>()?;
        // An administrator restarts nothing while the replay is held up.
        let holds_replay = |work: &Work| matches!(work, Work::Reports | Work::PausesReplay);
        work.sort_by_key(holds_replay);
        let mut faults: Vec<(Fault, Duration)> = Vec::new();
        let count = if random.below(FAULTY) == 0 || only_faults { 1 + random.below(3) } else { 0 };
        for _ in 0..count {
            let fault = *random.one_of(&FAULTS)?;
            // The lab would wait for ever for its own command.
            let writes =
                matches!(fault, Fault::DiskFills | Fault::RebuildOnFullDisk | Fault::StandbyIsPromoted);
            if !writes || !faults.iter().any(|(fault, _)| matches!(fault, Fault::DiskHangs)) {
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
    fn play(&self, lab: &mut Lab, writers: &Writers, slack: Duration) -> Result<Option<(u64, Duration)>> {
        let (mut primary, mut standby) = roles(lab)?;
        for work in &self.work {
            work.carry_out(lab, writers, &primary, &standby)?;
            if work.restarts() {
                (primary, standby) = return_all(lab, writers)?;
            }
        }
        wait::pause(self.pause);
        if !self.faults.is_empty() {
            self.strike(lab)?;
            (primary, standby) = return_all(lab, writers)?;
        }
        let asked = if self.asks_standby { &standby } else { &primary };
        let promised = if self.takes_over { promise::promised(lab, asked, &standby)? } else { None };
        let took =
            promised.map(|time| promise::take_over(lab, writers, &primary, time + slack)).transpose()?;
        return_all(lab, writers)?;
        Ok(took.zip(promised))
    }

    fn strike(&self, lab: &mut Lab) -> Result<()> {
        for (at, (fault, pause)) in self.faults.iter().enumerate() {
            // In the midst of a takeover, no host is the primary.
            let (primary, other) = roles(lab).unwrap_or_else(|_| ("a".to_owned(), "b".to_owned()));
            // A fault of a host that is off already is none.
            drop(inject(lab, *fault, &primary, &other));
            if let (0, Fault::BothDie) = (at, fault) {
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
    lab.wait_until(WELL, "the reason why nobody starts", |lab| lab.shell(host, &says))
}
