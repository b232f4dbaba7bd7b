//! Checks an emulated BMC and the commands that set up fencing with it. The host (through `/dev/ipmi0`) and
//! remote clients must reach the same BMC, and a remote power-off must terminate the guest.

use std::path::Path;
use std::time::Duration;

use super::ensure;
use crate::guests::bmc::{self, GuestBmc};
use crate::guests::redfish::{self, RedfishEmulator};
use crate::guests::{GuestHardware, QemuGuest, Rack};
use crate::lab::error::{Context, Result};
use crate::lab::{Binaries, shell};

const GUID: &str = "a123456789abcdefa123456789abcde1";
const MACHINE_UUID: &str = "a1b2c3d4-0000-4000-8000-000000000001";
const OTHER_MACHINE_UUID: &str = "a1b2c3d4-0000-4000-8000-000000000002";
/// The BMC has 63 user slots. Slot 1 is anonymous, and slot 2 is the administrator.
const FREE_USER_IDS: std::ops::RangeInclusive<u8> = 3..=63;
/// `palisade init` has to wait for an unresponsive BMC, and runs on an emulated processor.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A power-off normally reaches QEMU within milliseconds.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn check(rack: &Rack) -> Result<()> {
    let controller = GuestBmc::start_with_own_address(rack, "bmc", GUID)?;
    let mut service = RedfishEmulator::start(rack, &controller, MACHINE_UUID)?;
    let address = controller.address().ip().to_string();
    let remote_ipmitool = |arguments: &[&str]| {
        let login = ["-I", "lanplus", "-C", "3", "-H", &address, "-U", bmc::USER, "-P", bmc::PASSWORD];
        rack.run("ipmitool", &[login.as_slice(), arguments].concat())
    };
    let mut hardware = GuestHardware::default();
    hardware.attach_bmc(&controller)?.add_rack_network().add_device(["-uuid", MACHINE_UUID]);
    let ipmitool = Path::new("/usr/bin/ipmitool");
    hardware
        .files
        .add_program(ipmitool, "/opt/ipmitool")
        .context("`sh tests/setup.sh` installs what is missing")?;
    let palisade = Binaries::find()?.palisade;
    hardware.files.add_program(&palisade, "/opt/palisade")?;
    // `palisade init` needs root's home directory to look for SSH keys.
    hardware.files.add_content("/etc/passwd", b"root:*:0:0::/root:/usr/bin/sh\n", 0o644)?;
    let mut guest = QemuGuest::start(rack, "guest", hardware)?;
    guest.run("modprobe ipmi_si && modprobe ipmi_devintf && test -c /dev/ipmi0")?;
    let reported_guid = remote_ipmitool(&["raw", "0x06", "0x37"])?;
    let reported_guid: String = reported_guid.chars().filter(char::is_ascii_hexdigit).collect();
    ensure(reported_guid == GUID, || format!("its GUID is {reported_guid}, want {GUID}"))?;
    // The host writes an event log entry, and we read it over the network. This shows that both paths lead to
    // the same BMC.
    let entry = "0 0 2 0 0 0 0 0x20 0 4 1 1 0x6f 0x5a 0xa5 0xff";
    guest.run(&format!("ipmitool -I open raw 0x0a 0x44 {entry}"))?;
    let log = remote_ipmitool(&["raw", "0x0a", "0x43", "0", "0", "0xff", "0xff", "0", "0xff"])?;
    let bytes: Vec<&str> = log.split_whitespace().collect();
    ensure(bytes.ends_with(&["6f", "5a", "a5", "ff"]), || {
        format!("the host's entry is not the last one in its log: {log}")
    })?;
    guest.run(
        "hostname host && modprobe virtio_pci && modprobe virtio_net && ip link set eth0 up && ip addr add 10.0.2.15/24 dev eth0 && \
         ip route add default via 10.0.2.2",
    )?;
    check_make_login(rack, &palisade.display().to_string(), &controller, &mut guest, &remote_ipmitool)?;
    service.await_ready()?;
    check_redfish_setup(&mut guest, &address)?;
    let power_before = remote_ipmitool(&["chassis", "power", "status"])?;
    ensure(power_before.contains("Power is on"), || format!("while the machine runs: {power_before}"))?;
    remote_ipmitool(&["chassis", "power", "off"])?;
    ensure(guest.await_exit(POWER_OFF_TIMEOUT), || "the BMC was told off, and the machine runs on".into())?;
    let power_after = remote_ipmitool(&["chassis", "power", "status"])?;
    ensure(power_after.contains("Power is off"), || format!("read back: {power_after}"))
}

/// Runs `palisade describe --make-login` on the host, and checks that another machine can reach the BMC with
/// the configuration that the command prints.
fn check_make_login(
    rack: &Rack,
    palisade: &str,
    controller: &GuestBmc,
    guest: &mut QemuGuest,
    remote_ipmitool: &dyn Fn(&[&str]) -> Result<String>,
) -> Result<()> {
    const DESCRIBE: &str = "palisade describe --make-login";
    const PASSWORD_PATH: &str = "/etc/palisade/bmc-host.pass";
    // The second run finds the existing account, and changes its password.
    guest.run(DESCRIBE)?;
    let first_password = guest.run(&format!("cat {PASSWORD_PATH}"))?;
    let device_config = guest.run(DESCRIBE)?;
    let password = guest.run(&format!("cat {PASSWORD_PATH}"))?;
    ensure(device_config.contains("# The new BMC account was tested over the network and works"), || {
        device_config.clone()
    })?;
    ensure(first_password != password, || "the account keeps its password".into())?;

    // A host that shares a network port with its BMC cannot reach it. `init` must still succeed, and must not
    // change the password.
    let ip = controller.address().ip().to_owned();
    guest.run(&format!("ip route add unreachable {ip}"))?;
    let init_output = guest.try_run_within(INIT_TIMEOUT, "palisade init lab host")?;
    let note = "this host cannot reach its own BMC over the network";
    ensure(init_output.exit_code == Some(0) && init_output.text.contains(note), || init_output.text.clone())?;
    guest.run(&format!("ip route del unreachable {ip}"))?;
    // Remove the files that `init` created, because a later step runs it again.
    guest.run(&format!("find /etc/palisade -type f ! -path {PASSWORD_PATH} -exec rm {{}} +"))?;

    let [file, password_file] = ["cluster.toml", "bmc.pass"].map(|name| rack.dir().join(name));
    shell::write(&password_file, &password, 0o600)?;
    let device_config = device_config.replace(PASSWORD_PATH, &password_file.display().to_string());
    let cluster =
        format!("[cluster]\nname = \"lab\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{device_config}");
    shell::write(&file, &cluster, 0o644)?;
    let fence_report = rack.run(palisade, &["check", "fences", &file.display().to_string()])?;
    // `ipmi_sim` does not report its GUID to its own host, so `describe` identifies it by its MAC address.
    ensure(fence_report.contains("works: login and privilege are correct. Identity: 020000000001"), || {
        fence_report.clone()
    })?;

    let users = remote_ipmitool(&["user", "list", "1"])?;
    let palisade_users: Vec<&str> = users.lines().filter(|line| line.contains("palisade")).collect();
    ensure(
        palisade_users.len() == 1 && palisade_users.iter().all(|line| line.ends_with("OPERATOR")),
        || users.clone(),
    )?;

    let user_commands: String = FREE_USER_IDS.map(|id| format!("user set name {id} user{id}\n")).collect();
    let commands = rack.dir().join("names");
    shell::write(&commands, &user_commands, 0o644)?;
    remote_ipmitool(&["exec", &commands.display().to_string()])?;
    let without_free_user = guest.try_run(DESCRIBE)?;
    let expected = "palisade: the BMC has no free user account. Its users are 2 (admin), 3 (user3), ";
    ensure(without_free_user.exit_code == Some(1) && without_free_user.text.starts_with(expected), || {
        without_free_user.text.clone()
    })?;
    ensure(guest.run(&format!("cat {PASSWORD_PATH}"))? == password, || "the password is lost".into())
}

/// Runs `palisade init` against the BMC's Redfish service, which has a self-signed certificate. The command
/// must refuse a BMC that reports the UUID of another machine.
fn check_redfish_setup(guest: &mut QemuGuest, address: &str) -> Result<()> {
    let login = format!("--bmc host={}@https://{address}", redfish::USER);
    let init = format!("echo {} | palisade init lab host {login}", redfish::PASSWORD);
    let uuid = "/sys/class/dmi/id/product_uuid";
    guest.run(&format!("echo {OTHER_MACHINE_UUID} >/tmp/uuid && mount -o bind /tmp/uuid {uuid}"))?;
    let mismatch = guest.try_run_within(INIT_TIMEOUT, &init)?;
    let expected = format!(
        "the BMC reports the system UUID {MACHINE_UUID}, but the UUID of host is {OTHER_MACHINE_UUID}"
    );
    ensure(mismatch.exit_code == Some(1) && mismatch.text.contains(&expected), || mismatch.text.clone())?;
    guest.run(&format!("umount {uuid} && ! test -e /etc/palisade/cluster.toml"))?;
    let output = guest.try_run_within(INIT_TIMEOUT, &init)?;
    ensure(output.exit_code == Some(0) && output.text.contains("SHA-256 fingerprint"), || {
        output.text.clone()
    })?;
    let fence_report = guest.run("palisade check fences")?;
    let identity = MACHINE_UUID.replace('-', "");
    ensure(
        fence_report.contains(&format!("works: login and privilege are correct. Identity: {identity}")),
        || fence_report.clone(),
    )?;
    let config_report = guest.run("palisade check config")?;
    let expected =
        "this host is `host`, and `bmc-host` can fence it\nlink 10.0.2.15:7411 uses interface eth0\n";
    ensure(config_report.contains(expected), || config_report.clone())
}
