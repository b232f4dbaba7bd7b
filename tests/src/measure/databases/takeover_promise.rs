//! Whenever `palisade copy list` says `yes` for a standby, a takeover at that moment succeeds in time.

use std::time::Duration;

use super::{RECOVERY_TIMEOUT, WORKLOAD};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms};

/// A plain `yes` promises a takeover in this time.
const USUAL: Duration = Duration::from_secs(5);
/// A write that was under way when its host died may still be acknowledged for so long.
const UNDER_WAY_MS: u64 = 100;

/// The time in which the standby takes over, as `palisade copy list` on `host` promises it. `None`: it does not say `yes`.
pub(super) fn promised_takeover_time(lab: &Lab, host: &str, standby: &str) -> Result<Option<Duration>> {
    read(&lab.run_cli(host, &["copy", "list", WORKLOAD])?.text, standby)
}

/// Reads the table that people read, because the promise is made to them.
fn read(table: &str, standby: &str) -> Result<Option<Duration>> {
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.into_iter().find(|row| row.starts_with(&[WORKLOAD, standby]));
    match row.context(format!("a row for {standby} in {table}"))?.as_slice() {
        [_, _, "standby", "yes,", "takes", "over", "in", number, unit, ..] => {
            let number: f64 = number.parse().context(table)?;
            let units = [("ms", 0.001), ("s", 1.0), ("min", 60.0), ("h", 3600.0)];
            let (_, seconds) = units.into_iter().find(|(name, _)| name == unit).context(table)?;
            Ok(Some(Duration::try_from_secs_f64(number * seconds).context(table)?.max(USUAL)))
        }
        [_, _, "standby", "yes" | "yes,", ..] => Ok(Some(USUAL)),
        _ => Ok(None),
    }
}

/// Switches the primary's host off. Returns the milliseconds until the standby has acknowledged a write.
pub(super) fn measure_takeover(
    lab: &Lab,
    writers: &DatabaseWriters,
    primary: &str,
    limit: Duration,
) -> Result<u64> {
    let begun = clock_ms();
    lab.machine(primary)?.switch_off()?;
    let (struck, mut written) = (clock_ms() + UNDER_WAY_MS, None);
    let promise = format!("`copy list` has promised a takeover within {limit:?}");
    lab.wait_until(limit + RECOVERY_TIMEOUT, &promise, |_| {
        written = writers.first_acknowledged_after(struck);
        written.map(drop).context("an acknowledged row")
    })?;
    let took = written.unwrap_or(u64::MAX).saturating_sub(begun);
    if Duration::from_millis(took) > limit {
        return Err(LabError::new(format!("{promise}, and it took {took} ms")));
    }
    Ok(took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_yes_is_a_promise() {
        let seconds = |has_all: &str| {
            let table = format!(
                "db  a  primary  yes  -  is the primary\ndb  b  standby  {has_all}  0 MiB  follows a\n"
            );
            read(&table, "b").unwrap().map(|time| time.as_secs())
        };
        let said = ["yes", "yes, takes over in 12 s", "yes, takes over in 2 min", "no", "no, for 3 s"];
        assert_eq!(said.map(seconds), [Some(5), Some(12), Some(120), None, None]);
        assert!(read("palisade: the agent is not running", "b").is_err());
    }
}
