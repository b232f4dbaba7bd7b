//! How full this host is: from sysinfo what it has, from `/proc` and `/sys` the rest. What cannot be read is left out.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use palisade_client::inventory::{Utilization, ZFS_ARC_STATS_PATH, reclaimable_zfs_cache};
use palisade_core::health::CapacitySample;
use palisade_os::file;
use sysinfo::{Components, MemoryRefreshKind, System};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

const PRESSURES: [&str; 3] = ["cpu", "memory", "io"];
/// The most sensors that are told of (SAFE-12): a large board has some fifty.
const SENSORS_MAX: usize = 64;

impl ProbeDriver for probe::Capacity {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let disks = self.disks.clone();
        context.guard.sample(timeout, move || ProbeSample::Capacity(look(&disks))).await
    }
}

/// Reads it all. May never return: a dead NFS server holds whoever asks for the room on it.
fn look(disks: &[PathBuf]) -> CapacitySample {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    // The cast saturates.
    let load = System::load_average().ok().map(|load| (load.one * 1000.0 / cores as f64) as u32);
    let pressure = PRESSURES.iter().filter_map(|what| {
        let text = fs::read_to_string(format!("/proc/pressure/{what}")).ok()?;
        Some(((*what).to_owned(), pressure(&text)?))
    });
    let disks = disks.iter().filter_map(|disk| Some((disk.display().to_string(), taken(disk)?)));
    CapacitySample {
        load_permille: load,
        memory_permille: memory_usage().and_then(|Utilization { used, total }| permille(used, total)),
        pressure_permille: pressure.collect(),
        disk_permille: disks.collect(),
        temperature_millicelsius: temperatures(),
        corrected_memory_errors: corrected(Path::new("/sys/devices/system/edac/mc")),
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

/// `some avg60` of a pressure stall file (Documentation/accounting/psi.rst).
fn pressure(text: &str) -> Option<u32> {
    let some = text.lines().find_map(|line| line.strip_prefix("some "))?;
    let percent: f64 = some.split(' ').find_map(|part| part.strip_prefix("avg60="))?.parse().ok()?;
    // The cast saturates, and takes what is no number for none.
    Some((percent * 10.0).round() as u32)
}

/// The used part of a disk. Space that is reserved for root counts as used, as in `df`.
fn taken(disk: &Path) -> Option<u32> {
    let room = statvfs(disk).ok()?;
    let used = room.blocks().saturating_sub(room.blocks_free());
    permille(used, used + room.blocks_available())
}

/// Numbers of blocks have 32 bits on 32-bit machines.
fn permille(part: impl Into<u64>, whole: impl Into<u64>) -> Option<u32> {
    let (part, whole) = (part.into(), whole.into());
    u32::try_from(u128::from(part) * 1000 / u128::from(whole).max(1)).ok().filter(|_| whole > 0)
}

fn temperatures() -> std::collections::BTreeMap<String, (i64, Option<i64>)> {
    let Ok(components) = Components::new_with_refreshed_list() else { return Default::default() };
    let sensor = |component: &sysinfo::Component| {
        // The casts saturate.
        let milli = |degrees: f32| (f64::from(degrees) * 1000.0) as i64;
        let now = component.temperature().filter(|degrees| degrees.is_finite())?;
        Some((component.label().to_owned(), (milli(now), component.critical().map(milli))))
    };
    components.iter().filter_map(sensor).take(SENSORS_MAX).collect()
}

/// Of all memory controllers (Documentation/admin-guide/RAS: `ce_count`); none: this machine counts none, or does not tell.
fn corrected(controllers: &Path) -> Option<u64> {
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
    fn this_host_has_a_load_memory_and_room() {
        let capacity = look(&[PathBuf::from("/"), PathBuf::from("/gone")]);
        assert!(capacity.load_permille.is_some());
        assert!((1..1000).contains(&capacity.memory_permille.unwrap()), "{capacity:?}");
        assert_eq!(capacity.disk_permille.keys().collect::<Vec<_>>(), ["/"]);
    }

    #[test]
    fn pressure_is_read_and_nonsense_is_not() {
        let text = "some avg10=0.00 avg60=12.34 avg300=1.00 total=5\nfull avg10=0.00 avg60=99.00 avg300=0.00 total=1\n";
        assert_eq!(pressure(text), Some(123));
        for text in ["", "full avg60=1.00", "some avg10=1.00", "some avg60=x"] {
            assert_eq!(pressure(text), None, "{text}");
        }
    }

    #[test]
    fn corrected_errors_are_those_of_all_controllers() {
        let dir = TempDir::new();
        assert_eq!(corrected(dir.path()), None);
        for (controller, count) in [("mc0", "3\n"), ("mc1", "4\n"), ("power", "")] {
            fs::create_dir(dir.path().join(controller)).unwrap();
            fs::write(dir.path().join(controller).join("ce_count"), count).unwrap();
        }
        assert_eq!(corrected(dir.path()), Some(7));
    }

    #[test]
    fn the_cache_of_zfs_counts_as_free_down_to_its_minimum() {
        for (arc_stats, used) in [
            ("", 980),
            ("name type data\nc_min 4 30\nc_max 4 900\nsize 4 830\nl2_size 4 5000\n", 180),
            ("c_min 4 30\nsize 4 10\n", 980),
        ] {
            assert_eq!(used_memory(1000, 20, arc_stats).used, used, "{arc_stats}");
        }
    }
}
