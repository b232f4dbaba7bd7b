//! Checks the `scsi` fence driver with NVMe reservations, against Linux's NVMe target.
//!
//! Each host runs `fencing/devices/examples/reservations.rs`, which passes commands to the driver: `on`
//! registers the host's own key, `off` removes another host's key, `read` reports whether a host is cut off,
//! and `prove` checks that fencing would work. The answers are compared with `nvme resv-report` and with real
//! writes. A key identifies a host and its *incarnation*, which changes at every boot.

use std::path::Path;
use std::time::Duration;

use super::ensure;
use crate::guests::{GuestHardware, GuestKernel, NvmetArray, NvmetNamespace, QemuGuest, Rack, binaries};
use crate::lab::error::{Context, Result};
use crate::lab::shell::CommandOutput;

const DISK: NvmetNamespace =
    NvmetNamespace { wwid: "uuid.5a6b0001-0000-4000-8000-00000000000a", has_reservations: true };
/// A namespace that has an NGUID and no UUID.
const NGUID_DISK: NvmetNamespace =
    NvmetNamespace { wwid: "eui.5a6b000400000000000000000000000d", has_reservations: true };
/// A namespace without reservations, on a target whose other namespaces support them.
const DISK_WITHOUT_RESERVATIONS: NvmetNamespace =
    NvmetNamespace { wwid: "uuid.5a6b0002-0000-4000-8000-00000000000b", has_reservations: false };
/// A namespace on a target that does not support reservations at all.
const OLD_TARGET_DISK: NvmetNamespace =
    NvmetNamespace { wwid: "uuid.5a6b0003-0000-4000-8000-00000000000c", has_reservations: false };
/// The NVMe Host Identifiers, in the format of `/etc/nvme/hostid`.
const HOST_IDENTIFIERS: [&str; 3] = [
    "11111111-2222-4333-8444-555555555501",
    "11111111-2222-4333-8444-555555555502",
    "11111111-2222-4333-8444-555555555503",
];
/// A guest notices a thaw, a conflict and an answer within a second.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let program = binaries::build_example(rack, "reservations")?;
    let array = NvmetArray::start(
        rack,
        "array",
        GuestKernel::Backport,
        &[DISK, DISK_WITHOUT_RESERVATIONS, NGUID_DISK],
    )?;
    let [a, b, c] = HOST_IDENTIFIERS;
    let mut first = start_host(rack, "first", &program)?;
    let mut second = start_host(rack, "second", &program)?;
    array.connect(&mut first, a, 2)?;
    array.connect(&mut second, b, 1)?;

    check_registration(&mut first, &mut second)?;
    check_fence_during_writes(&mut first, &mut second)?;

    // The third guest acts as another adapter of the first host, with a key from a different incarnation.
    let mut third = start_host(rack, "third", &program)?;
    array.connect(&mut third, c, 1)?;
    check_stale_keys(&mut first, &mut second, &mut third)?;
    // Reconnect the third guest as a clone of the first, with the same Host Identifier.
    array.disconnect(&mut third)?;
    array.connect(&mut third, a, 1)?;
    check_duplicate_identifier(&mut first, &mut second, &mut third)?;
    start_incarnation(&mut second, NGUID_DISK, 1, 2)?;
    expect_answer(&mut second, "on", "acknowledged")?;
    expect_answer(&mut second, "prove 1", "proven, reads on")?;
    check_missing_capability(&mut second)?;
    check_unsupported_targets(rack, &mut third)
}

/// Checks that a host can write only after it has registered, and stays registered when it loses one of two
/// paths.
fn check_registration(first: &mut QemuGuest, second: &mut QemuGuest) -> Result<()> {
    for (host, number) in [(&mut *first, 0), (&mut *second, 1)] {
        let wwid = host.run("cat /sys/block/nvme0n1/wwid")?;
        ensure(wwid.trim() == DISK.wwid, || format!("/dev/nvme0n1 is {wwid}, want {}", DISK.wwid))?;
        start_incarnation(host, DISK, number, 1)?;
    }
    expect_answer(second, "prove 0", "failed: uuid.5a6b0001-0000-4000-8000-00000000000a is not reserved")?;
    expect_answer(first, "on", "acknowledged")?;
    expect_write(second, false, "who is not registered could write")?;
    expect_answer(
        second,
        "prove 0",
        "failed: refused: uuid.5a6b0001-0000-4000-8000-00000000000a: only 0 of 1 paths",
    )?;
    expect_answer(second, "on", "acknowledged")?;
    expect_write(second, true, "who is registered could not write")?;
    expect_answer(second, "prove 0", "proven, reads on")?;
    expect_answer(first, "prove 0", "proven, reads on")?;
    let (key_a, key_b) = (query_key(second, 0, 1)?, query_key(second, 1, 1)?);
    expect_registrations(second, &[(HOST_IDENTIFIERS[0], &key_a), (HOST_IDENTIFIERS[1], &key_b)])?;
    first.run("nvme disconnect --device=nvme1")?;
    expect_answer(first, "prove 0", "proven, reads on")
}

/// Fences the first host while it is frozen in the middle of its writes. After the thaw, none of its writes
/// may reach the disk.
fn check_fence_during_writes(first: &mut QemuGuest, second: &mut QemuGuest) -> Result<()> {
    first.run(&format!(
        "(while {WRITE_COMMAND}; do echo >>/tmp/written; done; echo $? >/tmp/ended) >/tmp/writer 2>&1 &"
    ))?;
    first.wait_for(TIMEOUT, "test -s /tmp/written")?;
    first.freeze()?;
    expect_answer(second, "off 0 1", "acknowledged")?;
    expect_answer(second, "read 0", "reads off")?;
    expect_answer(second, "off 0 1", "already so")?;
    let key_b = query_key(second, 1, 1)?;
    expect_registrations(second, &[(HOST_IDENTIFIERS[1], &key_b)])?;
    second.run("dd if=/bin/busybox of=/dev/nvme0n1 bs=4096 count=1 oflag=direct")?;
    first.thaw()?;
    first.wait_for(TIMEOUT, "test -e /tmp/ended")?;
    let writer_output = first.run("cat /tmp/writer")?;
    // Linux reports a reservation conflict as EBADE.
    ensure(writer_output.contains("Invalid exchange"), || {
        format!("it ended in another way: {writer_output}")
    })?;
    expect_write(first, false, "a cut host could write")?;
    second.run(BLOCK_UNCHANGED_COMMAND).context("the cut host wrote over its successor's data")?;
    expect_answer(first, "read 0", "reads off")
}

/// Checks that each new incarnation registers its own key and removes stale ones. `read` must not report a
/// host as cut off while a key from any of its incarnations remains, on any adapter.
fn check_stale_keys(first: &mut QemuGuest, second: &mut QemuGuest, third: &mut QemuGuest) -> Result<()> {
    start_incarnation(first, DISK, 0, 2)?;
    expect_answer(first, "on", "acknowledged")?;
    expect_write(first, true, "a host that was opened again could not write")?;
    expect_answer(second, "off 0 1", "already so")?;
    expect_answer(second, "read 0", "reads on")?;
    // After a reboot, the key of the previous incarnation is still registered.
    start_incarnation(first, DISK, 0, 3)?;
    expect_answer(first, "on", "acknowledged")?;
    let (key_a, key_b, stale_key) =
        (query_key(second, 0, 3)?, query_key(second, 1, 1)?, query_key(second, 0, 9)?);
    expect_registrations(second, &[(HOST_IDENTIFIERS[0], &key_a), (HOST_IDENTIFIERS[1], &key_b)])?;
    third.run(&format!("nvme resv-register /dev/nvme0n1 --nrkey={stale_key} --rrega=0"))?;
    expect_answer(second, "off 0 3", "acknowledged")?;
    expect_answer(second, "read 0", "reads on")?;
    expect_write(third, true, "the key that is left does not count")?;
    expect_registrations(second, &[(HOST_IDENTIFIERS[1], &key_b), (HOST_IDENTIFIERS[2], &stale_key)])?;
    start_incarnation(first, DISK, 0, 4)?;
    expect_answer(first, "on", "acknowledged")?;
    expect_write(third, false, "a new life did not clear what an old one had left")
}

/// Checks two machines with the same Host Identifier, which the disk cannot tell apart. The clone is refused
/// while the original is registered. If the clone registers after the original was fenced, the original can
/// write again, so `read` must not report it as cut off.
fn check_duplicate_identifier(
    first: &mut QemuGuest,
    second: &mut QemuGuest,
    third: &mut QemuGuest,
) -> Result<()> {
    start_incarnation(third, DISK, 2, 1)?;
    expect_answer(
        third,
        "on",
        "failed: refused: uuid.5a6b0001-0000-4000-8000-00000000000a: the Host Identifier 11111111",
    )?;
    expect_answer(second, "read 0", "reads on")?;
    expect_answer(second, "off 0 4", "acknowledged")?;
    expect_answer(second, "read 0", "reads off")?;
    expect_write(first, false, "a cut host could write")?;
    expect_answer(third, "on", "acknowledged")?;
    expect_write(
        first,
        true,
        "a namespace tells two hosts with one identifier apart: then this need not be refused",
    )?;
    expect_answer(
        second,
        "read 0",
        "failed: refused: uuid.5a6b0001-0000-4000-8000-00000000000a: the Host Identifier 11111111",
    )?;
    expect_answer(second, "off 2 1", "acknowledged")?;
    expect_write(first, false, "a host whose clone was cut could write")
}

/// Checks that the driver's error names the missing Linux capability. The capabilities in the agent's unit
/// (`systemd/palisade.service`) allow SCSI commands, but not NVMe commands.
fn check_missing_capability(host: &mut QemuGuest) -> Result<()> {
    for (capabilities, expected) in [
        (
            "-all,+dac_override,+sys_rawio",
            "failed: privilege too low: /dev/nvme0n1: NVMe commands need CAP_SYS_ADMIN",
        ),
        ("-all,+dac_override,+sys_rawio,+sys_admin", "proven, reads off"),
    ] {
        let answer = host.run(&format!(
            "echo prove 0 | /opt/setpriv --bounding-set={capabilities} /opt/reservations {} 1 1",
            DISK.wwid
        ))?;
        ensure(answer.starts_with(expected), || {
            format!("with {capabilities} it said {answer:?}, want {expected:?}")
        })?;
    }
    Ok(())
}

fn check_unsupported_targets(rack: &Rack, host: &mut QemuGuest) -> Result<()> {
    start_incarnation(host, DISK_WITHOUT_RESERVATIONS, 2, 1)?;
    expect_answer(
        host,
        "on",
        "failed: refused: /dev/nvme0n2: Identify Namespace: the namespace does not support reservations (RESCAP)",
    )?;
    let old_array = NvmetArray::start(rack, "old", GuestKernel::Stable, &[OLD_TARGET_DISK])?;
    old_array.connect(host, HOST_IDENTIFIERS[2], 1)?;
    start_incarnation(host, OLD_TARGET_DISK, 2, 1)?;
    let answer = ask_driver(host, "prove 1")?;
    let expected = "Identify Controller: the controller does not support reservations (ONCS)";
    ensure(answer.contains(expected), || format!("of Linux 6.1's target: {answer}"))
}

/// Writes one block, bypassing the page cache. This needs GNU `dd`, which is copied into the guest.
const WRITE_COMMAND: &str = "dd if=/dev/zero of=/dev/nvme0n1 bs=4096 count=1 oflag=direct";
/// Succeeds if the first block on the disk still holds what the second host wrote.
const BLOCK_UNCHANGED_COMMAND: &str =
    "dd if=/dev/nvme0n1 of=/tmp/block bs=4096 count=1 iflag=direct && cmp -n 4096 /bin/busybox /tmp/block";

fn start_host(rack: &Rack, name: &str, program: &Path) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    hardware.add_rack_network();
    hardware.files.add_program(program, "/opt/reservations")?;
    for program in ["/usr/sbin/nvme", "/bin/dd", "/usr/bin/cmp", "/usr/bin/setpriv"] {
        let name = Path::new(program).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let added = hardware.files.add_program(Path::new(program), &format!("/opt/{name}"));
        added.context("`sh tests/setup.sh` installs what is missing")?;
    }
    let mut guest = QemuGuest::start(rack, name, hardware)?;
    guest.run(
        "for driver in virtio_pci virtio_net nvme-tcp; do modprobe $driver || exit 1; done; \
         ip addr add 10.0.2.15/24 dev eth0 && ip link set eth0 up && mkfifo /tmp/orders",
    )?;
    Ok(guest)
}

/// Restarts the driver program in a guest as the given incarnation of `host`.
fn start_incarnation(guest: &mut QemuGuest, disk: NvmetNamespace, host: u8, incarnation: u8) -> Result<()> {
    guest.run(&format!(
        "[ ! -e /tmp/pid ] || kill $(cat /tmp/pid); : >/tmp/words; \
         reservations {} {host} {incarnation} <>/tmp/orders >>/tmp/words 2>&1 & echo $! >/tmp/pid",
        disk.wwid
    ))?;
    Ok(())
}

/// Sends a command to the running driver program, and returns its answer.
fn ask_driver(guest: &mut QemuGuest, command: &str) -> Result<String> {
    let before: usize = guest.run("wc -l </tmp/words")?.trim().parse().context("a number of lines")?;
    guest.run(&format!("echo {command} >/tmp/orders"))?;
    guest.wait_for(TIMEOUT, &format!("[ $(wc -l </tmp/words) -gt {before} ]"))?;
    Ok(guest.run("tail -n 1 /tmp/words")?.trim().to_owned())
}

fn expect_answer(guest: &mut QemuGuest, command: &str, expected: &str) -> Result<()> {
    let answer = ask_driver(guest, command)?;
    ensure(answer.starts_with(expected), || format!("to `{command}` it said {answer:?}, want {expected:?}"))
}

fn query_key(guest: &mut QemuGuest, host: u8, incarnation: u8) -> Result<String> {
    ask_driver(guest, &format!("key {host} {incarnation}"))
}

fn expect_write(guest: &mut QemuGuest, should_succeed: bool, failure_message: &str) -> Result<()> {
    let output: CommandOutput = guest.try_run(WRITE_COMMAND)?;
    ensure((output.exit_code == Some(0)) == should_succeed, || {
        format!("{failure_message}: {}", output.text.trim())
    })
}

/// Checks that `nvme resv-report` shows a Write Exclusive, Registrants Only reservation, and exactly these
/// Host Identifiers and keys.
fn expect_registrations(guest: &mut QemuGuest, expected: &[(&str, &str)]) -> Result<()> {
    let text = guest.run("nvme resv-report --eds /dev/nvme0n1")?;
    let field_value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        line.and_then(|line| line.split(':').nth(1)).map(|field_value| field_value.trim().to_owned())
    };
    let header_matches = field_value("rtype").as_deref() == Some("3")
        && field_value("regctl") == Some(expected.len().to_string());
    let lists_all_keys = expected.iter().all(|(host, key)| {
        let key = key.trim_start_matches("0x").trim_start_matches('0');
        text.contains(&format!("rkey       : {key}")) && text.contains(&host.replace('-', ""))
    });
    ensure(header_matches && lists_all_keys, || format!("want {expected:?} in {text}"))
}
