//! Checks the promise that `palisade copy list` makes: whenever it shows `yes` for a standby, a takeover at
//! that moment succeeds within the stated time.

use std::time::Duration;

use super::{RECOVERY_TIMEOUT, WORKLOAD};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms};

/// A plain `yes` promises a takeover in this time.
const DEFAULT_TAKEOVER_TIME: Duration = Duration::from_secs(5);
/// A write that was in flight when its host crashed may still be acknowledged within this time.
const IN_FLIGHT_MS: u64 = 100;

/// Returns the takeover time that `palisade copy list` on `host` promises for the standby, or `None` if it
/// does not show `yes`.
pub(super) fn promised_takeover_time(lab: &Lab, host: &str, standby: &str) -> Result<Option<Duration>> {
    parse_promised_time(&lab.run_cli(host, &["copy", "list", WORKLOAD])?.text, standby)
}

/// Parses the human-readable table instead of JSON, because operators rely on that table.
fn parse_promised_time(table: &str, standby: &str) -> Result<Option<Duration>> {
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.into_iter().find(|row| row.starts_with(&[WORKLOAD, standby]));
    match row.context(format!("a row for {standby} in {table}"))?.as_slice() {
        [_, _, "standby", "yes,", "takes", "over", "in", number, unit, ..] => {
            let number: f64 = number.parse().context(table)?;
            let units = [("ms", 0.001), ("s", 1.0), ("min", 60.0), ("h", 3600.0)];
            let (_, seconds) = units.into_iter().find(|(name, _)| name == unit).context(table)?;
            Ok(Some(Duration::try_from_secs_f64(number * seconds).context(table)?.max(DEFAULT_TAKEOVER_TIME)))
        }
        [_, _, "standby", "yes" | "yes,", ..] => Ok(Some(DEFAULT_TAKEOVER_TIME)),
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
    let started_at = clock_ms();
    lab.machine(primary)?.switch_off()?;
    let (after_fault_ms, mut first_write_ms) = (clock_ms() + IN_FLIGHT_MS, None);
    let promise = format!("`copy list` has promised a takeover within {limit:?}");
    lab.wait_until(limit + RECOVERY_TIMEOUT, &promise, |_| {
        first_write_ms = writers.first_acknowledged_after(after_fault_ms);
        first_write_ms.map(drop).context("an acknowledged row")
    })?;
    let took = first_write_ms.unwrap_or(u64::MAX).saturating_sub(started_at);
    if Duration::from_millis(took) > limit {
        return Err(LabError::new(format!("{promise}, and it took {took} ms")));
    }
    Ok(took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_takeover_time_is_parsed_from_each_form_of_yes() {
        let seconds = |cell: &str| {
            let table =
                format!("db  a  primary  yes  -  is the primary\ndb  b  standby  {cell}  0 MiB  follows a\n");
            parse_promised_time(&table, "b").unwrap().map(|time| time.as_secs())
        };
        let cells = ["yes", "yes, takes over in 12 s", "yes, takes over in 2 min", "no", "no, for 3 s"];
        assert_eq!(cells.map(seconds), [Some(5), Some(12), Some(120), None, None]);
        assert!(parse_promised_time("palisade: the agent is not running", "b").is_err());
    }
}
