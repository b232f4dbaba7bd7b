//! Predicts when a steadily growing metric, such as disk usage, will reach its limit.
//!
//! The metric is sampled on several time scales, from minutes to days. A scale makes a prediction only if the
//! metric has grown in each of its recent periods, so a single jump, such as copying a large file, is not
//! mistaken for a trend.

use heapless::Deque;
use palisade_proto::{Duration, Time};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
/// The number of consecutive periods in which the metric must have grown.
const PERIODS: usize = 3;

/// A time scale on which growth is measured.
#[derive(Clone, Copy)]
struct TimeScale {
    /// The time between two samples.
    period_secs: u64,
    /// How far into the future this scale may predict.
    horizon_secs: u64,
}

/// The time scales, shortest first. The longest scale detects growth that happens only once a day, such as
/// that from a nightly backup.
const SCALES: [TimeScale; 5] = [
    TimeScale { period_secs: MINUTE, horizon_secs: 20 * MINUTE },
    TimeScale { period_secs: 10 * MINUTE, horizon_secs: 4 * HOUR },
    TimeScale { period_secs: 30 * MINUTE, horizon_secs: 12 * HOUR },
    TimeScale { period_secs: 2 * HOUR, horizon_secs: 48 * HOUR },
    TimeScale { period_secs: 24 * HOUR, horizon_secs: 48 * HOUR },
];

/// The recent history of one metric on each time scale.
#[derive(Clone, Debug, Default)]
pub struct Trend([SampleHistory; SCALES.len()]);

impl Trend {
    /// Records a measurement, and returns the predicted time until the metric reaches `limit`.
    ///
    /// Returns `None` if the limit has already been reached, or if no scale predicts that it will be reached
    /// within that scale's horizon.
    pub fn observe(&mut self, now: Time, value: f64, limit: f64) -> Option<Duration> {
        if !value.is_finite() {
            return None;
        }
        for (history, scale) in self.0.iter_mut().zip(SCALES) {
            history.record_if_due(now, value, Duration::secs(scale.period_secs));
        }
        if value < limit { self.time_to_grow_by(limit - value) } else { None }
    }

    /// Returns the earliest prediction of any scale.
    fn time_to_grow_by(&self, amount: f64) -> Option<Duration> {
        let predictions = self.0.iter().zip(SCALES).filter_map(|(history, scale)| {
            // The cast saturates.
            let time_left = Duration((amount / history.steady_growth_per_ms()?) as u64);
            if time_left <= Duration::secs(scale.horizon_secs) { Some(time_left) } else { None }
        });
        predictions.min()
    }
}

/// The times and values at the boundaries of the last periods of one scale, oldest first.
#[derive(Clone, Debug, Default)]
struct SampleHistory(Deque<(Time, f64), { PERIODS + 1 }>);

impl SampleHistory {
    fn record_if_due(&mut self, now: Time, value: f64, period: Duration) {
        let is_due = self.0.back().is_none_or(|(sampled_at, _)| now.since(*sampled_at) >= period);
        if !is_due {
            return;
        }
        if self.0.is_full() {
            self.0.pop_front();
        }
        // The queue has room now, so this cannot fail.
        let _ = self.0.push_back((now, value));
    }

    /// Returns the growth rate of the slowest period, or `None` unless the metric has grown in every period.
    fn steady_growth_per_ms(&self) -> Option<f64> {
        if !self.0.is_full() {
            return None;
        }
        let periods = self.0.iter().zip(self.0.iter().skip(1));
        // The cast is exact below 2^53 ms.
        let rates = periods.map(|((start, start_value), (end, end_value))| {
            (end_value - start_value) / end.since(*start).0 as f64
        });
        rates.reduce(f64::min).filter(|rate| *rate > 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples `percent` once a minute for 20 days. Returns the minute of the first prediction, and the
    /// predicted number of hours until 100 %.
    fn first_prediction(percent: fn(f64) -> f64) -> Option<(u32, u64)> {
        let mut trend = Trend::default();
        (0..20 * 1440).find_map(|minute| {
            let time_left = trend.observe(Time(u64::from(minute) * 60_000), percent(minute.into()), 100.0)?;
            Some((minute, time_left.0.div_ceil(3_600_000)))
        })
    }

    #[test]
    fn steady_growth_is_predicted_before_the_limit_is_reached() {
        assert_eq!(first_prediction(|minute| 80.0 + minute), Some((3, 1)));
        assert_eq!(first_prediction(|minute| 50.0 + minute / 10.0), Some((90, 7)));
        assert_eq!(first_prediction(|minute| 60.0 + minute / 128.0), Some((2240, 48)));
        // Usage grows by 4 % each night.
        assert_eq!(first_prediction(|minute| 53.0 + 4.0 * (minute / 1440.0).floor()), Some((10 * 1440, 42)));
        // Usage starts to grow after ten days without change.
        assert_eq!(first_prediction(|minute| 80.0 + (minute - 14_400.0).max(0.0) / 10.0), Some((14_430, 3)));
    }

    #[test]
    fn single_jumps_oscillation_and_slow_growth_give_no_prediction() {
        let harmless: [fn(f64) -> f64; 5] = [
            |_| 50.0,
            |minute| 40.0 + 20.0 * (minute % 2.0),
            |minute| 90.0 - minute / 1000.0,
            |minute| 50.0 + minute / 1000.0,
            // A one-off copy uses up 5 % within an hour.
            |minute| 60.0 + minute / 10_000.0 + (minute - 3000.0).clamp(0.0, 60.0) / 12.0,
        ];
        for (index, percent) in harmless.into_iter().enumerate() {
            assert_eq!(first_prediction(percent), None, "{index}");
        }
    }
}
