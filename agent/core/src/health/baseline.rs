//! Learns the normal range of a metric, and detects values outside that range.
//!
//! Anomalies are only reported to monitoring. No fencing or placement decision depends on them.

use serde::{Deserialize, Serialize};

/// The number of samples that are needed before anomalies are reported.
const WARM_UP_SAMPLES: u32 = 30;
/// The lower limit for the weight of a new sample in the moving average. At one sample per minute, the
/// average covers about five hours.
const MIN_SAMPLE_WEIGHT: f64 = 1.0 / 300.0;
/// A value is anomalous only if it is more than this many standard deviations from the mean.
const ANOMALY_STD_DEVIATIONS: f64 = 2.0;
/// A value is anomalous only if it differs from the mean by more than this fraction. This keeps a very steady
/// metric from reporting tiny changes.
const MIN_RELATIVE_CHANGE: f64 = 0.05;

/// The exponentially weighted mean and variance of one metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MetricBaseline {
    count: u32,
    mean: f64,
    variance: f64,
}

/// A value outside the normal range of its metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Anomaly {
    /// The measured value.
    pub value: f64,
    /// The mean of the earlier values.
    pub mean: f64,
    /// The standard deviation of the earlier values.
    pub std_deviation: f64,
}

impl MetricBaseline {
    /// Adds `value` to the baseline, and returns an anomaly if it is unusual compared with the earlier values.
    pub fn observe(&mut self, value: f64) -> Option<Anomaly> {
        if !value.is_finite() {
            return None;
        }
        let anomaly = self.detect_anomaly(value);

        self.count = self.count.saturating_add(1);
        // The first samples form an arithmetic mean. Once the weight has fallen to `MIN_SAMPLE_WEIGHT`, the
        // mean becomes an exponential moving average.
        let weight = (1.0 / f64::from(self.count)).max(MIN_SAMPLE_WEIGHT);
        let difference = value - self.mean;
        self.mean += weight * difference;
        self.variance = (1.0 - weight) * (self.variance + weight * difference * difference);
        anomaly
    }

    fn detect_anomaly(&self, value: f64) -> Option<Anomaly> {
        let std_deviation = self.variance.max(0.0).sqrt();
        let distance = (value - self.mean).abs();
        let is_anomalous = self.count >= WARM_UP_SAMPLES
            && distance > ANOMALY_STD_DEVIATIONS * std_deviation
            && distance > MIN_RELATIVE_CHANGE * self.mean.abs();
        if is_anomalous { Some(Anomaly { value, mean: self.mean, std_deviation }) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn outlier_is_detected_after_the_warm_up() {
        let mut baseline = MetricBaseline::default();
        for index in 0..WARM_UP_SAMPLES {
            assert_eq!(baseline.observe(50.0 + f64::from(index % 3)), None);
        }
        assert_eq!(baseline.observe(52.0), None);
        let anomaly = baseline.observe(80.0).unwrap();
        assert!((50.0..53.0).contains(&anomaly.mean) && anomaly.std_deviation < 1.5, "{anomaly:?}");
    }

    #[test]
    fn small_change_in_a_constant_metric_is_not_an_anomaly() {
        let mut baseline = MetricBaseline::default();
        for _ in 0..100 {
            assert_eq!(baseline.observe(40.0), None);
        }
        assert_eq!(baseline.observe(41.0), None);
        assert!(baseline.observe(50.0).is_some());
    }

    #[test]
    fn baseline_adapts_to_a_lasting_change() {
        let mut baseline = MetricBaseline::default();
        assert!((0..100).all(|_| baseline.observe(10.0).is_none()));
        assert!((0..2000).filter(|_| baseline.observe(90.0).is_some()).count() < 200);
        assert_eq!(baseline.observe(90.0), None);
        assert!(baseline.observe(10.0).is_some());
    }

    proptest! {
        #[test]
        fn mean_stays_within_the_range_of_the_samples(values in proptest::collection::vec(-1e9..1e9f64, 1..200)) {
            let mut baseline = MetricBaseline::default();
            for value in &values {
                let _ = baseline.observe(*value);
            }
            let (min, max) =
                values.iter().fold((f64::MAX, f64::MIN), |(min, max), value| (min.min(*value), max.max(*value)));
            prop_assert!(baseline.mean >= min - 1e-3 && baseline.mean <= max + 1e-3);
            prop_assert!(baseline.variance >= -1e-3);
        }
    }
}
