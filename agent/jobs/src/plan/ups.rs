//! Whether the UPS of this host runs out, as Network UPS Tools reports it. `upsmon.conf` names the UPS, so Palisade needs no setting.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use palisade_config::probe::UpsStatus;
use palisade_os::destroy::{KnownContent, OwnershipCheck as _};
use palisade_os::program::{TimeLimit, output};

/// Debian's place, and Red Hat's.
const UPSMON_CONF: [&str; 2] = ["/etc/nut/upsmon.conf", "/etc/ups/upsmon.conf"];
/// `upsmon -K` takes only a file with this text for its flag.
const FLAG_TEXT: &[u8] = b"upsmon-shutdown-file";
/// The server of the UPS may be off already.
const ANSWER: TimeLimit = TimeLimit::After(Duration::from_secs(2));

/// The power of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UpsState {
    /// `upsmon` shuts this host down. It does so also with mains, once a UPS is marked `FSD`.
    pub(super) is_critical: bool,
    pub(super) has_mains: bool,
    /// This host tells a UPS to switch its outlets off. A secondary does not know whether that will happen.
    pub(super) is_primary: bool,
    /// The `POWERDOWNFLAG`.
    flag: Option<PathBuf>,
    /// `upsmon` gives its order within this time after the UPS is critical.
    pub(super) shutdown_order_delay: Duration,
}

impl UpsState {
    /// Removes the flag, by which the hook of a reboot, too, would have the UPS cut its outlets. False: it is still there.
    pub(super) fn remove_powerdown_flag(&self) -> bool {
        let is_of_upsmon = KnownContent(|content: &[u8]| content.starts_with(FLAG_TEXT));
        self.flag.as_ref().is_none_or(|flag| !is_of_upsmon.owns(flag) || is_of_upsmon.remove(flag).is_ok())
    }
}

/// `None`: this host monitors no UPS, or none answers.
pub(super) fn read() -> Option<UpsState> {
    let text = UPSMON_CONF.iter().find_map(|path| std::fs::read(path).ok())?;
    supply(&String::from_utf8_lossy(&text), |ups| {
        let answer = output(Command::new("upsc").args([ups, "ups.status"]), ANSWER).ok()?;
        answer.status.success().then_some(answer.stdout)
    })
}

/// As upsmon(8) counts in "Power values": each UPS feeds some power supplies, of which the host needs `MINSUPPLIES`.
fn supply(upsmon_conf: &str, status_of: impl Fn(&str) -> Option<String>) -> Option<UpsState> {
    let (mut needed, mut lasting, mut on_mains, mut is_known) = (1, 0_u32, 0_u32, false);
    // The defaults of upsmon.conf(5). The primary polls, and so does each secondary.
    let mut delays = [("POLLFREQ", 5), ("POLLFREQALERT", 5), ("HOSTSYNC", 15), ("FINALDELAY", 5_u32)];
    let (mut flag, mut is_primary) = (None, false);
    for line in upsmon_conf.lines() {
        let words = line.split('#').next().unwrap_or_default().split_whitespace();
        match words.map(|word| word.trim_matches(['"', '\u{feff}'])).collect::<Vec<_>>()[..] {
            ["MINSUPPLIES", number, ..] => needed = number.parse().unwrap_or(needed),
            ["MONITOR", ups, supplies, .., role] if let Ok(supplies @ 1..) = supplies.parse() => {
                is_primary |= ["primary", "master"].contains(&role.to_lowercase().as_str());
                let status = status_of(ups);
                is_known |= status.is_some();
                let status = UpsStatus(status.as_deref().unwrap_or_default());
                lasting =
                    lasting.saturating_add(if status.failures().next().is_some() { 0 } else { supplies });
                on_mains = on_mains.saturating_add(if status.has_mains() { supplies } else { 0 });
            }
            ["POWERDOWNFLAG", path, ..] => flag = Some(path.into()),
            [name, seconds, ..]
                if let Some((_, delay)) = delays.iter_mut().find(|(known, _)| *known == name) =>
            {
                *delay = seconds.parse().unwrap_or(*delay);
            }
            _ => {}
        }
    }
    is_known.then_some(UpsState {
        is_critical: lasting < needed,
        has_mains: on_mains >= needed,
        is_primary,
        flag,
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
        let one = "\u{feff}MONITOR \"one@nas\" 1 mon secret secondary # the rack\r\n";
        let two = "# MONITOR gone 1 mon x primary\nMONITOR one@nas 1 mon x secondary\n  MONITOR two 1 mon x primary\n";
        let (both, watched) = (format!("{two}MINSUPPLIES 2\n"), "MONITOR one@nas 0 mon x secondary\n");
        let flagged = format!("{one}POWERDOWNFLAG /etc/killpower\nFINALDELAY 60\n");
        let within =
            |file: &str| supply(file, |_| Some("OL".to_owned())).unwrap().shutdown_order_delay.as_secs();
        assert_eq!((within(one), within(&flagged)), (30, 85));
        let read = |file: &str| {
            supply(file, |_| Some("OL".to_owned())).map(|supply| (supply.is_primary, supply.flag))
        };
        assert_eq!(
            (read(&flagged), read(two)),
            (Some((false, Some("/etc/killpower".into()))), Some((true, None)))
        );
        for (file, first, second, expected) in [
            (one, "OB DISCHRG", "", Some((false, false))),
            (one, "OB LB", "", Some((true, false))),
            (one, "OB LB CAL", "", Some((false, false))),
            (one, "OL LB CHRG", "", Some((false, true))),
            (one, "FSD OL", "", Some((true, true))),
            (one, "OL OFF", "", Some((true, false))),
            (one, "", "", None),
            (watched, "OB LB", "", None),
            (two, "FSD OB LB", "OL", Some((false, true))),
            (two, "FSD OB LB", "", Some((false, false))),
            (&both, "FSD OB LB", "OL", Some((true, false))),
        ] {
            let status_of = |ups: &str| {
                Some(if ups == "one@nas" { first } else { second })
                    .filter(|text| !text.is_empty())
                    .map(str::to_owned)
            };
            let found = supply(file, status_of).map(|supply| (supply.is_critical, supply.has_mains));
            assert_eq!(found, expected, "{file} {first} {second}");
        }
    }
}
