//! The job `verify-NAME`: reads a part of each repository every day, so that all of it is read within four weeks. The date says which part, so
//! the next host goes on where the last one stopped.

use std::time::{Duration, SystemTime};

use super::ledger::{Ledger, Verdict};
use super::tool::PARTS;
use super::{BackupHere, repository};
use crate::job::{Stopped, Succeeded};
use crate::run::Run;
use crate::time;

pub(super) const EVERY: Duration = Duration::from_secs(24 * 3600);

pub(super) fn run(backup: &BackupHere, run: &Run<'_>) -> Result<Succeeded, Stopped> {
    let today = time::unix_seconds(SystemTime::now()) / EVERY.as_secs();
    let parts = if run.is_asked { vec![None] } else { parts(run.memory.borrow().verified_day, today) };
    let ledger = Ledger::read(backup);
    let verified = backup.with_each(|tool| {
        let lock = tool.lock_for_reading();
        repository::read(backup, tool, lock.as_ref(), || repository::open(backup, tool, &ledger, run))?;
        let mut read = Vec::new();
        for part in &parts {
            let words = part.map_or_else(|| "all data".to_owned(), |part| format!("part {part} of {PARTS}"));
            run.step(&format!("reading {words}"));
            read.extend(
                repository::read(backup, tool, lock.as_ref(), || tool.verify(*part, run))?.then_some(words),
            );
        }
        if parts == [None] && ledger.damage(backup, tool).is_some() {
            Ledger::note_verdict(backup, tool, Verdict::Sound)?;
        }
        Ok(match read.is_empty() {
            true => "nothing is to be read today".to_owned().into(),
            false => format!("read {} without an error", read.join(", ")).into(),
        })
    })?;
    run.memory.borrow_mut().verified_day = Some(today);
    Ok(verified)
}

/// Today's part, and those of the days that were missed, or on which it failed. `None`: all data.
fn parts(last: Option<u64>, today: u64) -> Vec<Option<u64>> {
    let first = last.map_or(today, |last| today.min(last + 1));
    if today - first + 1 >= PARTS {
        return vec![None];
    }
    (first..=today).map(|day| Some(day % PARTS + 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_is_left_out_whatever_the_clock_does() {
        for (last, today, expected, case) in [
            (None, 28, vec![Some(1)], "the first run"),
            (Some(54), 55, vec![Some(28)], "as usual"),
            (Some(54), 57, vec![Some(28), Some(1), Some(2)], "the host was off"),
            (Some(54), 20_000, vec![None], "the clock jumped forward"),
            (Some(20_000), 57, vec![Some(2)], "the clock jumped back"),
        ] {
            assert_eq!(parts(last, today), expected, "{case}");
        }
    }
}
