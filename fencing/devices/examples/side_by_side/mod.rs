//! Output formatting for the benchmarks that compare a driver with another tool.

use std::time::Duration;

/// Prints the median, the minimum and the maximum of `times` on one line.
pub(crate) fn print_times(name: &str, mut times: Vec<Duration>) {
    times.sort();
    let ms = |time: &Duration| time.as_secs_f64() * 1000.0;
    let median = times[times.len() / 2];
    let min = times[0];
    let max = times[times.len() - 1];
    println!("  {name:<32} {:>9.1} ({:.1}-{:.1}) ms", ms(&median), ms(&min), ms(&max));
}
