//! Several labs at a time, as many as the processors carry, and the closing line.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::lab::wait;

/// A lab that has just started shows its load within this time.
const LOAD_WINDOW: Duration = Duration::from_secs(1);
/// No further lab starts while tasks wait for a processor for a larger share of the time.
const PRESSURE_MAX: f64 = 0.35;

/// So many labs for each processor that this process may use. A quota of its cgroup counts.
#[must_use]
pub fn per_processor(labs: usize) -> usize {
    labs * std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Does each of these, at most `jobs` at a time, and prints a closing line. `passes` does one and says whether it passed; so says this of
/// all. Beside the first one, an item starts only while the processors have time left.
pub fn run<T: Sync>(items: &[T], jobs: usize, passes: impl Fn(&T) -> bool + Sync) -> bool {
    let queue = Mutex::new(items.iter());
    let (running, passed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let next = || {
        // Held during the wait, so that one reading admits one item.
        let mut queue = queue.lock().ok()?;
        let item = queue.next()?;
        while running.load(Ordering::Relaxed) > 0 && processors_are_busy() {}
        running.fetch_add(1, Ordering::Relaxed);
        Some(item)
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(item) = next() {
                    passed.fetch_add(usize::from(passes(item)), Ordering::Relaxed);
                    running.fetch_sub(1, Ordering::Relaxed);
                }
            });
        }
    });
    let passed = passed.into_inner();
    println!("{passed} passed, {} failed", items.len() - passed);
    passed == items.len()
}

/// Watches the processors for a moment. A kernel without pressure stall information never calls them busy.
fn processors_are_busy() -> bool {
    let read = || stalled(&std::fs::read_to_string("/proc/pressure/cpu").ok()?);
    let (begun, before) = (Instant::now(), read());
    wait::pause(LOAD_WINDOW);
    let stalled = read().zip(before).map(|(after, before)| after.saturating_sub(before));
    stalled.is_some_and(|stalled| stalled > begun.elapsed().mul_f64(PRESSURE_MAX))
}

/// For how long some task has waited for a processor since the boot (Linux, `Documentation/accounting/psi.rst`).
fn stalled(pressure: &str) -> Option<Duration> {
    let line = pressure.lines().find(|line| line.starts_with("some "))?;
    line.rsplit_once("total=")?.1.parse().ok().map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_fails_fails_all_and_each_is_done_once() {
        let done = AtomicUsize::new(0);
        let passes = |item: &usize| {
            done.fetch_add(*item, Ordering::Relaxed);
            *item != 3
        };
        assert!(run(&[1, 2, 4], 2, passes) && !run(&[1, 3], 5, passes));
        assert_eq!(done.into_inner(), 11);
    }

    #[test]
    fn the_pressure_is_that_of_some_task() {
        let pressure = "some avg10=1.00 avg60=0.50 avg300=0.10 total=2500000\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        assert_eq!(stalled(pressure), Some(Duration::from_millis(2500)));
        assert_eq!(stalled(""), None);
    }
}
