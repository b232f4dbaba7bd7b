//! When a number that grows steadily will reach its limit. One step, such as a copied file, is not a trend.

use heapless::Deque;
use palisade_proto::{Duration, Time};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
/// A number must have grown in so many periods in a row.
const PERIODS: usize = 3;
/// The lengths of periods, and how far ahead each may look, in seconds. The longest one sees what grows once a night.
const SCALES: [(u64, u64); 5] = [
    (MINUTE, 20 * MINUTE),
    (10 * MINUTE, 4 * HOUR),
    (30 * MINUTE, 12 * HOUR),
    (2 * HOUR, 48 * HOUR),
    (24 * HOUR, 48 * HOUR),
];

/// A number's recent past: for each scale, its values at the ends of the last periods.
#[derive(Clone, Debug, Default)]
pub struct Trend([Deque<(Time, f64), { PERIODS + 1 }>; SCALES.len()]);

impl Trend {
    /// Takes a value. Returns the time until it reaches `limit` at the pace of its slowest period, if that is soon.
    pub fn observe(&mut self, now: Time, value: f64, limit: f64) -> Option<Duration> {
        if !value.is_finite() {
            return None;
        }
        let forecasts = self.0.iter_mut().zip(SCALES).filter_map(|(points, (period, horizon))| {
            if points.back().is_none_or(|(last, _)| now.since(*last) >= Duration::secs(period)) {
                if points.is_full() {
                    points.pop_front();
                }
                points.push_back((now, value)).ok()?;
            }
            let periods = points.iter().zip(points.iter().skip(1));
            // The casts are exact below 2^53 ms, and the last one saturates.
            let paces =
                periods.map(|((from, before), (to, after))| (after - before) / to.since(*from).0 as f64);
            let pace = paces.reduce(f64::min).filter(|pace| points.is_full() && *pace > 0.0)?;
            Some(Duration(((limit - value) / pace) as u64)).filter(|left| *left <= Duration::secs(horizon))
        });
        forecasts.min().filter(|_| value < limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first minute with a forecast, and the hours that it names.
    fn first_forecast(percent: fn(f64) -> f64) -> Option<(u32, u64)> {
        let mut trend = Trend::default();
        (0..20 * 1440).find_map(|minute| {
            let left = trend.observe(Time(u64::from(minute) * 60_000), percent(minute.into()), 100.0)?;
            Some((minute, left.0.div_ceil(3_600_000)))
        })
    }

    #[test]
    fn steady_growth_is_told_in_time() {
        assert_eq!(first_forecast(|minute| 80.0 + minute), Some((3, 1)));
        assert_eq!(first_forecast(|minute| 50.0 + minute / 10.0), Some((90, 7)));
        assert_eq!(first_forecast(|minute| 60.0 + minute / 128.0), Some((2240, 48)));
        // Each night adds 4 %.
        assert_eq!(first_forecast(|minute| 53.0 + 4.0 * (minute / 1440.0).floor()), Some((10 * 1440, 42)));
        // After ten quiet days.
        assert_eq!(first_forecast(|minute| 80.0 + (minute - 14_400.0).max(0.0) / 10.0), Some((14_430, 3)));
    }

    #[test]
    fn a_copy_a_swing_and_slow_growth_are_not_told() {
        let harmless: [fn(f64) -> f64; 5] = [
            |_| 50.0,
            |minute| 40.0 + 20.0 * (minute % 2.0),
            |minute| 90.0 - minute / 1000.0,
            |minute| 50.0 + minute / 1000.0,
            // An hour of copying takes 5 %.
            |minute| 60.0 + minute / 10_000.0 + (minute - 3000.0).clamp(0.0, 60.0) / 12.0,
        ];
        for (which, percent) in harmless.into_iter().enumerate() {
            assert_eq!(first_forecast(percent), None, "{which}");
        }
    }
}
