//! The probe kind `capacity`, which checks the host's memory use, disk space, temperatures and pressure stall
//! information (the share of time that tasks wait for a resource).

use std::path::PathBuf;

use super::{
    CheckContext, ConfigError, MisleadingSettings, ProbeDefinition, ProbeFinding, ProbeLevel, ProbeSample,
    ProbeTargets, Setting, digest,
};
use crate::config_reader::{SpannedNumber, SpannedText};
use crate::sample::is_plausible_temperature;

/// The limits above which a host is short of capacity, in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The probe is degraded if memory usage exceeds this limit.
    pub memory: u32,
    /// The probe is degraded if the share of time that tasks wait for the CPU, memory or I/O exceeds this
    /// limit.
    pub pressure: u32,
    /// The probe is degraded if the usage of a file system exceeds this limit.
    pub disk_degraded_permille: u32,
    /// The probe fails if the usage of a file system exceeds this limit.
    pub disk_failed_permille: u32,
    /// A path on each file system to check.
    pub disks: Vec<PathBuf>,
}

impl Default for Capacity {
    fn default() -> Self {
        let disks = ["/", "/var"].map(PathBuf::from).into();
        Self { memory: 950, pressure: 600, disk_degraded_permille: 900, disk_failed_permille: 990, disks }
    }
}

impl ProbeDefinition for Capacity {
    const NAME: &'static str = "capacity";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("memory", "1 to 100 percent", "95", "90")
            .with_description("degraded above this memory usage"),
        Setting::new("pressure", "1 to 100 percent", "60", "50")
            .with_description("degraded if tasks wait for CPU, memory or disk above this share of time"),
        Setting::new("disk", "1 to 100 percent", "90", "80")
            .with_description("degraded above this disk usage"),
        Setting::new("disk_full", "1 to 100 percent", "99", "95")
            .with_description("fails above this disk usage"),
        Setting::new("disks", "list of paths", "/ and /var", "[\"/\", \"/srv\"]")
            .with_description("the file systems to check"),
    ];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let mut limits = Self::default();
        for (setting, limit) in [
            ("memory", &mut limits.memory),
            ("pressure", &mut limits.pressure),
            ("disk", &mut limits.disk_degraded_permille),
            ("disk_full", &mut limits.disk_failed_permille),
        ] {
            if let Some(number) = context.optional_setting::<SpannedNumber>(setting)? {
                *limit = context.read_number::<u32>(&number, 1..=100, setting)? * 10;
            }
        }
        if let Some(disks) = context.optional_setting::<Vec<SpannedText>>("disks")? {
            limits.disks =
                disks.iter().map(|disk| context.read_absolute_path(disk)).collect::<Result<_, _>>()?;
        }
        Ok(limits)
    }

    fn default_probes(_: &ProbeTargets<'_>) -> Vec<Self> {
        vec![Self::default()]
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Capacity
    }

    fn digest_text(&self) -> String {
        let Self { memory, pressure, disk_degraded_permille: disk, disk_failed_permille: disk_full, disks } =
            self;
        let disks = digest::format_list(disks.iter().map(|disk| digest::format_path(disk)));
        format!(
            "Capacity(CapacityLimits {{ memory: {memory}, pressure: {pressure}, disk: {disk}, disk_full: {disk_full}, disks: {disks} }})"
        )
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let ProbeSample::Capacity(usage) = sample else { return sample.grade() };
        let percent = |permille: u32| format!("{}.{} %", permille / 10, permille % 10);
        let mut degraded = Vec::new();
        let mut failed = Vec::new();
        if let Some(memory) = usage.memory_permille.filter(|memory| *memory > self.memory) {
            degraded.push(format!("{} of memory is in use", percent(memory)));
        }
        for (resource, waited) in
            usage.pressure_permille.iter().filter(|(_, waited)| **waited > self.pressure)
        {
            degraded.push(format!("tasks waited for {resource} {} of the time", percent(*waited)));
        }
        for (disk, used) in &usage.disk_permille {
            let message = format!("{} of {disk} is in use", percent(*used));
            if *used > self.disk_failed_permille {
                failed.push(message);
            } else if *used > self.disk_degraded_permille {
                degraded.push(message);
            }
        }
        for (sensor, (temperature, critical)) in &usage.temperature_millicelsius {
            // Some drivers report a limit of 0 °C or less if the chip has none.
            let is_critical = critical.is_some_and(|critical| critical > 0 && *temperature >= critical);
            if is_critical && is_plausible_temperature(*temperature as f64 / 1000.0) {
                failed.push(format!(
                    "{sensor} is at {} °C, which is critical according to the manufacturer",
                    temperature / 1000
                ));
            }
        }
        ProbeFinding::worst(failed, degraded)
    }

    fn misleading_settings(&self) -> Option<MisleadingSettings> {
        let disk = self.disk_degraded_permille / 10;
        let disk_full = self.disk_failed_permille / 10;
        if disk <= disk_full {
            return None;
        }
        let message = format!("`disk_full` ({disk_full} %) is less than `disk` ({disk} %)");
        Some((["disk_full", "disk"], message, "write a higher percentage for `disk_full` than for `disk`"))
    }
}
