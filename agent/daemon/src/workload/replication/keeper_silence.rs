//! Detects a hung *keeper*, which is the process that manages a replica. The agent waits for a keeper's
//! reports without a time limit, so a hang would otherwise go unnoticed.
//!
//! A keeper sends keepalive messages at a fixed interval. [`KeeperSilence`] counts the missed ones, and
//! [`KeeperProgress`] distinguishes a keeper that is merely busy from one that hangs.

use std::time::{Duration, Instant};

/// A keeper counts as hung after this many missed keepalives. Missed intervals are counted instead of
/// measuring elapsed time, because the agent may have been frozen together with the keeper.
const MISSED_KEEPALIVES_MAX: u32 = 6;
/// A silent keeper counts as making progress for this long after one of its child processes has exited.
const PROGRESS_WINDOW: Duration = Duration::from_secs(25);

/// A counter of the missed keepalives on one connection.
#[derive(Default)]
pub(super) struct KeeperSilence {
    missed: u32,
    /// Whether the keeper sends keepalives. Keepers from older releases do not. This is `None` until the
    /// first message.
    sends_keepalives: Option<bool>,
}

impl KeeperSilence {
    /// Records a message from the keeper.
    pub(super) fn note_message(&mut self, is_keepalive: bool) {
        self.missed = 0;
        self.sends_keepalives = Some(is_keepalive || self.sends_keepalives == Some(true));
    }

    /// Records that another keepalive interval has passed.
    pub(super) fn note_keepalive_due(&mut self) {
        if self.sends_keepalives != Some(false) {
            self.missed = self.missed.saturating_add(1);
        }
    }

    /// Whether more than one keepalive was missed. A single one may just be late.
    pub(super) fn has_missed_keepalives(&self) -> bool {
        self.missed > 1
    }

    pub(super) fn indicates_hang(&self) -> bool {
        self.missed >= MISSED_KEEPALIVES_MAX
    }
}

/// Tracks whether the child processes of a silent keeper are still completing.
#[derive(Default)]
pub(super) struct KeeperProgress {
    /// The total page faults of the keeper's exited children, and when that value was first seen. Every child
    /// increases the value, however briefly it runs.
    last_change: Option<(u64, Instant)>,
}

impl KeeperProgress {
    /// Takes a sample. `stat` is the content of the keeper's `/proc/PID/stat`.
    pub(super) fn observe(&mut self, stat: &str, now: Instant) {
        // `cminflt` is the eleventh field. Counting begins after the second field, the process name, which
        // may contain spaces.
        const CMINFLT_INDEX_AFTER_NAME: usize = 8;
        let faults = stat
            .rsplit_once(") ")
            .and_then(|(_, rest)| rest.split(' ').nth(CMINFLT_INDEX_AFTER_NAME)?.parse().ok());
        if faults != self.last_change.map(|(faults, _)| faults) {
            self.last_change = faults.map(|faults| (faults, now));
        }
    }

    pub(super) fn is_making_progress(&self, now: Instant) -> bool {
        self.last_change.is_some_and(|(_, changed_at)| now.duration_since(changed_at) < PROGRESS_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keeper_makes_progress_while_its_children_keep_exiting() {
        let mut progress = KeeperProgress::default();
        let start = Instant::now();
        for (second, faults, is_making_progress) in
            [(0, 90, true), (20, 180, true), (40, 180, true), (45, 180, false)]
        {
            let now = start + Duration::from_secs(second);
            progress.observe(&format!("7 (a) b) S 1 7 7 0 -1 4194560 {second} {faults} 0 0 3 1"), now);
            assert_eq!(progress.is_making_progress(now), is_making_progress, "{second}");
        }
    }

    /// A keeper is recognised as old once it has sent a message, but never a keepalive.
    #[test]
    fn an_old_keeper_without_keepalives_does_not_count_as_hung() {
        for (messages, hangs) in
            [(&[][..], true), (&[true, false], true), (&[false, true], true), (&[false], false)]
        {
            let mut silence = KeeperSilence::default();
            silence.note_keepalive_due();
            for is_keepalive in messages {
                silence.note_message(*is_keepalive);
            }
            for _ in 1..MISSED_KEEPALIVES_MAX {
                silence.note_keepalive_due();
            }
            assert_eq!(silence.indicates_hang(), messages.is_empty());
            silence.note_keepalive_due();
            assert_eq!(silence.indicates_hang(), hangs, "{messages:?}");
        }
    }
}
