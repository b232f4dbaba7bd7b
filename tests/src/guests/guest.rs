//! Configures and runs one virtual machine. QEMU runs in its own cgroup, so that it can be frozen and killed.
//! Tests run shell commands in the guest through a serial port, and control the hardware through QEMU's
//! monitor.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::json;

use super::bmc::GuestBmc;
use super::initramfs::InitramfsFiles;
use super::line_socket::LineSocket;
use super::process::RackProcess;
use super::qmp::QmpClient;
use super::{GuestKernel, LioArray, Rack};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::{self, CommandOutput};
use crate::lab::wait;

/// A guest boots in 3 s, or in 10 s on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The default timeout for a command in a guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two polls of a condition grows by this step, up to a maximum. One poll can keep an
/// emulated processor busy for a second.
const PAUSE_STEP_US: u32 = 100_000;
const PAUSE_MAX_US: u32 = 1_000_000;
/// How long to wait for QEMU to connect its sockets, which is the first thing it does.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for QEMU to exit after it has rejected its arguments.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A disk normally appears within a second of loading its driver.
const DISK_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of console lines that an error includes.
const CONSOLE_LINES: usize = 15;
/// The multicast port of the first LAN. Further LANs use lower ports, because the rack allocates higher ports
/// for other purposes.
const FIRST_LAN_PORT: u16 = 9999;
/// The numbers of the two networks between hosts and their storage.
pub const STORAGE_NETWORKS: [u8; 2] = [1, 2];

/// The configuration of a virtual machine.
#[derive(Debug)]
pub struct GuestHardware {
    /// The kernel to boot.
    pub kernel: GuestKernel,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Additional arguments for the kernel's command line.
    pub kernel_arguments: String,
    /// Additional arguments for QEMU, which define devices and their backends.
    pub devices: Vec<String>,
    /// Files to add to the base image.
    pub files: InitramfsFiles,
    /// A TCP port of the guest to make reachable on the rack's loopback interface.
    pub forwarded_port: Option<u16>,
    scsi_path_count: usize,
}

impl Default for GuestHardware {
    fn default() -> Self {
        Self {
            kernel: GuestKernel::Stable,
            memory_mib: 768,
            kernel_arguments: String::new(),
            devices: Vec::new(),
            files: InitramfsFiles::default(),
            forwarded_port: None,
            scsi_path_count: 0,
        }
    }
}

impl GuestHardware {
    /// Adds arguments for QEMU.
    pub fn add_device<'a>(&mut self, arguments: impl IntoIterator<Item = &'a str>) -> &mut Self {
        self.devices.extend(arguments.into_iter().map(str::to_owned));
        self
    }

    /// Adds a pass-through SCSI disk that connects to a LUN of `target` as `initiator`. Each path is a
    /// separate I_T nexus even if the initiator name is the same, because each session gets a new ISID.
    pub fn add_scsi_path(&mut self, target: &LioArray, lun: usize, initiator: &str) -> &mut Self {
        if self.scsi_path_count == 0 {
            self.add_device(["-device", "virtio-scsi-pci,id=scsi"]);
        }
        let node = format!("path{}", self.scsi_path_count);
        self.scsi_path_count += 1;
        let disk = format!(
            "driver=iscsi,node-name={node},transport=tcp,portal={},target={},lun={lun},initiator-name={initiator},cache.direct=on",
            target.portal(),
            target.iqn()
        );
        let device = format!("scsi-block,bus=scsi.0,drive={node},share-rw=on");
        self.add_device(["-blockdev", &disk, "-device", &device])
    }

    /// Adds a network card on the LAN that all guests of a rack share. QEMU carries the LAN over UDP
    /// multicast on the loopback interface. The MAC address ends with `number`.
    pub fn add_lan(&mut self, number: usize) -> &mut Self {
        self.add_network_card(0, number)
    }

    /// As [`GuestHardware::add_lan`], with a card on each of the [`STORAGE_NETWORKS`].
    pub fn add_storage_lans(&mut self, number: usize) -> &mut Self {
        STORAGE_NETWORKS
            .into_iter()
            .fold(self, |hardware, network| hardware.add_network_card(network, number))
    }

    fn add_network_card(&mut self, network: u8, number: usize) -> &mut Self {
        let port = FIRST_LAN_PORT - u16::from(network);
        self.add_device([
            "-netdev",
            &format!("socket,id=wire{network},mcast=230.0.0.1:{port},localaddr=127.0.0.1"),
        ]);
        self.add_device([
            "-device",
            &format!(
                "virtio-net-pci,netdev=wire{network},romfile=,mac=52:54:00:00:{network:02x}:{number:02x}"
            ),
        ])
    }

    /// Adds a disk backed by `image`. Writes survive a reset of the guest, but are discarded when QEMU exits.
    /// Use [`QemuGuest::mount_disk`] to mount the disk.
    pub fn add_disk(&mut self, image: &Path) -> &mut Self {
        self.add_device(["-drive", &format!("file={},format=raw,if=virtio,snapshot=on", image.display())])
    }

    /// Adds a network card through which the guest reaches the rack's loopback interface at 10.0.2.2.
    pub fn add_rack_network(&mut self) -> &mut Self {
        self.add_device(["-netdev", "user,id=rack", "-device", "virtio-net-pci,netdev=rack,romfile="])
    }

    /// Attaches a BMC, which appears as `/dev/ipmi0` once the guest loads `ipmi_si` and `ipmi_devintf`.
    ///
    /// # Errors
    /// `qemu-system-x86_64 -help` fails.
    pub fn attach_bmc(&mut self, bmc: &GuestBmc) -> Result<&mut Self> {
        // QEMU 7.2 crashes without the reconnect option, and QEMU 9.2 has renamed it.
        let qemu_help = shell::run("qemu-system-x86_64", &["-help"])?;
        let reconnect_option =
            if qemu_help.contains("reconnect-ms") { "reconnect-ms=500" } else { "reconnect=1" };
        let socket = format!("socket,id=bmc,host=127.0.0.1,port={},{reconnect_option}", bmc.system_port());
        let device = "ipmi-bmc-extern,id=board,chardev=bmc";
        Ok(self.add_device(["-chardev", &socket, "-device", device, "-device", "isa-ipmi-kcs,bmc=board"]))
    }
}

/// A running guest; it is killed when dropped.
#[derive(Debug)]
pub struct QemuGuest {
    name: String,
    dir: PathBuf,
    process: RackProcess,
    qmp: QmpClient,
    commands: LineSocket,
    /// The command whose answer is still outstanding. No other command may be sent, because the late answer
    /// would be mistaken for its own.
    unanswered_command: Option<String>,
    port: Option<u16>,
}

impl QemuGuest {
    /// Starts a guest and waits until it takes commands.
    ///
    /// # Errors
    /// QEMU refuses the hardware, or the guest does not come up.
    pub fn start(rack: &Rack, name: &str, hardware: GuestHardware) -> Result<Self> {
        let dir = rack.dir().join(name);
        if dir.exists() {
            return Err(LabError::new(format!("guest {name}: there is one of this name, or was one")));
        }
        shell::make_dir(&dir)?;
        let image = Rack::ensure_image(hardware.kernel)?;
        let initrd = dir.join("initrd");
        fs::copy(image.join("initrd"), &initrd).context("copying the image")?;
        let mut appended = File::options().append(true).open(&initrd).context(initrd.display())?;
        appended.write_all(&hardware.files.finish()?).context(initrd.display())?;
        // Without `quiet` and `cryptomgr.notests`, console output and cipher self-tests take a third of the
        // boot time.
        let kernel_command_line = format!(
            "console=ttyS0 quiet cryptomgr.notests rdinit=/init panic=-1 mitigations=off nokaslr tsc_early_khz=2000000 lpj=4000000 no_timer_check watchdog.stop_on_reboot=0 {}",
            hardware.kernel_arguments
        );
        let arguments = [
            ("-machine", "q35"),
            ("-accel", "tcg"),
            ("-cpu", "Nehalem,-spec-ctrl"),
            ("-smp", "1"),
            ("-display", "none"),
            ("-chardev", &format!("file,id=console,path={}", dir.join("console").display())),
            ("-serial", "chardev:console"),
            ("-chardev", &format!("socket,id=commands,path={}", dir.join("commands").display())),
            ("-serial", "chardev:commands"),
            ("-chardev", &format!("socket,id=monitor,path={}", dir.join("monitor").display())),
            ("-mon", "chardev=monitor,mode=control"),
            ("-m", &hardware.memory_mib.to_string()),
            ("-kernel", &image.join("vmlinux").display().to_string()),
            ("-initrd", &initrd.display().to_string()),
            ("-append", &kernel_command_line),
        ]
        .map(|(name, value)| [name.to_owned(), value.to_owned()]);
        let mut arguments: Vec<String> = arguments.into_iter().flatten().collect();
        arguments.extend(["-nodefaults", "-no-user-config", "-no-reboot"].map(str::to_owned));
        arguments.extend(hardware.devices);
        Self::boot(rack, name, &dir, arguments, hardware.forwarded_port).context(format!("guest {name}"))
    }

    fn boot(
        rack: &Rack,
        name: &str,
        dir: &Path,
        mut arguments: Vec<String>,
        forward: Option<u16>,
    ) -> Result<Self> {
        let listen = |socket: &str| {
            let path = dir.join(socket);
            let _ = fs::remove_file(&path);
            let listener = UnixListener::bind(&path).context(path.display())?;
            listener.set_nonblocking(true).context(path.display())?;
            Ok(listener)
        };
        let (commands, monitor) = (listen("commands")?, listen("monitor")?);
        let port = forward.map(|_| rack.allocate_port());
        if let (Some(guest_port), Some(port)) = (forward, port) {
            let network = format!("user,id=network,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:{guest_port}");
            let card = "virtio-net-pci,netdev=network,romfile=";
            arguments.extend(["-netdev", &network, "-device", card].map(str::to_owned));
        }
        let mut process = RackProcess::start(rack, name, dir, "qemu-system-x86_64", &arguments)?;
        let commands = LineSocket::new(accept(&commands, &mut process)?);
        let monitor = accept(&monitor, &mut process)?;
        let qmp = QmpClient::handshake(monitor).map_err(|error| {
            // QEMU closes its sockets before it prints its error, so wait for it to exit.
            wait::poll_quickly(Instant::now() + EXIT_TIMEOUT, || process.has_ended());
            process.error_with_output(error)
        })?;
        let (name, dir) = (name.to_owned(), dir.to_owned());
        let mut guest = Self { name, dir, process, qmp, commands, unanswered_command: None, port };
        guest.await_boot()?;
        Ok(guest)
    }

    /// Waits until the guest accepts commands, after its start or a reset.
    ///
    /// # Errors
    /// The guest does not boot.
    pub fn await_boot(&mut self) -> Result<()> {
        match self.commands.read_line(wait::deadline(BOOT_TIMEOUT)) {
            Ok(Some(line)) if line == "ready" => {
                self.unanswered_command = None;
                Ok(())
            }
            Ok(Some(line)) => Err(self.with_console(format!("its init said: {line}"))),
            Ok(None) => {
                Err(self.with_console(format!("not up after {} s", wait::timeout(BOOT_TIMEOUT).as_secs())))
            }
            Err(error) => Err(self.with_console(error)),
        }
    }

    /// Sets the guest's host name, and its address on the LAN of [`GuestHardware::add_lan`].
    ///
    /// # Errors
    /// The guest has no card on that LAN.
    pub fn configure_network(&mut self, name: &str, address: &str) -> Result<()> {
        let up = format!("ip addr add {address}/24 dev eth0 && ip link set eth0 up");
        self.run(&format!("hostname {name} && modprobe virtio_pci && modprobe virtio_net && {up}")).map(drop)
    }

    /// Plugs in or pulls the cable to one of the [`STORAGE_NETWORKS`].
    ///
    /// # Errors
    /// The guest has no card there.
    pub fn set_plugged(&mut self, network: u8, is_plugged: bool) -> Result<()> {
        self.qmp.execute("set_link", &json!({ "name": format!("wire{network}"), "up": is_plugged })).map(drop)
    }

    /// Disconnects the guest from the LAN, and waits until its watchdog expires. Returns the time of the
    /// disconnection, and the duration until the expiry.
    ///
    /// # Errors
    /// The watchdog does not expire within `limit`.
    pub fn cut_off_until_reset(&mut self, limit: Duration) -> Result<(Instant, Duration)> {
        let disconnected_at = Instant::now();
        self.send_without_waiting("ip link set eth0 down")?;
        let expiry = self.qmp.await_event("WATCHDOG", limit)?;
        let time_to_reset = disconnected_at.elapsed();
        expiry.context(format!("{} lives on, cut off: the event WATCHDOG", self.name))?;
        Ok((disconnected_at, time_to_reset))
    }

    /// Runs a one-line shell command in the guest, and returns its exit code and output. Commands run one at
    /// a time. To leave one running, redirect its output and end it with `&`.
    ///
    /// # Errors
    /// The guest does not answer.
    pub fn try_run(&mut self, command: &str) -> Result<CommandOutput> {
        self.try_run_within(COMMAND_TIMEOUT, command)
    }

    /// Like [`QemuGuest::try_run`], with a custom timeout.
    ///
    /// # Errors
    /// The guest does not answer within `limit`.
    pub fn try_run_within(&mut self, limit: Duration, command: &str) -> Result<CommandOutput> {
        if command.contains('\n') {
            return Err(LabError::new(format!("guest {}: a command is one line: {command}", self.name)));
        }
        if let Some(pending_command) = &self.unanswered_command {
            return Err(self.guest_error(format!("it has not answered yet to: {pending_command}")));
        }
        self.unanswered_command = Some(command.to_owned());
        let answer = self.commands.send(command).and_then(|()| self.read_answer(wait::deadline(limit)));
        match answer {
            Ok(Some(output)) => {
                self.unanswered_command = None;
                Ok(output)
            }
            Ok(None) => Err(self
                .guest_error(format!("no answer after {} s to: {command}", wait::timeout(limit).as_secs()))),
            Err(error) => Err(self.guest_error(format!("{command}: {error}"))),
        }
    }

    /// Runs a one-line shell command that must succeed, and returns its output.
    ///
    /// # Errors
    /// The guest does not answer, or the exit code is not 0.
    pub fn run(&mut self, command: &str) -> Result<String> {
        let output = self.try_run(command)?;
        match output.exit_code {
            Some(0) => Ok(output.text),
            code => Err(LabError::new(format!(
                "guest {}: {command}: exit {code:?}: {}",
                self.name,
                output.text.trim()
            ))),
        }
    }

    /// Waits until a shell condition holds in the guest.
    ///
    /// # Errors
    /// The condition does not hold within `limit`, or the guest does not answer.
    pub fn wait_for(&mut self, limit: Duration, condition: &str) -> Result<()> {
        let limit = wait::timeout(limit);
        let seconds = limit.as_secs();
        let command = format!(
            "now() {{ cut -d. -f1 /proc/uptime; }}; end=$(($(now) + {seconds})) pause=0; until {condition}; do [ $(now) -lt $end ] || exit 1; \
             [ $pause -ge {PAUSE_MAX_US} ] || pause=$((pause + {PAUSE_STEP_US})); usleep $pause; done"
        );
        let output = self.try_run_within(limit + COMMAND_TIMEOUT, &command)?;
        if output.exit_code == Some(0) {
            return Ok(());
        }
        Err(self.guest_error(format!(
            "not so within {} s: {condition} {}",
            limit.as_secs(),
            output.text.trim()
        )))
    }

    /// Loads the SCSI drivers, and waits until `count` disks from [`GuestHardware::add_scsi_path`] have
    /// appeared as `/dev/sda`, `/dev/sdb` and so on.
    ///
    /// # Errors
    /// The expected number of disks does not appear.
    pub fn load_disks(&mut self, count: usize) -> Result<()> {
        self.run("for driver in virtio_pci virtio_scsi sd_mod sg; do modprobe $driver || exit 1; done")?;
        self.wait_for(DISK_TIMEOUT, &format!("[ $(ls /dev/sd[a-z] 2>/dev/null | wc -l) -eq {count} ]"))
    }

    /// Mounts the disk from [`GuestHardware::add_disk`] at `folder`, which is created if necessary.
    ///
    /// # Errors
    /// There is no such disk, or no file system on it.
    pub fn mount_disk(&mut self, folder: &str) -> Result<()> {
        self.run(
            "for driver in virtio_pci virtio_blk crc32c_generic ext4; do modprobe $driver || exit 1; done",
        )?;
        self.wait_for(DISK_TIMEOUT, "test -b /dev/vda")?;
        self.run(&format!("mkdir -p {folder} && mount /dev/vda {folder}")).map(drop)
    }

    /// Freezes QEMU to simulate a hung host. The guest's connections stay open.
    ///
    /// # Errors
    /// The process cannot be frozen.
    pub fn freeze(&self) -> Result<()> {
        self.process.set_frozen(true)
    }

    /// Resumes a frozen guest.
    ///
    /// # Errors
    /// The process cannot be thawed.
    pub fn thaw(&self) -> Result<()> {
        self.process.set_frozen(false)
    }

    /// Sends a shell command that the guest is not expected to survive. No further command may be sent until
    /// the guest has rebooted.
    ///
    /// # Errors
    /// The guest is gone already.
    pub fn send_without_waiting(&mut self, command: &str) -> Result<()> {
        self.unanswered_command = Some(command.to_owned());
        self.commands.send(command)
    }

    /// QEMU's monitor.
    pub fn qmp(&mut self) -> &mut QmpClient {
        &mut self.qmp
    }

    /// The port on the rack's loopback interface that leads to [`GuestHardware::forwarded_port`].
    #[must_use]
    pub fn forwarded_port(&self) -> Option<u16> {
        self.port
    }

    /// Waits up to `limit` for QEMU to exit, and returns whether it has.
    pub fn await_exit(&mut self, limit: Duration) -> bool {
        let process = &mut self.process;
        wait::poll_quickly(Instant::now() + limit, || process.has_ended())
    }

    /// What the kernel wrote to its console.
    #[must_use]
    pub fn console_output(&self) -> String {
        let bytes = fs::read(self.dir.join("console")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn read_answer(&mut self, deadline: Instant) -> Result<Option<CommandOutput>> {
        let Some(header) = self.commands.read_line(deadline)? else { return Ok(None) };
        let (code, length) = header.split_once(' ').context(format!("an answer's head in {header:?}"))?;
        let length = length.trim().parse().context(format!("a length in {header:?}"))?;
        let code = code.parse().context(format!("an exit code in {header:?}"))?;
        let output_bytes = self.commands.read_bytes(length, deadline)?;
        Ok(output_bytes.map(|output_bytes| CommandOutput {
            exit_code: Some(code),
            text: String::from_utf8_lossy(&output_bytes).into_owned(),
        }))
    }

    fn guest_error(&self, message: impl std::fmt::Display) -> LabError {
        self.with_console(format!("guest {}: {message}", self.name))
    }

    fn with_console(&self, message: impl std::fmt::Display) -> LabError {
        let console = self.console_output();
        let lines: Vec<&str> = console.lines().collect();
        let last = lines.get(lines.len().saturating_sub(CONSOLE_LINES)..).unwrap_or_default().join("\n");
        self.process.error_with_output(format!("{message}\n{last}"))
    }
}

fn accept(listener: &UnixListener, process: &mut RackProcess) -> Result<UnixStream> {
    let mut connected = None;
    wait::poll_quickly(wait::deadline(CONNECT_TIMEOUT), || {
        connected = listener.accept().ok();
        connected.is_some() || process.has_ended()
    });
    let Some((stream, _)) = connected else { return Err(process.error_with_output("QEMU did not start:")) };
    stream.set_nonblocking(false).context("a socket of QEMU's")?;
    Ok(stream)
}
