//! Defines the hardware sensors of a simulated BMC for `ipmi_sim` (IPMI 2.0, 42.2 and 43.2). Each sensor
//! reads its state bits from a file with the sensor's name, which a scenario can overwrite.

use std::fmt::Write as _;
use std::path::Path;

use super::error::Result;
use super::shell;

/// The name, IPMI sensor type and healthy state bits of each sensor.
const SENSORS: [(&str, u8, u16); 4] =
    [("PS1", 0x08, 0x01), ("PS2", 0x08, 0x01), ("Drive1", 0x0d, 0x01), ("DIMM1", 0x0c, 0x40)];

/// Writes the state files into `dir`, and returns the `ipmi_sim` commands that add the sensors.
///
/// # Errors
/// A file cannot be written.
pub fn install(dir: &Path) -> Result<String> {
    let mut commands = String::new();
    for (number, (name, kind, states)) in (20_u8..).zip(SENSORS) {
        let file = dir.join(name);
        shell::write(&file, &format!("{states}\n"), 0o644)?;
        let length = u8::try_from(name.len()).unwrap_or_default();
        let record_start = [number, 0, 0x51, 2, 27 + length, 0x20, 0, number, 7, 1, 0x67, 0x40, kind, 0x6f];
        let record_end =
            [0xff, 0x7f, 0xff, 0x7f, 0xff, 0x7f, 0xc0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xc0 + length];
        let record: Vec<String> = record_start
            .into_iter()
            .chain(record_end)
            .chain(name.bytes())
            .map(|byte| format!("{byte:#04x}"))
            .collect();
        // Events are disabled, so that a fault shows only in the sensor reading and not in the event log.
        let _ = write!(
            commands,
            "sensor_add 0x20 0 {number} {kind} 0x6f poll 100 file \"{}\"\n\
             sensor_set_event_support 0x20 0 {number} disable scanning per-state{}\nmain_sdr_add 0x20 {}\n",
            file.display(),
            " 111111111111111".repeat(4),
            record.join(" ")
        );
    }
    Ok(commands)
}
