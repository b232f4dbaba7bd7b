//! The hosts of a pair as hypervisors: Debian with libvirt, LVM and DRBD on a disk that outlives each boot.

use std::fs::File;
use std::time::Duration;

use crate::guests::checks::expect;
use crate::guests::{Guest, Hardware, Rack, scripts};
use crate::lab::trouble::{Context, Result};
use crate::lab::{Binaries, shell};
use crate::machines;

const PACKAGES: [&str; 14] = [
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
];
/// Of the disk with the volume group.
const BYTES: u64 = 128 << 20;
/// libvirt starts an emulator on an emulated processor.
pub(super) const LIMIT: Duration = Duration::from_secs(400);

/// Makes the disks of these hosts, their key for ssh, and the guest.
pub(super) fn prepare(rack: &Rack, hosts: &[&str]) -> Result<()> {
    let (debian, source) = (
        machines::disk(&PACKAGES)?.display().to_string(),
        scripts().join("hypervisor/sector.s").display().to_string(),
    );
    let path = |name: &str| rack.dir().join(name).display().to_string();
    for name in hosts {
        shell::run("cp", &["--sparse=always", &debian, &path(&format!("own-{name}"))])?;
        let data = path(&format!("data-{name}"));
        File::create(&data).and_then(|file| file.set_len(BYTES)).during(data)?;
    }
    shell::run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &path("id")])?;
    shell::run("as", &["--32", "-o", &path("sector.o"), &source])?;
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

pub(super) fn equip(rack: &Rack, hardware: &mut Hardware) -> Result<()> {
    hardware.memory_mib = 2048;
    let (files, programs) = (&mut hardware.files, Binaries::beside()?);
    for program in ["palisade", "palisade-agent", "palisade-jobs"] {
        files.copy(&programs.palisade.with_file_name(program), &format!("/opt/programs/{program}"))?;
    }
    for script in ["host", "define", "records"] {
        files.copy(&scripts().join("hypervisor").join(script), &format!("/opt/{script}"))?;
    }
    for made in ["id", "id.pub", "sector"] {
        let path = rack.dir().join(made);
        files.write(&format!("/opt/{made}"), &std::fs::read(&path).during(path.display())?, 0o600)?;
    }
    files.copy(&scripts().join("debian"), "/opt/debian").map(drop)
}

/// Returns before the host is ready, so that two hosts boot side by side.
pub(super) fn boot(guest: &mut Guest) -> Result<()> {
    guest.run("modprobe dm-mod && mkdir /os && mount /dev/vdb /os")?;
    guest.run("(host >/tmp/host.log 2>&1; echo $? >/tmp/host.status) &").map(drop)
}

pub(super) fn await_boot(guest: &mut Guest) -> Result<()> {
    guest.wait_for(LIMIT, "test -s /tmp/host.status")?;
    let booted = guest.call("cat /tmp/host.log; exit $(cat /tmp/host.status)")?;
    expect(booted.code == Some(0), || booted.text)
}
