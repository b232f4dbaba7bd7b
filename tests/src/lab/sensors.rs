//! The sensors of a server for `ipmi_sim` (IPMI 2.0, 42.2 and 43.2). Each reads the bits of its states from a file that has its name.

use std::fmt::Write as _;
use std::path::Path;

use super::error::Result;
use super::shell;

/// The name, the type of the sensor, and its states while it is sound.
const SENSORS: [(&str, u8, u16); 4] =
    [("PS1", 0x08, 0x01), ("PS2", 0x08, 0x01), ("Drive1", 0x0d, 0x01), ("DIMM1", 0x0c, 0x40)];

/// Writes the files into `dir`, and returns the commands of the emulator.
///
/// # Errors
/// A file cannot be written.
pub fn install(dir: &Path) -> Result<String> {
    let mut commands = String::new();
    for (number, (name, kind, states)) in (20_u8..).zip(SENSORS) {
        let file = dir.join(name);
        shell::write(&file, &format!("{states}\n"), 0o644)?;
        let length = u8::try_from(name.len()).unwrap_or_default();
        let head = [number, 0, 0x51, 2, 27 + length, 0x20, 0, number, 7, 1, 0x67, 0x40, kind, 0x6f];
        let rest = [0xff, 0x7f, 0xff, 0x7f, 0xff, 0x7f, 0xc0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xc0 + length];
        let record: Vec<String> =
            head.into_iter().chain(rest).chain(name.bytes()).map(|byte| format!("{byte:#04x}")).collect();
        // Without events, so that only the sensor tells.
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
