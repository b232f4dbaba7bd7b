//! One BMC, from its own host by `/dev/ipmi0` and from others by the network; an off from there is the end of the machine. And what an
//! administrator does with it at the first set-up.

use std::path::Path;
use std::time::Duration;

use super::ensure;
use crate::guests::bmc::{self, GuestBmc};
use crate::guests::redfish::{self, RedfishEmulator};
use crate::guests::{GuestHardware, QemuGuest, Rack};
use crate::lab::error::{Context, Result};
use crate::lab::{Binaries, shell};

const GUID: &str = "a123456789abcdefa123456789abcde1";
/// The machine's own UUID, and another one.
const MACHINE: &str = "a1b2c3d4-0000-4000-8000-000000000001";
const OTHER_MACHINE: &str = "a1b2c3d4-0000-4000-8000-000000000002";
/// The BMC has 63 users at most; the second one is the administrator's.
const USERS: std::ops::RangeInclusive<u8> = 3..=63;
/// `palisade init` waits for a silent BMC, on an emulated processor.
const INIT_LIMIT: Duration = Duration::from_secs(60);
/// An off reaches QEMU within milliseconds.
const OFF_LIMIT: Duration = Duration::from_secs(10);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let controller = GuestBmc::start_with_own_address(rack, "bmc", GUID)?;
    let mut service = RedfishEmulator::start(rack, &controller, MACHINE)?;
    let address = controller.address().ip().to_string();
    let remote = |words: &[&str]| {
        let login = ["-I", "lanplus", "-C", "3", "-H", &address, "-U", bmc::USER, "-P", bmc::PASSWORD];
        rack.run("ipmitool", &[login.as_slice(), words].concat())
    };
    let mut hardware = GuestHardware::default();
    hardware.attach_bmc(&controller)?.add_rack_network().add_device(["-uuid", MACHINE]);
    let ipmitool = Path::new("/usr/bin/ipmitool");
    hardware
        .files
        .add_program(ipmitool, "/opt/ipmitool")
        .context("`sh tests/setup.sh` installs what is missing")?;
    let palisade = Binaries::find()?.palisade;
    hardware.files.add_program(&palisade, "/opt/palisade")?;
    // `palisade init` looks for root's ssh keys.
    hardware.files.add_content("/etc/passwd", b"root:*:0:0::/root:/usr/bin/sh\n", 0o644)?;
    let mut guest = QemuGuest::start(rack, "guest", hardware)?;
    guest.run("modprobe ipmi_si && modprobe ipmi_devintf && test -c /dev/ipmi0")?;
    let told = remote(&["raw", "0x06", "0x37"])?;
    let told: String = told.chars().filter(char::is_ascii_hexdigit).collect();
    ensure(told == GUID, || format!("its GUID is {told}, want {GUID}"))?;
    // An entry that its own host writes into the log is read over the network: they speak with one and the same.
    let entry = "0 0 2 0 0 0 0 0x20 0 4 1 1 0x6f 0x5a 0xa5 0xff";
    guest.run(&format!("ipmitool -I open raw 0x0a 0x44 {entry}"))?;
    let log = remote(&["raw", "0x0a", "0x43", "0", "0", "0xff", "0xff", "0", "0xff"])?;
    let bytes: Vec<&str> = log.split_whitespace().collect();
    ensure(bytes.ends_with(&["6f", "5a", "a5", "ff"]), || {
        format!("the host's entry is not the last one in its log: {log}")
    })?;
    guest.run(
        "hostname host && modprobe virtio_pci && modprobe virtio_net && ip link set eth0 up && ip addr add 10.0.2.15/24 dev eth0 && \
         ip route add default via 10.0.2.2",
    )?;
    makes_a_login(rack, &palisade.display().to_string(), &controller, &mut guest, &remote)?;
    service.await_ready()?;
    sets_up_redfish(&mut guest, &address)?;
    let on = remote(&["chassis", "power", "status"])?;
    ensure(on.contains("Power is on"), || format!("while the machine runs: {on}"))?;
    remote(&["chassis", "power", "off"])?;
    ensure(guest.await_exit(OFF_LIMIT), || "the BMC was told off, and the machine runs on".into())?;
    let power = remote(&["chassis", "power", "status"])?;
    ensure(power.contains("Power is off"), || format!("read back: {power}"))
}

/// `palisade describe --make-login` on the host. The tables that it prints then serve on another machine.
fn makes_a_login(
    rack: &Rack,
    palisade: &str,
    controller: &GuestBmc,
    guest: &mut QemuGuest,
    remote: &dyn Fn(&[&str]) -> Result<String>,
) -> Result<()> {
    const DESCRIBE: &str = "palisade describe --make-login";
    const PASSWORD: &str = "/etc/palisade/bmc-host.pass";
    // The second time the account exists, and gets another password.
    guest.run(DESCRIBE)?;
    let first = guest.run(&format!("cat {PASSWORD}"))?;
    let tables = guest.run(DESCRIBE)?;
    let password = guest.run(&format!("cat {PASSWORD}"))?;
    ensure(tables.contains("# The new BMC account was tested over the network and works"), || {
        tables.clone()
    })?;
    ensure(first != password, || "the account keeps its password".into())?;

    // As if IPMI over LAN were switched off in the BMC. The account keeps its password.
    let ip = controller.address().ip().to_owned();
    guest.run(&format!("ip route add unreachable {ip}"))?;
    let silent = guest.try_run_within(INIT_LIMIT, "palisade init lab host")?;
    let way_out = format!("use Redfish: run the same command again with --bmc host=USER@https://{ip}");
    ensure(silent.exit_code == Some(1) && silent.text.contains(&way_out), || silent.text.clone())?;
    guest.run(&format!("ip route del unreachable {ip}"))?;

    let [file, secret] = ["cluster.toml", "bmc.pass"].map(|name| rack.dir().join(name));
    shell::write(&secret, &password, 0o600)?;
    let tables = tables.replace(PASSWORD, &secret.display().to_string());
    let cluster = format!("[cluster]\nname = \"lab\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{tables}");
    shell::write(&file, &cluster, 0o644)?;
    let proven = rack.run(palisade, &["check", "fences", &file.display().to_string()])?;
    ensure(proven.contains(&format!("works: login and privilege are correct. Identity: {GUID}")), || {
        proven.clone()
    })?;

    let users = remote(&["user", "list", "1"])?;
    let ours: Vec<&str> = users.lines().filter(|line| line.contains("palisade")).collect();
    ensure(ours.len() == 1 && ours.iter().all(|line| line.ends_with("OPERATOR")), || users.clone())?;

    let names: String = USERS.map(|id| format!("user set name {id} user{id}\n")).collect();
    let commands = rack.dir().join("names");
    shell::write(&commands, &names, 0o644)?;
    remote(&["exec", &commands.display().to_string()])?;
    let full = guest.try_run(DESCRIBE)?;
    let said = "palisade: the BMC has no free user account. Its users are 2 (admin), 3 (user3), ";
    ensure(full.exit_code == Some(1) && full.text.starts_with(said), || full.text.clone())?;
    ensure(guest.run(&format!("cat {PASSWORD}"))? == password, || "the password is lost".into())
}

/// `palisade init` with the BMC's Redfish service, whose certificate nobody has signed.
fn sets_up_redfish(guest: &mut QemuGuest, address: &str) -> Result<()> {
    let login = format!("--bmc host={}@https://{address}", redfish::USER);
    let init = format!("echo {} | palisade init lab host {login}", redfish::PASSWORD);
    let uuid = "/sys/class/dmi/id/product_uuid";
    guest.run(&format!("echo {OTHER_MACHINE} >/tmp/uuid && mount -o bind /tmp/uuid {uuid}"))?;
    let other = guest.try_run_within(INIT_LIMIT, &init)?;
    let said = format!("the BMC reports the system UUID {MACHINE}, but the UUID of host is {OTHER_MACHINE}");
    ensure(other.exit_code == Some(1) && other.text.contains(&said), || other.text.clone())?;
    guest.run(&format!("umount {uuid} && ! test -e /etc/palisade/cluster.toml"))?;
    let done = guest.try_run_within(INIT_LIMIT, &init)?;
    ensure(done.exit_code == Some(0) && done.text.contains("SHA-256 fingerprint"), || done.text.clone())?;
    let proven = guest.run("palisade check fences")?;
    let identity = MACHINE.replace('-', "");
    ensure(
        proven.contains(&format!("works: login and privilege are correct. Identity: {identity}")),
        || proven.clone(),
    )?;
    let checked = guest.run("palisade check config")?;
    let said = "this host is `host`, and `bmc-host` can fence it\nlink 10.0.2.15:7411 uses interface eth0\n";
    ensure(checked.contains(said), || checked.clone())
}
