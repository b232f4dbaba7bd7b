//! Files that are served by NFS from a volume group: resource agents that need what only a kernel of their own gives them.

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
/// Of the disk with the volume group.
const BYTES: u64 = 64 << 20;
/// Five agents, which are shell scripts, on an emulated processor.
const LIMIT: Duration = Duration::from_secs(120);
/// The address is the last part that starts, and the volume group the last one that stops.
const SERVED: &str = "ip address | grep -q 10.77.1.50/24";
const ENDED: &str = "! ls /dev/mapper/files-data 2>/dev/null && ! ip address | grep 10.77.1.50";
const MOUNT: &str = "in-debian mount -t nfs4 -o vers=4.2,soft 10.77.1.50:/srv/files /mnt";

const CLUSTER: &str = r#"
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
    let mut guest = host(rack)?;
    let checked = guest.try_run_within(LIMIT, "in-debian palisade check config")?;
    ensure(checked.exit_code == Some(0), || checked.text)?;
    guest.run("setsid in-debian palisade agent >/tmp/agent.log 2>&1 &")?;
    wait(&mut guest, SERVED)?;
    guest.run(&format!("{MOUNT} && echo kept >/os/mnt/file && umount /os/mnt"))?;
    guest.run("grep kept /os/srv/files/file")?;
    let stopped =
        guest.try_run_within(LIMIT, "in-debian palisade workload stop files --reason 'an upgrade'")?;
    ensure(stopped.exit_code == Some(0), || stopped.text)?;
    wait(&mut guest, ENDED)
}

/// The only host of its cluster, with a disk for the files.
fn host(rack: &Rack) -> Result<QemuGuest> {
    let data = rack.dir().join("data");
    File::create(&data).and_then(|file| file.set_len(BYTES)).context(data.display())?;
    let mut hardware = GuestHardware::default();
    hardware.add_device(["-uuid", "a1b2c3d4-0000-4000-8000-000000000001"]);
    hardware.add_lan(0).add_disk(&machines::ensure_guest_disk(&PACKAGES)?).add_disk(&data);
    for script in ["debian", "files-service"] {
        hardware.files.add_file(&scripts_dir().join(script), &format!("/opt/{script}"))?;
    }
    let programs = Binaries::find()?;
    hardware.files.add_file(&programs.palisade, "/opt/palisade")?;
    hardware.files.add_file(&programs.agent(), "/opt/palisade-agent")?;
    hardware.files.add_content("/etc/palisade/cluster.toml", CLUSTER.as_bytes(), 0o600)?;
    let key = format!("{}\n", LabKeys::generate()?.cluster_key);
    hardware.files.add_content("/etc/palisade/cluster.key", key.as_bytes(), 0o600)?;
    let mut guest = QemuGuest::start(rack, "a", hardware)?;
    guest.configure_network("a", "10.77.1.1")?;
    guest.mount_disk("/os")?;
    let prepared = guest.try_run_within(LIMIT, "files-service")?;
    ensure(prepared.exit_code == Some(0), || prepared.text)?;
    Ok(guest)
}

fn wait(guest: &mut QemuGuest, condition: &str) -> Result<()> {
    guest.wait_for(LIMIT, condition).map_err(|trouble| {
        let words = guest.try_run("in-debian palisade status; tail -n 20 /tmp/agent.log");
        LabError::new(format!("{trouble}\n{}", words.map(|words| words.text).unwrap_or_default()))
    })
}
