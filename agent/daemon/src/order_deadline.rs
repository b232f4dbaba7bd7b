//! How long an order may wait for the run loop.

use palisade_proto::Time;

/// The sender of an order waits this long for the answer.
pub(crate) const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Why an order is not carried out that was given at `given` (CLOCK_BOOTTIME): its operator was told that the agent does not answer, and may have
/// given it to another host since. A run loop that was frozen comes upon such orders.
///
/// # Errors
/// It has waited for too long.
pub(crate) fn check_deadline(given: Time, now: Time) -> Result<(), String> {
    let waited = now.since(given);
    if u128::from(waited.0) < ANSWER_TIMEOUT.as_millis() {
        return Ok(());
    }
    Err(format!(
        "the command waited for {waited}, and its sender has stopped waiting for the answer, so nothing was done. Give the command again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_that_nobody_waits_for_any_more_is_too_late() {
        assert_eq!(check_deadline(Time(1_000), Time(5_999)), Ok(()));
        let late = check_deadline(Time(1_000), Time(6_000)).unwrap_err();
        assert!(late.starts_with("the command waited for 5 s, and its sender"), "{late}");
    }
}
