//! Turns the hosts of a [`HostPair`] into hypervisors. Each runs Debian with systemd, libvirt, LVM, DRBD and
//! the Palisade package, from a disk that persists across boots.

use std::fs::File;
use std::time::Duration;

use super::ensure;
use super::host_pair::{HostPair, PairWorkload};
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;
use crate::machines;

const PACKAGES: [&str; 18] = [
    "libvirt-daemon-system",
    "libvirt-clients",
    "qemu-system-x86",
    "qemu-utils",
    "lvm2",
    "drbd-utils",
    "openssh-server",
    "netcat-openbsd",
    "iproute2",
    "udev",
    "kmod",
    "procps",
    "restic",
    "libnbd-bin",
    "apparmor",
    "resource-agents",
    "psmisc",
    "e2fsprogs",
];
const SHARED_PACKAGES: [&str; 3] = ["nfs-kernel-server", "open-iscsi", "multipath-tools"];
/// The size of the disk that holds the volume group.
const DATA_DISK_BYTES: u64 = 4 << 30;
/// Generous, because libvirt runs an emulator inside an emulated machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(400);

/// Longer timeouts, because systemd takes seconds to restart an agent on an emulated processor.
pub(super) const TIMING_CONFIG: &str =
    "[timing]\nsuspect = \"9s\"\nrestart_hold = \"20s\"\ngrace = \"20s\"\njoin_timeout = \"30s\"\n";

/// Raises the start timeout of all workloads. On an emulated processor, the start of a guest can take more
/// than the default of 30 s.
pub(super) const ALLOW_SLOW_STARTS_COMMAND: &str = "sed -i '/^..workload..$/a start_timeout = \"5min\"' /os/etc/palisade/cluster.toml && palisade push --yes";
pub(super) const GUEST_RUNS_COMMAND: &str = "virsh -q domstate shop | grep -q running";
pub(super) const GUEST_PID_COMMAND: &str = "cat /os/run/libvirt/qemu/shop.pid";
pub(super) const NO_DENIALS_COMMAND: &str =
    "! journalctl -q _TRANSPORT=kernel _TRANSPORT=audit | grep 'apparmor=.DENIED'";

/// Runs a command that may take minutes.
pub(super) fn run(pair: &mut HostPair<'_>, host: usize, command: &str) -> Result<String> {
    let output = pair.guest(host)?.try_run_within(TIMEOUT, command)?;
    if output.exit_code == Some(0) {
        return Ok(output.text);
    }
    Err(pair.with_diagnostics(&LabError::new(format!("`{command}` has failed: {}", output.text))))
}

/// Gives a host a disk with Debian, and an empty one.
pub(super) fn make_disks(rack: &Rack, host: &str, workload: PairWorkload) -> Result<()> {
    let extra_packages: &[&str] =
        if matches!(workload, PairWorkload::SharedGuest(_)) { &SHARED_PACKAGES } else { &[] };
    let (debian, [system_disk, data]) = (
        machines::ensure_guest_disk(&[&PACKAGES, extra_packages].concat())?,
        ["own", "data"].map(|disk| rack.dir().join(format!("{disk}-{host}"))),
    );
    shell::run(
        "cp",
        &["--sparse=always", &debian.display().to_string(), &system_disk.display().to_string()],
    )?;
    File::create(&data).and_then(|file| file.set_len(DATA_DISK_BYTES)).context(data.display())
}

/// Creates the hosts' disks, their SSH key, and the boot sector that runs as the nested guest.
pub(super) fn prepare(rack: &Rack, hosts: &[&str], workload: PairWorkload) -> Result<()> {
    let source = scripts_dir().join("hypervisor/sector.s").display().to_string();
    let path = |name: &str| rack.dir().join(name).display().to_string();
    hosts.iter().try_for_each(|host| make_disks(rack, host, workload))?;
    shell::run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &path("id")])?;
    let pause = if workload == PairWorkload::ManyGuests { "PAUSE=10" } else { "PAUSE=1" };
    shell::run("as", &["--32", "--defsym", pause, "-o", &path("sector.o"), &source])?;
    shell::run(
        "ld",
        &[
            "-m",
            "elf_i386",
            "-Ttext",
            "0x7c00",
            "-e",
            "0x7c00",
            "--oformat",
            "binary",
            "-o",
            &path("sector"),
            &path("sector.o"),
        ],
    )
    .map(drop)
}

pub(super) fn add_to_hardware(
    rack: &Rack,
    hardware: &mut GuestHardware,
    id: usize,
    workload: PairWorkload,
) -> Result<()> {
    hardware.memory_mib = 2048;
    hardware.kernel_arguments.push_str(" net.ifnames=0");
    if workload == PairWorkload::ManyGuests {
        hardware.kernel_arguments.push_str(" apparmor=0");
    }
    if let PairWorkload::SharedGuest(script) = workload {
        hardware
            .add_storage_lans(id)
            .files
            .add_file(&scripts_dir().join("shared").join(script), "/opt/storage")?;
    }
    let files = &mut hardware.files;
    files.add_file(&machines::newest_package("palisade")?, "/opt/palisade.deb")?;
    for script in ["host", "define", "records"] {
        files.add_file(&scripts_dir().join("hypervisor").join(script), &format!("/opt/{script}"))?;
    }
    for file_name in ["id", "id.pub", "sector"] {
        let path = rack.dir().join(file_name);
        files.add_content(
            &format!("/opt/{file_name}"),
            &std::fs::read(&path).context(path.display())?,
            0o600,
        )?;
    }
    files.add_file(&scripts_dir().join("debian"), "/opt/debian").map(drop)
}

/// Starts to boot Debian without waiting for it, so that two hosts can boot in parallel.
pub(super) fn boot(guest: &mut QemuGuest) -> Result<()> {
    guest.run("modprobe dm-mod && mkdir /os && mount /dev/vdb /os")?;
    guest.run("(host >/tmp/host.log 2>&1; echo $? >/tmp/host.status) &").map(drop)
}

/// Waits until the boot script has started systemd.
pub(super) fn await_systemd(guest: &mut QemuGuest) -> Result<()> {
    guest.wait_for(TIMEOUT, "test -s /tmp/host.status")?;
    let booted = guest.try_run("cat /tmp/host.log; exit $(cat /tmp/host.status)")?;
    ensure(booted.exit_code == Some(0), || booted.text)
}

/// Waits until systemd has started the agent.
pub(super) fn await_boot(guest: &mut QemuGuest) -> Result<()> {
    await_systemd(guest)?;
    guest.wait_for(TIMEOUT, "test -S /os/run/palisade/agent.sock || ! sleep 1")
}
