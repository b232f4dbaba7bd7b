//! `capacity`: processor, memory, pressure, disk space and temperature.

use std::path::PathBuf;

use super::{At, ConfigError, Confusing, Finding, Has, Kind, Level, Sample, Setting, digest};
use crate::source::{Number, Text};

/// From where on a host has too little left. In 1/1000.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// More memory taken is `Degraded`.
    pub memory: u32,
    /// More time spent waiting for any of processor, memory and disk is `Degraded`.
    pub pressure: u32,
    /// More space taken is `Degraded`.
    pub disk: u32,
    /// More space taken is `Failed`.
    pub disk_full: u32,
    /// The file systems looked at, by a path on each.
    pub disks: Vec<PathBuf>,
}

impl Default for Capacity {
    fn default() -> Self {
        let disks = ["/", "/var"].map(PathBuf::from).into();
        Self { memory: 950, pressure: 600, disk: 900, disk_full: 990, disks }
    }
}

impl Kind for Capacity {
    const NAME: &'static str = "capacity";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("memory", "1 to 100 percent", "95", "90")
            .means("the probe is degraded if more than this percentage of the memory is in use"),
        Setting::new("pressure", "1 to 100 percent", "60", "50")
            .means("the probe is degraded if tasks wait for processor, memory or disk for more than this percentage of the time"),
        Setting::new("disk", "1 to 100 percent", "90", "80")
            .means("the probe is degraded if more than this percentage of a disk is in use"),
        Setting::new("disk_full", "1 to 100 percent", "99", "95")
            .means("the probe fails if more than this percentage of a disk is in use"),
        Setting::new("disks", "list of paths", "/ and /var", "[\"/\", \"/srv\"]")
            .means("the file systems to check"),
    ];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let mut limits = Self::default();
        for (setting, limit) in [
            ("memory", &mut limits.memory),
            ("pressure", &mut limits.pressure),
            ("disk", &mut limits.disk),
            ("disk_full", &mut limits.disk_full),
        ] {
            if let Some(number) = at.own::<Number>(setting)? {
                *limit = at.number::<u32>(&number, 1..=100, setting)? * 10;
            }
        }
        if let Some(disks) = at.own::<Vec<Text>>("disks")? {
            limits.disks = disks.iter().map(|disk| at.absolute(disk)).collect::<Result<_, _>>()?;
        }
        Ok(limits)
    }

    fn usual(_: &Has<'_>) -> Vec<Self> {
        vec![Self::default()]
    }

    fn level(&self) -> Level {
        Level::L3
    }

    fn digest(&self) -> String {
        let Self { memory, pressure, disk, disk_full, disks } = self;
        let disks = digest::list(disks.iter().map(|disk| digest::path(disk)));
        format!(
            "Capacity(CapacityLimits {{ memory: {memory}, pressure: {pressure}, disk: {disk}, disk_full: {disk_full}, disks: {disks} }})"
        )
    }

    fn grade(&self, sample: &Sample) -> Finding {
        let Sample::Capacity(seen) = sample else { return sample.grade() };
        let percent = |permille: u32| format!("{}.{} %", permille / 10, permille % 10);
        let (mut degraded, mut failed) = (Vec::new(), Vec::new());
        if let Some(memory) = seen.memory_permille.filter(|memory| *memory > self.memory) {
            degraded.push(format!("{} of memory is in use", percent(memory)));
        }
        for (what, waited) in seen.pressure_permille.iter().filter(|(_, waited)| **waited > self.pressure) {
            degraded.push(format!("tasks waited for {what} {} of the time", percent(*waited)));
        }
        for (disk, taken) in &seen.disk_permille {
            let what = format!("{} of {disk} is in use", percent(*taken));
            if *taken > self.disk_full {
                failed.push(what);
            } else if *taken > self.disk {
                degraded.push(what);
            }
        }
        for (sensor, (now, critical)) in &seen.temperature_millicelsius {
            if critical.is_some_and(|critical| *now >= critical) {
                failed.push(format!(
                    "{sensor} is at {} °C, which is critical according to the manufacturer",
                    now / 1000
                ));
            }
        }
        Finding::worst(failed, degraded)
    }

    fn confusing(&self) -> Option<Confusing> {
        let (disk, full) = (self.disk / 10, self.disk_full / 10);
        let what = format!("`disk_full` ({full} %) is less than `disk` ({disk} %)");
        (disk > full).then_some((
            ["disk_full", "disk"],
            what,
            "write a higher percentage for `disk_full` than for `disk`",
        ))
    }
}
