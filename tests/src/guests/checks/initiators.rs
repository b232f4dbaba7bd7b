//! Checks SCSI persistent reservations with two hosts that share a disk. One host is frozen while it writes,
//! and the other preempts its registrations. After the thaw, no write of the first host may reach the disk.

use std::path::Path;
use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, LioArray, Lun, QemuGuest, Rack};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::CommandOutput;

const LUN: Lun = Lun { serial: "c0000000000000000000000000000003" };
/// The exit code of `sg_persist` for a unit attention: the device reported a change by another initiator
/// instead of executing the command.
const UNIT_ATTENTION: i32 = 6;
/// The exit code of `sg_persist` for a reservation conflict.
const RESERVATION_CONFLICT: i32 = 24;
/// A guest normally notices a thaw or a conflict within a second.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut array = LioArray::start(rack, "array", &[LUN])?;
    let mut first = start_host(rack, "first", &array, 2)?;
    let mut second = start_host(rack, "second", &array, 1)?;
    for disk in ["sda", "sdb"] {
        let wwid = first.run(&format!("cat /sys/block/{disk}/device/wwid"))?;
        ensure(wwid.trim() == LUN.wwid(), || format!("{disk} is {wwid}, want {}", LUN.wwid()))?;
    }

    for (path, key) in [("sda", "0xa1"), ("sdb", "0xa1")] {
        reserve_out(&mut first, path, &format!("--register --param-sark={key}"))?;
    }
    reserve_out(&mut first, "sda", "--reserve --param-rk=0xa1 --prout-type=5")?;
    let registrations = array.reservations(0)?;
    ensure(registrations.matches("iqn.2026-11.lab:first").count() >= 2, || {
        format!("two paths are not two registrations: {registrations}")
    })?;
    let unregistered_write = write_once(&mut second)?;
    ensure(unregistered_write.exit_code != Some(0), || "who is not registered could write".into())?;
    reserve_out(&mut second, "sda", "--register --param-sark=0xb2")?;
    let registered_write = write_once(&mut second)?;
    ensure(registered_write.exit_code == Some(0), || {
        format!("who is registered could not write: {}", registered_write.text)
    })?;

    first.run(&format!(
        "(while {WRITE_COMMAND}; do echo >>/tmp/written; done; echo $? >/tmp/ended) >/tmp/words 2>&1 &"
    ))?;
    first.wait_for(TIMEOUT, "test -s /tmp/written")?;
    first.freeze()?;
    reserve_out(&mut second, "sda", "--preempt-abort --param-rk=0xb2 --param-sark=0xa1 --prout-type=5")?;
    let keys = second.run("sg_persist --in --read-keys /dev/sda")?;
    ensure(!keys.contains("0xa1") && keys.contains("0xb2"), || format!("keys after the preemption: {keys}"))?;
    second.run("dd if=/bin/busybox of=/dev/sda bs=4096 count=1 oflag=direct")?;
    first.thaw()?;
    first.wait_for(TIMEOUT, "test -e /tmp/ended")?;
    second
        .run("cmp -n 4096 /bin/busybox /dev/sda")
        .context("the frozen host wrote over its successor's data")?;
    for path in ["sda", "sdb"] {
        let late_registration =
            try_reserve_out(&mut first, path, "--register --param-rk=0xa1 --param-sark=0xa3")?;
        ensure(late_registration.exit_code == Some(RESERVATION_CONFLICT), || {
            format!("a lost key still counts on {path}: {late_registration:?}")
        })?;
    }
    Ok(())
}

/// Writes one block, bypassing the page cache. This needs GNU `dd`, which is copied into the guest.
const WRITE_COMMAND: &str = "dd if=/dev/zero of=/dev/sda bs=4096 count=1 oflag=direct";

fn start_host(rack: &Rack, name: &str, array: &LioArray, paths: usize) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    for _ in 0..paths {
        hardware.add_scsi_path(array, 0, &format!("iqn.2026-11.lab:{name}"));
    }
    for program in ["/usr/bin/sg_persist", "/bin/dd", "/usr/bin/cmp"] {
        let name = Path::new(program).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let added = hardware.files.add_program(Path::new(program), &format!("/opt/{name}"));
        added.context("`sh tests/setup.sh` installs what is missing")?;
    }
    let mut guest = QemuGuest::start(rack, name, hardware)?;
    guest.load_disks(paths)?;
    Ok(guest)
}

fn write_once(guest: &mut QemuGuest) -> Result<CommandOutput> {
    guest.try_run(WRITE_COMMAND)
}

/// Sends a PERSISTENT RESERVE OUT command that must succeed.
fn reserve_out(guest: &mut QemuGuest, disk: &str, options: &str) -> Result<()> {
    let output = try_reserve_out(guest, disk, options)?;
    if output.exit_code == Some(0) {
        Ok(())
    } else {
        Err(LabError::new(format!("sg_persist {options}: {output:?}")))
    }
}

/// Sends a PERSISTENT RESERVE OUT command, and repeats it once after a unit attention.
fn try_reserve_out(guest: &mut QemuGuest, disk: &str, options: &str) -> Result<CommandOutput> {
    let command = format!("sg_persist --out {options} /dev/{disk}");
    let output = guest.try_run(&command)?;
    if output.exit_code == Some(UNIT_ATTENTION) { guest.try_run(&command) } else { Ok(output) }
}
