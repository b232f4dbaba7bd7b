//! The `capacity` probe, which measures this host's load, memory, disk space, temperatures and corrected
//! memory errors.
//!
//! The values come from the `sysinfo` crate where possible, and otherwise from `/proc` and `/sys`. A value
//! that cannot be read is left out of the sample.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use palisade_client::inventory::{Utilization, ZFS_ARC_STATS_PATH, reclaimable_zfs_cache};
use palisade_core::health::CapacitySample;
use palisade_os::file;
use sysinfo::{Components, MemoryRefreshKind, System};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

const PRESSURE_RESOURCES: [&str; 3] = ["cpu", "memory", "io"];
/// SAFE-12: the maximum number of temperature sensors in a sample. A large mainboard has about fifty.
const MAX_SENSORS: usize = 64;

impl ProbeDriver for probe::Capacity {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let disks = self.disks.clone();
        context.guard.sample(timeout, move || ProbeSample::Capacity(read_capacity(&disks))).await
    }
}

/// Reads all values. This may block indefinitely, because `statvfs` hangs on a dead NFS server.
fn read_capacity(disks: &[PathBuf]) -> CapacitySample {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    // The cast saturates.
    let load = System::load_average().ok().map(|load| (load.one * 1000.0 / cores as f64) as u32);
    let pressures = PRESSURE_RESOURCES.iter().filter_map(|resource| {
        let text = fs::read_to_string(format!("/proc/pressure/{resource}")).ok()?;
        Some(((*resource).to_owned(), parse_pressure(&text)?))
    });
    let disks =
        disks.iter().filter_map(|disk| Some((disk.display().to_string(), disk_usage_permille(disk)?)));
    CapacitySample {
        load_permille: load,
        memory_permille: memory_usage().and_then(|Utilization { used, total }| permille(used, total)),
        pressure_permille: pressures.collect(),
        disk_permille: disks.collect(),
        temperature_millicelsius: temperatures(),
        corrected_memory_errors: count_corrected_errors(Path::new("/sys/devices/system/edac/mc")),
    }
}

pub(super) fn memory_usage() -> Option<Utilization> {
    let mut system = System::new().ok()?;
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    // A host without ZFS does not have the file.
    let arc_stats = fs::read_to_string(ZFS_ARC_STATS_PATH).unwrap_or_default();
    Some(used_memory(system.total_memory(), system.available_memory(), &arc_stats))
}

fn used_memory(total: u64, available: u64, arc_stats: &str) -> Utilization {
    Utilization {
        used: total.saturating_sub(available).saturating_sub(reclaimable_zfs_cache(arc_stats)),
        total,
    }
}

/// Parses the value `some avg60` of a pressure stall file, and returns it in permille (see the kernel's
/// Documentation/accounting/psi.rst).
fn parse_pressure(text: &str) -> Option<u32> {
    let some = text.lines().find_map(|line| line.strip_prefix("some "))?;
    let percent: f64 = some.split(' ').find_map(|part| part.strip_prefix("avg60="))?.parse().ok()?;
    // The cast saturates, and turns NaN into 0.
    Some((percent * 10.0).round() as u32)
}

/// Returns the usage of a file system in thousandths, as `df` computes it: blocks that are reserved for root
/// do not count as available.
fn disk_usage_permille(disk: &Path) -> Option<u32> {
    let stats = statvfs(disk).ok()?;
    let used = stats.blocks().saturating_sub(stats.blocks_free());
    permille(used, used + stats.blocks_available())
}

/// Returns `part / whole` in thousandths, or `None` if `whole` is zero. The arguments are generic because
/// block counts are `u32` on 32-bit machines.
fn permille(part: impl Into<u64>, whole: impl Into<u64>) -> Option<u32> {
    let share = (u128::from(part.into()) * 1000).checked_div(u128::from(whole.into()))?;
    u32::try_from(share).ok()
}

/// Returns the current and the critical temperature of each sensor, in thousandths of a degree Celsius.
fn temperatures() -> BTreeMap<String, (i64, Option<i64>)> {
    let Ok(components) = Components::new_with_refreshed_list() else { return BTreeMap::new() };
    let read_sensor = |component: &sysinfo::Component| {
        // The casts saturate.
        let to_millidegrees = |degrees: f32| (f64::from(degrees) * 1000.0) as i64;
        let current = component.temperature().filter(|degrees| degrees.is_finite())?;
        Some((
            component.label().to_owned(),
            (to_millidegrees(current), component.critical().map(to_millidegrees)),
        ))
    };
    components.iter().filter_map(read_sensor).take(MAX_SENSORS).collect()
}

/// Returns the number of corrected errors of all memory controllers (`ce_count` in the kernel's EDAC
/// documentation), or `None` if no counter can be read.
fn count_corrected_errors(controllers: &Path) -> Option<u64> {
    let counts = file::list(controllers).ok()?.into_iter().filter_map(|controller| {
        let count = fs::read_to_string(controller.join("ce_count")).ok()?;
        count.trim().parse::<u64>().ok()
    });
    counts.reduce(u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn load_memory_and_existing_disks_are_reported() {
        let capacity = read_capacity(&[PathBuf::from("/"), PathBuf::from("/gone")]);
        assert!(capacity.load_permille.is_some());
        assert!((1..1000).contains(&capacity.memory_permille.unwrap()), "{capacity:?}");
        assert_eq!(capacity.disk_permille.keys().collect::<Vec<_>>(), ["/"]);
    }

    #[test]
    fn pressure_is_parsed_and_invalid_text_is_rejected() {
        let text = "some avg10=0.00 avg60=12.34 avg300=1.00 total=5\nfull avg10=0.00 avg60=99.00 avg300=0.00 total=1\n";
        assert_eq!(parse_pressure(text), Some(123));
        for text in ["", "full avg60=1.00", "some avg10=1.00", "some avg60=x"] {
            assert_eq!(parse_pressure(text), None, "{text}");
        }
    }

    #[test]
    fn corrected_errors_are_summed_over_all_controllers() {
        let dir = TempDir::new();
        assert_eq!(count_corrected_errors(dir.path()), None);
        for (controller, count) in [("mc0", "3\n"), ("mc1", "4\n"), ("power", "")] {
            fs::create_dir(dir.path().join(controller)).unwrap();
            fs::write(dir.path().join(controller).join("ce_count"), count).unwrap();
        }
        assert_eq!(count_corrected_errors(dir.path()), Some(7));
    }

    #[test]
    fn the_reclaimable_zfs_cache_counts_as_free_memory() {
        for (arc_stats, used) in [
            ("", 980),
            ("name type data\nc_min 4 30\nc_max 4 900\nsize 4 830\nl2_size 4 5000\n", 180),
            ("c_min 4 30\nsize 4 10\n", 980),
        ] {
            assert_eq!(used_memory(1000, 20, arc_stats).used, used, "{arc_stats}");
        }
    }
}
