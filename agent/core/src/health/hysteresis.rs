//! From grades of single samples to a verdict that does not flap.

use serde::{Deserialize, Serialize};

use super::ProbeVerdict;

/// The course of one probe. A verdict turns for the worse after so many samples in a row that are worse, and back after so many
/// that are better; a sample that tells nothing breaks either row, and as many of those in a row make the verdict unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hysteresis {
    verdict: ProbeVerdict,
    row: Row,
}

/// Samples in a row that point the same way, and the least that they all say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Row {
    None,
    Worse { count: u32, mildest: ProbeVerdict },
    Better { count: u32, worst: ProbeVerdict },
    Untold { count: u32 },
}

impl Default for Hysteresis {
    fn default() -> Self {
        Self { verdict: ProbeVerdict::Unknown, row: Row::None }
    }
}

impl Hysteresis {
    /// The verdict after the samples so far.
    #[must_use]
    pub fn verdict(&self) -> ProbeVerdict {
        self.verdict
    }

    /// Takes one sample's grade; `after` in a row turn the verdict for the worse, `back` for the better. True if it turned.
    pub fn observe(&mut self, grade: ProbeVerdict, after: u32, back: u32) -> bool {
        self.row = match (self.verdict, grade) {
            (ProbeVerdict::Healthy, ProbeVerdict::Healthy)
            | (ProbeVerdict::Degraded, ProbeVerdict::Degraded)
            | (ProbeVerdict::Failed, ProbeVerdict::Failed)
            | (ProbeVerdict::Unknown, ProbeVerdict::Unknown) => Row::None,
            // Nothing is known yet: that something serves is seen at once, that it does not is seen as often as ever.
            (ProbeVerdict::Unknown, ProbeVerdict::Healthy | ProbeVerdict::Degraded) => {
                Row::Better { count: back, worst: grade }
            }
            (ProbeVerdict::Unknown, ProbeVerdict::Failed)
            | (ProbeVerdict::Healthy, ProbeVerdict::Degraded | ProbeVerdict::Failed)
            | (ProbeVerdict::Degraded, ProbeVerdict::Failed) => self.row.worse(grade),
            (ProbeVerdict::Degraded, ProbeVerdict::Healthy)
            | (ProbeVerdict::Failed, ProbeVerdict::Healthy | ProbeVerdict::Degraded) => {
                self.row.better(grade)
            }
            (
                ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Failed,
                ProbeVerdict::Unknown,
            ) => self.row.untold(),
        };
        let turned = match self.row {
            Row::Worse { count, mildest } if count >= after => mildest,
            Row::Better { count, worst } if count >= back => worst,
            Row::Untold { count } if count >= after => ProbeVerdict::Unknown,
            Row::None | Row::Worse { .. } | Row::Better { .. } | Row::Untold { .. } => return false,
        };
        self.verdict = turned;
        self.row = Row::None;
        true
    }
}

impl Row {
    fn worse(self, grade: ProbeVerdict) -> Self {
        match self {
            Self::Worse { count, mildest } => {
                let mildest = if mildest == ProbeVerdict::Degraded { mildest } else { grade };
                Self::Worse { count: count.saturating_add(1), mildest }
            }
            Self::None | Self::Better { .. } | Self::Untold { .. } => {
                Self::Worse { count: 1, mildest: grade }
            }
        }
    }

    fn better(self, grade: ProbeVerdict) -> Self {
        match self {
            Self::Better { count, worst } => {
                let worst = if worst == ProbeVerdict::Degraded { worst } else { grade };
                Self::Better { count: count.saturating_add(1), worst }
            }
            Self::None | Self::Worse { .. } | Self::Untold { .. } => Self::Better { count: 1, worst: grade },
        }
    }

    fn untold(self) -> Self {
        match self {
            Self::Untold { count } => Self::Untold { count: count.saturating_add(1) },
            Self::None | Self::Worse { .. } | Self::Better { .. } => Self::Untold { count: 1 },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The verdicts after each of a row of samples: `h`, `d`, `f`, `?`.
    fn course(samples: &str) -> String {
        let mut course = Hysteresis::default();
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
        let mut after = |sample| {
            course.observe(grade(sample), 3, 2);
            letter(course.verdict())
        };
        samples.chars().map(&mut after).collect()
    }

    #[test]
    fn three_in_a_row_make_a_verdict_and_two_take_it_back() {
        for (samples, verdicts) in [
            ("h", "h"),
            ("fff", "??f"),
            ("ffh", "??h"),
            ("hffhff", "hhhhhh"),
            ("hfffhh", "hhhffh"),
            ("hfffhfhh", "hhhffffh"),
            // The mildest of a row that gets worse, the worst of one that gets better.
            ("hfdf", "hhhd"),
            ("hfdffff", "hhhdddf"),
            ("hfffdh", "hhhffd"),
            // An unknown sample counts neither way.
            ("hff?f", "hhhhh"),
            ("hfff h?h", "hhhfffff"),
            ("h???", "hhh?"),
            ("hfff???", "hhhfff?"),
            ("?d", "?d"),
        ] {
            assert_eq!(course(samples), verdicts, "{samples}");
        }
    }

    proptest! {
        /// Whatever comes before: fewer failures in a row than asked for never make a verdict of failure.
        #[test]
        fn no_verdict_of_failure_without_its_row(samples in "[hdf?]{0,40}") {
            let verdicts: Vec<char> = course(&samples).chars().collect();
            let samples: Vec<char> = samples.chars().collect();
            for (at, pair) in verdicts.windows(2).enumerate() {
                if pair == ['h', 'f'] || pair == ['d', 'f'] || pair == ['?', 'f'] {
                    prop_assert!(samples[at - 1..=at + 1].iter().all(|sample| *sample == 'f'));
                }
            }
        }
    }
}
