//! Rejects an *order* (an operator's command) that has waited too long for the agent's main loop, for example
//! because the process was frozen.
//!
//! By then the operator has been told that the agent does not answer, and may have given the order to another
//! host. Executing it late would come as a surprise, or execute it twice.

use palisade_proto::Time;

/// The sender of an order waits this long for the answer.
pub(crate) const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Checks that the sender of an order is still waiting for the answer. Both times are on `CLOCK_BOOTTIME`.
///
/// # Errors
/// Returns a message for the operator if the order has expired.
pub(crate) fn check_deadline(received_at: Time, now: Time) -> Result<(), String> {
    let waited = now.since(received_at);
    if u128::from(waited.0) < ANSWER_TIMEOUT.as_millis() {
        return Ok(());
    }
    Err(format!(
        "the command was queued for {waited}, and its sender stopped waiting, so nothing was done. Run the command again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_expires_when_its_sender_stops_waiting() {
        assert_eq!(check_deadline(Time(1_000), Time(5_999)), Ok(()));
        let error = check_deadline(Time(1_000), Time(6_000)).unwrap_err();
        assert!(error.starts_with("the command was queued for 5 s, and its sender"), "{error}");
    }
}
