//! Whether a program that keeps a copy hangs. The engine waits for its reports without a time limit.

use std::time::{Duration, Instant};

/// A program hangs if it has missed so many signs of life. They are counted, because the agent may have stood still together with the program.
const MISSED_MAX: u32 = 6;
/// A silent program makes progress for so long after one of its tools has ended.
const TOOL_TAKES: Duration = Duration::from_secs(25);

/// The silence on one connection.
#[derive(Default)]
pub(super) struct KeeperSilence {
    missed: u32,
    /// `None`: the program has said nothing yet. One of an earlier release gives no signs of life.
    gives_signs: Option<bool>,
}

impl KeeperSilence {
    /// The program has sent a message.
    pub(super) fn note_message(&mut self, is_sign_of_life: bool) {
        self.missed = 0;
        self.gives_signs = Some(is_sign_of_life || self.gives_signs == Some(true));
    }

    /// A sign of life is due.
    pub(super) fn note_heartbeat_due(&mut self) {
        self.missed = self.missed.saturating_add(u32::from(self.gives_signs != Some(false)));
    }

    /// A single missed sign may only be a little late.
    pub(super) fn has_missed_heartbeats(&self) -> bool {
        self.missed > 1
    }

    pub(super) fn is_too_long(&self) -> bool {
        self.missed >= MISSED_MAX
    }
}

/// Whether a silent program still gets its tools done.
#[derive(Default)]
pub(super) struct KeeperProgress {
    /// The page faults of its children that have ended, and when that number was first seen. Each child adds to it, however quick it is.
    seen: Option<(u64, Instant)>,
}

impl KeeperProgress {
    /// `stat` is the program's `/proc/PID/stat`, whose eleventh field is `cminflt`. The second one, its name, may have spaces.
    pub(super) fn observe(&mut self, stat: &str, now: Instant) {
        let faults = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(8)?.parse().ok());
        if faults != self.seen.map(|(faults, _)| faults) {
            self.seen = faults.map(|faults| (faults, now));
        }
    }

    pub(super) fn is_advancing(&self, now: Instant) -> bool {
        self.seen.is_some_and(|(_, at)| now.duration_since(at) < TOOL_TAKES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lasts_while_tools_end() {
        let (mut progress, begun) = (KeeperProgress::default(), Instant::now());
        for (second, faults, goes_on) in [(0, 90, true), (20, 180, true), (40, 180, true), (45, 180, false)] {
            let now = begun + Duration::from_secs(second);
            progress.observe(&format!("7 (a) b) S 1 7 7 0 -1 4194560 {second} {faults} 0 0 3 1"), now);
            assert_eq!(progress.is_advancing(now), goes_on, "{second}");
        }
    }

    #[test]
    fn a_program_of_an_earlier_release_may_be_silent_once_it_has_answered() {
        for (messages, hangs) in
            [(&[][..], true), (&[true, false], true), (&[false, true], true), (&[false], false)]
        {
            let mut silence = KeeperSilence::default();
            silence.note_heartbeat_due();
            messages.iter().for_each(|is_sign_of_life| silence.note_message(*is_sign_of_life));
            (1..MISSED_MAX).for_each(|_| silence.note_heartbeat_due());
            assert_eq!(silence.is_too_long(), messages.is_empty());
            silence.note_heartbeat_due();
            assert_eq!(silence.is_too_long(), hangs, "{messages:?}");
        }
    }
}
