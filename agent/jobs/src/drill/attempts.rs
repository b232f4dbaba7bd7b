//! What one client of a drill has seen, and the outage that follows from it.

/// A service is back when no attempt of this time has failed.
pub(super) const STEADY_MS: u64 = 2000;

/// The attempts of one client.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientAttempts {
    /// Those that have ended: when each began, and when it got its answer. In ms since the clients began.
    pub(super) start_and_answer_ms: Vec<(u64, Option<u64>)>,
    /// The interface by which the last answered attempt has entered this host. `None`: it has not taken that way.
    pub(super) entry_interface: Option<String>,
}

impl ClientAttempts {
    /// Whether the service has answered every attempt of the last two seconds.
    pub(super) fn is_steady(&self) -> bool {
        let last = |answered: bool| {
            self.start_and_answer_ms
                .iter()
                .filter(|(_, answer)| answer.is_some() == answered)
                .map(|(began, _)| *began)
                .max()
        };
        last(true).is_some_and(|good| last(false).is_none_or(|bad| good >= bad + STEADY_MS))
    }

    /// For how long there was no answer: from each failed attempt that follows an answer, until the next answer.
    pub(super) fn outage_ms(&self) -> u64 {
        let mut attempts = self.start_and_answer_ms.clone();
        attempts.sort_unstable();
        let (mut sum, mut since) = (0, None);
        for (began, answer) in &attempts {
            match answer {
                None => since = since.or(Some(*began)),
                Some(answer) => sum += since.take().map_or(0, |since| answer.saturating_sub(since)),
            }
        }
        sum + since.zip(attempts.last()).map_or(0, |(since, (last, _))| last - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_lasts_from_the_first_failed_attempt_until_the_next_answer() {
        // Attempts end in another order than they began.
        for (ended, outage_ms, is_steady) in [
            (&[][..], 0, false),
            (&[(0, Some(1)), (10, Some(12))], 0, true),
            (&[(0, Some(1)), (1400, Some(1420)), (10, None), (1390, None), (3390, Some(3391))], 1410, true),
            (&[(10, None), (20, Some(25)), (100, None), (110, None), (120, Some(121))], 36, false),
            (&[(0, Some(1)), (10, None), (5000, None)], 4990, false),
        ] {
            let attempts = ClientAttempts { start_and_answer_ms: ended.to_vec(), entry_interface: None };
            assert_eq!((attempts.outage_ms(), attempts.is_steady()), (outage_ms, is_steady), "{attempts:?}");
        }
    }
}
