//! Checks that the agent detects hardware faults and their repair, although its configuration lists none of
//! the parts. The server runs Debian's kernel, and has an emulated BMC and an NVMe drive.
//!
//! The guest script `tests/guests/ailing` creates, breaks and repairs the software parts, such as a RAID
//! array and a bond.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::ensure;
use crate::guests::{GuestBmc, GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::cluster::LabKeys;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Binaries, wait};

const MACHINE_UUID: &str = "a1b2c3d4-0000-4000-8000-000000000001";
/// Long enough for twenty rounds of health readings on an emulated processor. SMART data is read only once in
/// twenty rounds.
const TIMEOUT: Duration = Duration::from_secs(90);

const CLUSTER_CONFIG: &str = r#"
[cluster]
name = "lab"
keys = [ { id = 1, file = "/etc/palisade/cluster.key" } ]

[health]
l2 = "2s"
l3 = "2s"

[[host]]
id = 0
name = "a"
machine = "a1b2c3d4-0000-4000-8000-000000000001"
links = ["127.0.0.1:7411"]

[[host]]
id = 1
name = "b"
machine = "a1b2c3d4-0000-4000-8000-000000000002"
links = ["127.0.0.2:7411"]

[[probe]]
name = "sensors"
kind = "bmc"
"#;

pub(super) fn check(rack: &Rack) -> Result<()> {
    let bmc = GuestBmc::start(rack, "bmc", "a123456789abcdefa123456789abcde1")?;
    let mut guest = QemuGuest::start(rack, "guest", hardware(rack, &bmc)?)?;
    guest
        .try_run_within(TIMEOUT, "ailing make")
        .and_then(|output| ensure(output.exit_code == Some(0), || output.text))?;
    guest.run("setsid palisade agent >/tmp/agent.log 2>&1 &")?;
    let part_names =
        ["PS2", "CPU-Temp", "Drive1", "DIMM1", "md0", "bond0", "br0", "paths", "pool", "/data", "NVME1"];
    await_health(&mut guest, "all parts to be sound", |parts| {
        part_names.iter().all(|name| confirmed_state(parts, name) == "ok")
    })?;
    let health_report = guest.run("palisade health")?;
    ensure(
        health_report.contains("CPU Temp: 40 °C") && health_report.contains("bond0: bond, 2 of 2 links"),
        || health_report.clone(),
    )?;

    for (sensor, bits) in [("PS2", 0x03), ("Drive1", 0x03), ("DIMM1", 0x42)] {
        bmc.set_sensor_states(sensor, bits)?;
    }
    bmc.set_temperature(215)?;
    let wear_warning =
        json!({ "path": "/machine/peripheral/nvme", "property": "smart_critical_warning", "value": 4 });
    guest.qmp().execute("qom-set", &wear_warning)?;
    guest.run("ailing break")?;
    let faults = [
        ("PS2", "fault"),
        ("Drive1", "fault"),
        ("DIMM1", "failing"),
        ("CPU-Temp", "failing"),
        ("event-12.1", "failing"),
        ("md0", "fault"),
        ("bond0", "fault"),
        ("br0", "fault"),
        ("paths", "fault"),
        ("pool", "warning"),
        ("read-only:/data", "fault"),
        ("/var", "warning"),
        ("NVME1", "fault"),
    ];
    await_health(&mut guest, "each fault", |parts| {
        faults.iter().all(|(name, expected)| confirmed_state(parts, name) == *expected)
    })?;
    let status = guest.try_run("palisade status")?.text;
    for expected_text in [
        "supply 2 (PS2) has failed. The host has no redundant",
        "RAID md0 is missing 1",
        "no link on leg1",
        "inode table of /var",
        "(97.5 °C)",
        "worn out",
    ] {
        ensure(status.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected_text), || {
            format!("no `{expected_text}` in {status}")
        })?;
    }
    guest.wait_for(TIMEOUT, "palisade status | grep -q 'probe sensors: failed'")?;

    // `dmsetup` hangs from now on, and the BMC is silent.
    guest.run("ailing hang && ailing repair")?;
    bmc.set_silent(true)?;
    await_health(&mut guest, "the repairs", |parts| {
        ["md0", "bond0", "br0"].iter().all(|name| confirmed_state(parts, name) == "ok")
    })?;
    // One `sleep` is the hung `dmsetup`, and the other belongs to the guest's init.
    guest.wait_for(TIMEOUT, "grep -q recovery /proc/mdstat && [ $(pidof sleep | wc -w) = 2 ]")?;
    await_health(&mut guest, "the silent BMC, with its earlier findings", |parts| {
        confirmed_state(parts, "BMC") == "fault" && confirmed_state(parts, "PS2") == "fault"
    })?;
    bmc.set_silent(false)
}

fn hardware(rack: &Rack, bmc: &GuestBmc) -> Result<GuestHardware> {
    let (mut hardware, programs) = (GuestHardware::default(), Binaries::find()?);
    let image = rack.dir().join("nvme.img");
    File::create(&image).and_then(|file| file.set_len(1 << 20)).context(image.display())?;
    let drive = format!("file={},format=raw,if=none,id=drive", image.display());
    hardware.attach_bmc(bmc)?.add_device([
        "-uuid",
        MACHINE_UUID,
        "-drive",
        &drive,
        "-device",
        "nvme,id=nvme,serial=NVME1,drive=drive",
    ]);
    // Building the kernel image also unpacks `mdadm` and `smartctl`.
    Rack::ensure_image(hardware.kernel)?;
    let unpacked = crate::persistent_dir().join("guests/drive-tools");
    let tools = [
        ("mdadm", &*unpacked),
        ("smartctl", &unpacked),
        ("dmsetup", Path::new("/")),
        ("mke2fs", Path::new("/")),
        ("ipmitool", Path::new("/")),
    ];
    for (name, root) in tools {
        let found = ["usr/sbin", "sbin", "usr/bin"]
            .map(|folder| root.join(folder).join(name))
            .into_iter()
            .find(|path| path.exists());
        hardware.files.add_program(
            &found.context(format!("{name}, which `sh tests/setup.sh` installs"))?,
            &format!("/usr/sbin/{name}"),
        )?;
    }
    let files = &mut hardware.files;
    files
        .add_program(&programs.palisade, "/opt/palisade")?
        .add_program(&programs.agent(), "/opt/palisade-agent")?;
    files.add_file(&scripts_dir().join("ailing"), "/opt/ailing")?;
    files.add_content("/etc/palisade/cluster.toml", CLUSTER_CONFIG.as_bytes(), 0o600)?;
    files.add_content(
        "/etc/palisade/cluster.key",
        format!("{}\n", LabKeys::generate()?.cluster_key).as_bytes(),
        0o600,
    )?;
    Ok(hardware)
}

/// Returns the state of the part with this id or name, or an empty string if the part is missing or its state
/// is unconfirmed.
fn confirmed_state<'a>(parts: &'a [Value], name: &str) -> &'a str {
    let has_field = |part: &Value, field: &str, value: Value| part.get(field) == Some(&value);
    let part = parts
        .iter()
        .find(|part| has_field(part, "id", name.into()))
        .or_else(|| parts.iter().find(|part| has_field(part, "name", name.into())));
    part.filter(|part| has_field(part, "is_confirmed", true.into()))
        .and_then(|part| part.get("state")?.as_str())
        .unwrap_or_default()
}

fn await_health(
    guest: &mut QemuGuest,
    description: &str,
    condition: impl Fn(&[Value]) -> bool,
) -> Result<()> {
    let is_reached = wait::poll_quickly(wait::deadline(TIMEOUT), || {
        let health = guest
            .run("usleep 500000; palisade health --json")
            .ok()
            .and_then(|text| serde_json::from_str::<Value>(&text).ok());
        health
            .as_ref()
            .and_then(|health| health.get("parts")?.as_array())
            .is_some_and(|parts| condition(parts))
    });
    if is_reached {
        return Ok(());
    }
    Err(LabError::new(format!(
        "waited in vain for {description}:\n{}",
        guest.try_run("palisade health --all; tail /tmp/agent.log")?.text
    )))
}
