//! Describes a violated inequality between timeouts (SAFE-10). [`crate::timing_check`] lists the
//! inequalities.

use core::fmt;

use palisade_proto::Duration;

/// One inequality between timeouts that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimingContradiction {
    left: String,
    value: Duration,
    relation: BoundComparison,
    right: String,
    bound: Duration,
    /// The settings involved, beginning with the one that is most likely wrong.
    pub(crate) settings: Vec<String>,
}

impl fmt::Display for TimingContradiction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { left, value, relation, right, bound, .. } = self;
        write!(f, "{left} ({value}) must be {relation} {right} = {bound}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BoundComparison {
    AtLeast,
    AtMost,
    Above,
    Below,
}

impl BoundComparison {
    fn holds(self, value: Duration, bound: Duration) -> bool {
        match self {
            Self::AtLeast => value >= bound,
            Self::AtMost => value <= bound,
            Self::Above => value > bound,
            Self::Below => value < bound,
        }
    }
}

impl fmt::Display for BoundComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AtLeast => "at least",
            Self::AtMost => "at most",
            Self::Above => "more than",
            Self::Below => "less than",
        })
    }
}

/// Collects the violated inequalities in the order in which they are checked.
#[derive(Default)]
pub(crate) struct TimingContradictions(pub(crate) Vec<TimingContradiction>);

impl TimingContradictions {
    /// Records a contradiction unless `value` and `bound` satisfy `relation`. `left` and `right` are the
    /// labels of the two durations in the message.
    pub(crate) fn require(
        &mut self,
        (left, value): (&str, Duration),
        relation: BoundComparison,
        (right, bound): (&str, Duration),
        settings: &[&str],
    ) {
        if !relation.holds(value, bound) {
            self.0.push(TimingContradiction {
                left: left.to_owned(),
                value,
                relation,
                right: right.to_owned(),
                bound,
                settings: settings.iter().map(|setting| (*setting).to_owned()).collect(),
            });
        }
    }
}
