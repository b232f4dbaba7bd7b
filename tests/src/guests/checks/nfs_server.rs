//! Checks a workload of OCF resource agents that exports an LVM volume over NFS. LVM and the NFS server need
//! their own kernel, so this check runs in a guest.

use std::fs::File;
use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::Binaries;
use crate::lab::cluster::LabKeys;
use crate::lab::error::{Context, LabError, Result};
use crate::machines;

pub(super) const PACKAGES: [&str; 8] =
    ["resource-agents", "lvm2", "nfs-kernel-server", "iproute2", "udev", "kmod", "procps", "psmisc"];
/// The size of the disk that holds the volume group.
const DATA_DISK_BYTES: u64 = 64 << 20;
/// The resource agents are shell scripts, which are slow on an emulated processor.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Succeeds once the workload is fully started, because its IP address is added last.
const IS_SERVING_COMMAND: &str = "ip address | grep -q 10.77.1.50/24";
/// Succeeds once the workload is fully stopped, because its volume group is deactivated last.
const IS_STOPPED_COMMAND: &str = "! ls /dev/mapper/files-data 2>/dev/null && ! ip address | grep 10.77.1.50";
const MOUNT_COMMAND: &str = "in-debian mount -t nfs4 -o vers=4.2,soft 10.77.1.50:/srv/files /mnt";

const CLUSTER_CONFIG: &str = r#"
[cluster]
name = "lab"
keys = [ { id = 1, file = "/etc/palisade/cluster.key" } ]

[[host]]
id = 0
name = "a"
machine = "a1b2c3d4-0000-4000-8000-000000000001"
links = ["10.77.1.1:7411"]

[[workload]]
id = 1
name = "files"
hosts = ["a"]
parts = [
  { ocf = "heartbeat:LVM-activate", options = { vgname = "files", vg_access_mode = "system_id" } },
  { ocf = "heartbeat:Filesystem", options = { device = "/dev/files/data", directory = "/srv/files", fstype = "ext4" } },
  { ocf = "heartbeat:exportfs", options = { directory = "/srv/files", clientspec = "10.77.1.0/24", fsid = "1", options = "rw,no_root_squash" } },
  { address = "10.77.1.50/24" },
]
"#;

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut guest = start_host(rack)?;
    let checked = guest.try_run_within(TIMEOUT, "in-debian palisade check config")?;
    ensure(checked.exit_code == Some(0), || checked.text)?;
    guest.run("setsid in-debian palisade agent >/tmp/agent.log 2>&1 &")?;
    await_condition(&mut guest, IS_SERVING_COMMAND)?;
    guest.run(&format!("{MOUNT_COMMAND} && echo kept >/os/mnt/file && umount /os/mnt"))?;
    guest.run("grep kept /os/srv/files/file")?;
    let stopped =
        guest.try_run_within(TIMEOUT, "in-debian palisade workload stop files --reason 'an upgrade'")?;
    ensure(stopped.exit_code == Some(0), || stopped.text)?;
    await_condition(&mut guest, IS_STOPPED_COMMAND)
}

/// Starts the only host of the cluster, with a disk for the exported files.
fn start_host(rack: &Rack) -> Result<QemuGuest> {
    let data = rack.dir().join("data");
    File::create(&data).and_then(|file| file.set_len(DATA_DISK_BYTES)).context(data.display())?;
    let mut hardware = GuestHardware::default();
    hardware.add_device(["-uuid", "a1b2c3d4-0000-4000-8000-000000000001"]);
    hardware.add_lan(0).add_disk(&machines::ensure_guest_disk(&PACKAGES)?).add_disk(&data);
    for script in ["debian", "files-service"] {
        hardware.files.add_file(&scripts_dir().join(script), &format!("/opt/{script}"))?;
    }
    let programs = Binaries::find()?;
    hardware.files.add_file(&programs.palisade, "/opt/palisade")?;
    hardware.files.add_file(&programs.agent(), "/opt/palisade-agent")?;
    hardware.files.add_content("/etc/palisade/cluster.toml", CLUSTER_CONFIG.as_bytes(), 0o600)?;
    let key = format!("{}\n", LabKeys::generate()?.cluster_key);
    hardware.files.add_content("/etc/palisade/cluster.key", key.as_bytes(), 0o600)?;
    let mut guest = QemuGuest::start(rack, "a", hardware)?;
    guest.configure_network("a", "10.77.1.1")?;
    guest.mount_disk("/os")?;
    let prepared = guest.try_run_within(TIMEOUT, "files-service")?;
    ensure(prepared.exit_code == Some(0), || prepared.text)?;
    Ok(guest)
}

fn await_condition(guest: &mut QemuGuest, condition: &str) -> Result<()> {
    guest.wait_for(TIMEOUT, condition).map_err(|error| {
        let diagnostics = guest.try_run("in-debian palisade status; tail -n 20 /tmp/agent.log");
        LabError::new(format!(
            "{error}\n{}",
            diagnostics.map(|diagnostics| diagnostics.text).unwrap_or_default()
        ))
    })
}
