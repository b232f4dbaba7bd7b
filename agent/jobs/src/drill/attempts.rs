//! Records the requests of one of a drill's clients, and calculates the outage that the client saw.

/// A service counts as recovered once no attempt has failed for this long.
pub(super) const STEADY_MS: u64 = 2000;

/// The attempts of one client.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientAttempts {
    /// The start time of each finished attempt, and the time of its answer if there was one. Times are in ms
    /// since the clients started.
    pub(super) start_and_answer_ms: Vec<(u64, Option<u64>)>,
    /// The network interface through which the last answered attempt entered this host. Only set if the
    /// attempt went through the [`ClientIngress`](super::ingress::ClientIngress).
    pub(super) entry_interface: Option<String>,
}

impl ClientAttempts {
    /// Whether the service is answering, and no attempt has failed in the [`STEADY_MS`] before the last
    /// answered one.
    pub(super) fn is_steady(&self) -> bool {
        let mut last_answered_ms = None;
        let mut last_failed_ms = None;
        for &(start_ms, answer_ms) in &self.start_and_answer_ms {
            if answer_ms.is_some() {
                last_answered_ms = last_answered_ms.max(Some(start_ms));
            } else {
                last_failed_ms = last_failed_ms.max(Some(start_ms));
            }
        }
        let Some(last_answered_ms) = last_answered_ms else { return false };
        last_failed_ms.is_none_or(|failed_ms| last_answered_ms >= failed_ms + STEADY_MS)
    }

    /// Returns the total length of all outages. An outage lasts from the start of its first failed attempt
    /// until the next answer, or until the start of the last attempt if there is no answer.
    pub(super) fn outage_ms(&self) -> u64 {
        let mut attempts = self.start_and_answer_ms.clone();
        attempts.sort_unstable();

        let mut total_ms = 0;
        let mut outage_start_ms = None;
        for &(start_ms, answer_ms) in &attempts {
            match (answer_ms, outage_start_ms) {
                (None, None) => outage_start_ms = Some(start_ms),
                (Some(answer_ms), Some(since_ms)) => {
                    total_ms += answer_ms.saturating_sub(since_ms);
                    outage_start_ms = None;
                }
                (None, Some(_)) | (Some(_), None) => {}
            }
        }
        if let (Some(since_ms), Some((last_start_ms, _))) = (outage_start_ms, attempts.last()) {
            total_ms += last_start_ms - since_ms;
        }
        total_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_lasts_from_the_first_failed_attempt_until_the_next_answer() {
        // Attempts may finish in a different order than they started.
        for (finished, outage_ms, is_steady) in [
            (&[][..], 0, false),
            (&[(0, Some(1)), (10, Some(12))], 0, true),
            (&[(0, Some(1)), (1400, Some(1420)), (10, None), (1390, None), (3390, Some(3391))], 1410, true),
            (&[(10, None), (20, Some(25)), (100, None), (110, None), (120, Some(121))], 36, false),
            (&[(0, Some(1)), (10, None), (5000, None)], 4990, false),
        ] {
            let attempts = ClientAttempts { start_and_answer_ms: finished.to_vec(), entry_interface: None };
            assert_eq!((attempts.outage_ms(), attempts.is_steady()), (outage_ms, is_steady), "{attempts:?}");
        }
    }
}
