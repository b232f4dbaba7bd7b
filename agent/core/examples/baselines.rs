//! Measures the memory and the processor time that the baselines of 500 metrics need.
//!
//! A *baseline* is the normal range of a metric, which a health probe learns from its samples. The program
//! feeds one probe with samples, and counts its memory with a wrapper around the allocator. The processor time
//! is printed as a share of one core, at one sample a minute. Run the program with `--release`.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a benchmark needs the clock, and may panic if it fails"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use palisade_config::{Cluster, ProbeId};
use palisade_core::health::{CapacitySample, HostProbes, ProbeSample};
use palisade_proto::{HostId, Time};

const METRIC_COUNT: usize = 500;
const SAMPLE_COUNT: u32 = 2_000;
const MINUTE_US: f64 = 60e6;

/// The system allocator, with a count of the bytes that are currently allocated.
struct CountingAllocator;

static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

// SAFETY: Every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED_BYTES.fetch_add(layout.size(), Relaxed);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() {
    let config = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
        [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
        [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n";
    let cluster = Cluster::parse(config, "bench").unwrap();
    let mut probes = HostProbes::default().reconfigured(&cluster, HostId::new(0).unwrap());
    let sample_at = |minute: u32| {
        let pressure_permille =
            (0..METRIC_COUNT).map(|index| (format!("number {index:03}"), minute % 300)).collect();
        ProbeSample::Capacity(CapacitySample { pressure_permille, ..CapacitySample::default() })
    };
    let bytes_before = ALLOCATED_BYTES.load(Relaxed);
    let mut elapsed = Duration::ZERO;
    for minute in 0..SAMPLE_COUNT {
        let sample = sample_at(minute);
        let start = Instant::now();
        probes.add_sample(ProbeId::from_name("capacity"), &sample, Time(u64::from(minute) * 60_000));
        elapsed += start.elapsed();
    }
    let used_bytes = ALLOCATED_BYTES.load(Relaxed).saturating_sub(bytes_before);
    let us_per_sample = elapsed.as_secs_f64() * 1e6 / f64::from(SAMPLE_COUNT);
    println!(
        "figure: {} metrics: {used_bytes} bytes of memory, {us_per_sample:.0} us per sample, {:.5} % of a core at one sample a minute",
        probes.last_measurements().count(),
        us_per_sample / MINUTE_US * 100.0
    );
}
