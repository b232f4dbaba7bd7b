//! Turns the grades of a probe's individual samples into a verdict that does not flap.
//!
//! The verdict changes only after several samples in a row disagree with it in the same direction.

use serde::{Deserialize, Serialize};

use super::ProbeVerdict;

/// The current verdict of one probe, and its progress towards a different verdict.
///
/// A sample with the grade `Unknown` interrupts a streak of better or worse samples. Enough such samples in a
/// row make the verdict `Unknown`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hysteresis {
    verdict: ProbeVerdict,
    #[serde(rename = "row")]
    streak: Streak,
}

/// The most recent consecutive samples that differ from the current verdict in the same direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Row")]
enum Streak {
    /// The latest sample agrees with the verdict.
    None,
    /// The samples are worse than the verdict. The least severe of them becomes the next verdict.
    Worse { count: u32, mildest: ProbeVerdict },
    /// The samples are better than the verdict. The most severe of them becomes the next verdict.
    Better { count: u32, worst: ProbeVerdict },
    /// The samples have the grade `Unknown`.
    #[serde(rename = "Untold")]
    Inconclusive { count: u32 },
}

impl Default for Hysteresis {
    fn default() -> Self {
        Self { verdict: ProbeVerdict::Unknown, streak: Streak::None }
    }
}

impl Hysteresis {
    /// Returns the current verdict.
    #[must_use]
    pub fn verdict(&self) -> ProbeVerdict {
        self.verdict
    }

    /// Processes the grade of one sample, and returns `true` if the verdict has changed.
    ///
    /// The verdict gets worse or becomes unknown after `failure_threshold` samples in a row, and gets better
    /// after `recovery_threshold` samples in a row.
    pub fn observe(&mut self, grade: ProbeVerdict, failure_threshold: u32, recovery_threshold: u32) -> bool {
        self.streak = match (self.verdict, grade) {
            (ProbeVerdict::Healthy, ProbeVerdict::Healthy)
            | (ProbeVerdict::Degraded, ProbeVerdict::Degraded)
            | (ProbeVerdict::Failed, ProbeVerdict::Failed)
            | (ProbeVerdict::Unknown, ProbeVerdict::Unknown) => Streak::None,
            // While the verdict is unknown, a single healthy or degraded sample decides it. Failed samples
            // still have to reach `failure_threshold`.
            (ProbeVerdict::Unknown, ProbeVerdict::Healthy | ProbeVerdict::Degraded) => {
                Streak::Better { count: recovery_threshold, worst: grade }
            }
            (ProbeVerdict::Unknown, ProbeVerdict::Failed)
            | (ProbeVerdict::Healthy, ProbeVerdict::Degraded | ProbeVerdict::Failed)
            | (ProbeVerdict::Degraded, ProbeVerdict::Failed) => self.streak.with_worse_sample(grade),
            (ProbeVerdict::Degraded, ProbeVerdict::Healthy)
            | (ProbeVerdict::Failed, ProbeVerdict::Healthy | ProbeVerdict::Degraded) => {
                self.streak.with_better_sample(grade)
            }
            (
                ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Failed,
                ProbeVerdict::Unknown,
            ) => self.streak.with_unknown_sample(),
        };
        let new_verdict = match self.streak {
            Streak::Worse { count, mildest } if count >= failure_threshold => mildest,
            Streak::Better { count, worst } if count >= recovery_threshold => worst,
            Streak::Inconclusive { count } if count >= failure_threshold => ProbeVerdict::Unknown,
            Streak::None | Streak::Worse { .. } | Streak::Better { .. } | Streak::Inconclusive { .. } => {
                return false;
            }
        };
        self.verdict = new_verdict;
        self.streak = Streak::None;
        true
    }
}

impl Streak {
    fn with_worse_sample(self, grade: ProbeVerdict) -> Self {
        match self {
            Self::Worse { count, mildest } => {
                let mildest = if mildest == ProbeVerdict::Degraded { mildest } else { grade };
                Self::Worse { count: count.saturating_add(1), mildest }
            }
            Self::None | Self::Better { .. } | Self::Inconclusive { .. } => {
                Self::Worse { count: 1, mildest: grade }
            }
        }
    }

    fn with_better_sample(self, grade: ProbeVerdict) -> Self {
        match self {
            Self::Better { count, worst } => {
                let worst = if worst == ProbeVerdict::Degraded { worst } else { grade };
                Self::Better { count: count.saturating_add(1), worst }
            }
            Self::None | Self::Worse { .. } | Self::Inconclusive { .. } => {
                Self::Better { count: 1, worst: grade }
            }
        }
    }

    fn with_unknown_sample(self) -> Self {
        match self {
            Self::Inconclusive { count } => Self::Inconclusive { count: count.saturating_add(1) },
            Self::None | Self::Worse { .. } | Self::Better { .. } => Self::Inconclusive { count: 1 },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the verdict after each sample. The letters are `h` for healthy, `d` for degraded, `f` for
    /// failed and `?` for unknown.
    fn verdicts_after(samples: &str) -> String {
        let mut hysteresis = Hysteresis::default();
        let letter = |verdict| match verdict {
            ProbeVerdict::Healthy => 'h',
            ProbeVerdict::Degraded => 'd',
            ProbeVerdict::Failed => 'f',
            ProbeVerdict::Unknown => '?',
        };
        let grade = |sample| match sample {
            'h' => ProbeVerdict::Healthy,
            'd' => ProbeVerdict::Degraded,
            'f' => ProbeVerdict::Failed,
            _ => ProbeVerdict::Unknown,
        };
        let mut observe = |sample| {
            hysteresis.observe(grade(sample), 3, 2);
            letter(hysteresis.verdict())
        };
        samples.chars().map(&mut observe).collect()
    }

    #[test]
    fn verdict_worsens_after_three_samples_and_recovers_after_two() {
        for (samples, verdicts) in [
            ("h", "h"),
            ("fff", "??f"),
            ("ffh", "??h"),
            ("hffhff", "hhhhhh"),
            ("hfffhh", "hhhffh"),
            ("hfffhfhh", "hhhffffh"),
            // After a mix of degraded and failed (or healthy) samples, the verdict becomes degraded.
            ("hfdf", "hhhd"),
            ("hfdffff", "hhhdddf"),
            ("hfffdh", "hhhffd"),
            // An unknown sample restarts the count in either direction.
            ("hff?f", "hhhhh"),
            ("hfff h?h", "hhhfffff"),
            ("h???", "hhh?"),
            ("hfff???", "hhhfff?"),
            ("?d", "?d"),
        ] {
            assert_eq!(verdicts_after(samples), verdicts, "{samples}");
        }
    }

    proptest! {
        #[test]
        fn verdict_becomes_failed_only_after_three_consecutive_failures(samples in "[hdf?]{0,40}") {
            let verdicts: Vec<char> = verdicts_after(&samples).chars().collect();
            let samples: Vec<char> = samples.chars().collect();
            for (index, pair) in verdicts.windows(2).enumerate() {
                if pair == ['h', 'f'] || pair == ['d', 'f'] || pair == ['?', 'f'] {
                    prop_assert!(samples[index - 1..=index + 1].iter().all(|sample| *sample == 'f'));
                }
            }
        }
    }
}
