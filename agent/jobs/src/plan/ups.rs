//! Reads the state of this host's power supply from Network UPS Tools (NUT).
//!
//! `upsmon.conf` already lists the UPSs, so Palisade needs no setting of its own.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use palisade_config::probe::UpsStatus;
use palisade_os::destroy::{KnownContent, OwnershipCheck as _};
use palisade_os::program::{TimeLimit, output};

/// The paths on Debian and on Red Hat.
const UPSMON_CONF_PATHS: [&str; 2] = ["/etc/nut/upsmon.conf", "/etc/ups/upsmon.conf"];
/// `upsmon -K` accepts a file as its flag only if it contains this text.
const FLAG_TEXT: &[u8] = b"upsmon-shutdown-file";
/// The limit is short, because the UPS's server may already be off.
const QUERY_TIME_LIMIT: TimeLimit = TimeLimit::After(Duration::from_secs(2));

/// The combined state of the UPSs that feed this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UpsState {
    /// Whether `upsmon` will shut this host down. Once a UPS is marked `FSD` (forced shutdown), that happens
    /// even if mains power is back.
    pub(super) is_critical: bool,
    pub(super) has_mains: bool,
    /// Whether this host is the one that tells a UPS to switch its outlets off. The other hosts (secondaries)
    /// cannot know whether that will happen.
    pub(super) is_primary: bool,
    /// The path of the `POWERDOWNFLAG` file.
    powerdown_flag: Option<PathBuf>,
    /// The longest time from a UPS becoming critical until `upsmon` orders the shutdown.
    pub(super) shutdown_order_delay: Duration,
}

impl UpsState {
    /// Removes the flag file, which would make the shutdown hook cut the UPS's outlets even on a reboot.
    /// Returns `false` if the flag is still there.
    pub(super) fn remove_powerdown_flag(&self) -> bool {
        let upsmon_flag = KnownContent(|content: &[u8]| content.starts_with(FLAG_TEXT));
        self.powerdown_flag.as_ref().is_none_or(|powerdown_flag| {
            !upsmon_flag.owns(powerdown_flag) || upsmon_flag.remove(powerdown_flag).is_ok()
        })
    }
}

/// Queries the UPSs. Returns `None` if this host monitors no UPS, or if none answers.
pub(super) fn read() -> Option<UpsState> {
    let text = UPSMON_CONF_PATHS.iter().find_map(|path| std::fs::read(path).ok())?;
    evaluate_supplies(&String::from_utf8_lossy(&text), |ups| {
        let answer = output(Command::new("upsc").args([ups, "ups.status"]), QUERY_TIME_LIMIT).ok()?;
        if answer.status.success() { Some(answer.stdout) } else { None }
    })
}

/// Derives the state from `upsmon.conf` and the status of each UPS, as upsmon(8) describes under "Power
/// values". Each UPS feeds some power supplies, and the host needs `MINSUPPLIES` of them.
fn evaluate_supplies(upsmon_conf: &str, status_of: impl Fn(&str) -> Option<String>) -> Option<UpsState> {
    let mut needed_supplies = 1;
    let mut healthy_supplies = 0_u32;
    let mut supplies_on_mains = 0_u32;
    let mut has_any_answered = false;
    // The defaults from upsmon.conf(5). Both polling intervals add to the delay, because first the primary
    // and then each secondary has to notice the new state.
    let mut delays = [("POLLFREQ", 5), ("POLLFREQALERT", 5), ("HOSTSYNC", 15), ("FINALDELAY", 5_u32)];
    let mut powerdown_flag = None;
    let mut is_primary = false;

    for line in upsmon_conf.lines() {
        let words = line.split('#').next().unwrap_or_default().split_whitespace();
        match words.map(|word| word.trim_matches(['"', '\u{feff}'])).collect::<Vec<_>>()[..] {
            ["MINSUPPLIES", number, ..] => needed_supplies = number.parse().unwrap_or(needed_supplies),
            ["MONITOR", ups, supplies, .., role] if let Ok(supplies @ 1..) = supplies.parse() => {
                is_primary |= ["primary", "master"].contains(&role.to_lowercase().as_str());
                let status = status_of(ups);
                has_any_answered |= status.is_some();
                let status = UpsStatus(status.as_deref().unwrap_or_default());
                if status.failures().next().is_none() {
                    healthy_supplies = healthy_supplies.saturating_add(supplies);
                }
                if status.has_mains() {
                    supplies_on_mains = supplies_on_mains.saturating_add(supplies);
                }
            }
            ["POWERDOWNFLAG", path, ..] => powerdown_flag = Some(path.into()),
            [name, seconds, ..]
                if let Some((_, delay)) = delays.iter_mut().find(|(known, _)| *known == name) =>
            {
                *delay = seconds.parse().unwrap_or(*delay);
            }
            _ => {}
        }
    }

    if !has_any_answered {
        return None;
    }
    Some(UpsState {
        is_critical: healthy_supplies < needed_supplies,
        has_mains: supplies_on_mains >= needed_supplies,
        is_primary,
        powerdown_flag,
        shutdown_order_delay: Duration::from_secs(
            delays.iter().map(|(_, seconds)| u64::from(*seconds)).sum(),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_counts_its_power_supplies_as_upsmon_does() {
        let one_ups = "\u{feff}MONITOR \"one@nas\" 1 mon secret secondary # the rack\r\n";
        let two_ups = "# MONITOR gone 1 mon x primary\nMONITOR one@nas 1 mon x secondary\n  MONITOR two 1 mon x primary\n";
        let needs_both = format!("{two_ups}MINSUPPLIES 2\n");
        let monitor_only = "MONITOR one@nas 0 mon x secondary\n";
        let flagged = format!("{one_ups}POWERDOWNFLAG /etc/killpower\nFINALDELAY 60\n");
        let order_delay = |file: &str| {
            evaluate_supplies(file, |_| Some("OL".to_owned())).unwrap().shutdown_order_delay.as_secs()
        };
        assert_eq!((order_delay(one_ups), order_delay(&flagged)), (30, 85));
        let role_and_flag = |file: &str| {
            evaluate_supplies(file, |_| Some("OL".to_owned()))
                .map(|state| (state.is_primary, state.powerdown_flag))
        };
        assert_eq!(
            (role_and_flag(&flagged), role_and_flag(two_ups)),
            (Some((false, Some("/etc/killpower".into()))), Some((true, None)))
        );
        for (file, first, second, expected) in [
            (one_ups, "OB DISCHRG", "", Some((false, false))),
            (one_ups, "OB LB", "", Some((true, false))),
            (one_ups, "OB LB CAL", "", Some((false, false))),
            (one_ups, "OL LB CHRG", "", Some((false, true))),
            (one_ups, "FSD OL", "", Some((true, true))),
            (one_ups, "OL OFF", "", Some((true, false))),
            (one_ups, "", "", None),
            (monitor_only, "OB LB", "", None),
            (two_ups, "FSD OB LB", "OL", Some((false, true))),
            (two_ups, "FSD OB LB", "", Some((false, false))),
            (&needs_both, "FSD OB LB", "OL", Some((true, false))),
        ] {
            let status_of = |ups: &str| {
                Some(if ups == "one@nas" { first } else { second })
                    .filter(|text| !text.is_empty())
                    .map(str::to_owned)
            };
            let found = evaluate_supplies(file, status_of).map(|state| (state.is_critical, state.has_mains));
            assert_eq!(found, expected, "{file} {first} {second}");
        }
    }
}
