//! Two hosts at one disk: one is frozen while it writes, loses its registrations to the other, and writes nothing once it goes on.

use std::path::Path;
use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, LioArray, Lun, QemuGuest, Rack};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::CommandOutput;

const LUN: Lun = Lun { serial: "c0000000000000000000000000000003" };
/// From `sg_persist(8)`: another I_T nexus did something that the device tells before it obeys again.
const UNIT_ATTENTION: i32 = 6;
/// And: somebody else's reservation forbids it.
const CONFLICT: i32 = 24;
/// Disks are found within a second of their driver; a guest notices a thaw and a conflict as fast.
const SOON: Duration = Duration::from_secs(20);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut array = LioArray::start(rack, "array", &[LUN])?;
    let mut first = host(rack, "first", &array, 2)?;
    let mut second = host(rack, "second", &array, 1)?;
    for disk in ["sda", "sdb"] {
        let wwid = first.run(&format!("cat /sys/block/{disk}/device/wwid"))?;
        ensure(wwid.trim() == LUN.wwid(), || format!("{disk} is {wwid}, want {}", LUN.wwid()))?;
    }

    for (path, key) in [("sda", "0xa1"), ("sdb", "0xa1")] {
        out(&mut first, path, &format!("--register --param-sark={key}"))?;
    }
    out(&mut first, "sda", "--reserve --param-rk=0xa1 --prout-type=5")?;
    let seen = array.reservations(0)?;
    ensure(seen.matches("iqn.2026-11.lab:first").count() >= 2, || {
        format!("two paths are not two registrations: {seen}")
    })?;
    let refused = write_once(&mut second)?;
    ensure(refused.exit_code != Some(0), || "who is not registered could write".into())?;
    out(&mut second, "sda", "--register --param-sark=0xb2")?;
    let allowed = write_once(&mut second)?;
    ensure(allowed.exit_code == Some(0), || format!("who is registered could not write: {}", allowed.text))?;

    first.run(&format!(
        "(while {WRITE}; do echo >>/tmp/written; done; echo $? >/tmp/ended) >/tmp/words 2>&1 &"
    ))?;
    first.wait_for(SOON, "test -s /tmp/written")?;
    first.freeze()?;
    out(&mut second, "sda", "--preempt-abort --param-rk=0xb2 --param-sark=0xa1 --prout-type=5")?;
    let keys = second.run("sg_persist --in --read-keys /dev/sda")?;
    ensure(!keys.contains("0xa1") && keys.contains("0xb2"), || format!("keys after the preemption: {keys}"))?;
    second.run("dd if=/bin/busybox of=/dev/sda bs=4096 count=1 oflag=direct")?;
    first.thaw()?;
    first.wait_for(SOON, "test -e /tmp/ended")?;
    second
        .run("cmp -n 4096 /bin/busybox /dev/sda")
        .context("the frozen host wrote over its successor's data")?;
    for path in ["sda", "sdb"] {
        let late = persist(&mut first, path, "--register --param-rk=0xa1 --param-sark=0xa3")?;
        ensure(late.exit_code == Some(CONFLICT), || format!("a lost key still counts on {path}: {late:?}"))?;
    }
    Ok(())
}

/// One block past the page cache; busybox's own `dd` cannot.
const WRITE: &str = "dd if=/dev/zero of=/dev/sda bs=4096 count=1 oflag=direct";

fn host(rack: &Rack, name: &str, array: &LioArray, paths: usize) -> Result<QemuGuest> {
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
    guest.try_run(WRITE)
}

/// A PERSISTENT RESERVE OUT that has to succeed.
fn out(guest: &mut QemuGuest, disk: &str, what: &str) -> Result<()> {
    let done = persist(guest, disk, what)?;
    if done.exit_code == Some(0) {
        Ok(())
    } else {
        Err(LabError::new(format!("sg_persist {what}: {done:?}")))
    }
}

/// A PERSISTENT RESERVE OUT; one that only met a unit attention is given again.
fn persist(guest: &mut QemuGuest, disk: &str, what: &str) -> Result<CommandOutput> {
    let command = format!("sg_persist --out {what} /dev/{disk}");
    let done = guest.try_run(&command)?;
    if done.exit_code == Some(UNIT_ATTENTION) { guest.try_run(&command) } else { Ok(done) }
}
