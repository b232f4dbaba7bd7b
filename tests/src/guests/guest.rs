//! One guest: a QEMU process in a cgroup of its own, a serial port that takes commands, and QEMU's monitor.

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

/// A guest is up after 3 s, after 10 s where others compute as well.
const BOOT_LIMIT: Duration = Duration::from_secs(60);
/// Commands in a guest take as long unless more is said.
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// The pause between two looks at a condition grows by a step each time, up to a limit. A look may keep an emulated processor busy for a second.
const PAUSE_STEP_US: u32 = 100_000;
const PAUSE_MAX_US: u32 = 1_000_000;
/// QEMU connects its sockets before anything else.
const CONNECT_LIMIT: Duration = Duration::from_secs(20);
/// QEMU ends at once when it refuses its arguments.
const END_LIMIT: Duration = Duration::from_secs(2);
/// A disk is there a fraction of a second after its driver.
const DISKS_LIMIT: Duration = Duration::from_secs(20);
/// What an error shows of the console.
const CONSOLE_LINES: usize = 15;
/// Further wires have the ports below it, because the rack gives away those above.
const FIRST_WIRE_PORT: u16 = 9999;
/// The numbers of the two wires between hosts and their storage.
pub const STORAGE_NETWORKS: [u8; 2] = [1, 2];

/// What a guest is made of.
#[derive(Debug)]
pub struct GuestHardware {
    /// What it boots.
    pub kernel: GuestKernel,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// More words for the kernel's command line.
    pub kernel_arguments: String,
    /// More arguments for QEMU: devices, and what is behind them.
    pub devices: Vec<String>,
    /// Files beside the image's.
    pub files: InitramfsFiles,
    /// A TCP port of the guest that gets one at the rack's 127.0.0.1.
    pub forwarded_port: Option<u16>,
    paths: usize,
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
            paths: 0,
        }
    }
}

impl GuestHardware {
    /// Adds arguments for QEMU.
    pub fn add_device<'a>(&mut self, arguments: impl IntoIterator<Item = &'a str>) -> &mut Self {
        self.devices.extend(arguments.into_iter().map(str::to_owned));
        self
    }

    /// Adds a path to a logical unit of a target: a SCSI disk whose commands QEMU passes on, under this initiator's name. Two
    /// paths are two I_T nexuses, also with one name: each session has an ISID of its own, and a new one after a restart.
    pub fn add_scsi_path(&mut self, target: &LioArray, lun: usize, initiator: &str) -> &mut Self {
        if self.paths == 0 {
            self.add_device(["-device", "virtio-scsi-pci,id=scsi"]);
        }
        let node = format!("path{}", self.paths);
        self.paths += 1;
        let disk = format!(
            "driver=iscsi,node-name={node},transport=tcp,portal={},target={},lun={lun},initiator-name={initiator},cache.direct=on",
            target.portal(),
            target.iqn()
        );
        let device = format!("scsi-block,bus=scsi.0,drive={node},share-rw=on");
        self.add_device(["-blockdev", &disk, "-device", &device])
    }

    /// A card on the wire that all guests of a rack have in common, which is Ethernet in UDP packets to a group of the loopback.
    /// Its address ends with `number`.
    pub fn add_lan(&mut self, number: usize) -> &mut Self {
        self.card(0, number)
    }

    /// As [`GuestHardware::add_lan`], with a card on each of the [`STORAGE_NETWORKS`].
    pub fn add_storage_lans(&mut self, number: usize) -> &mut Self {
        STORAGE_NETWORKS.into_iter().fold(self, |hardware, wire| hardware.card(wire, number))
    }

    fn card(&mut self, wire: u8, number: usize) -> &mut Self {
        let port = FIRST_WIRE_PORT - u16::from(wire);
        self.add_device([
            "-netdev",
            &format!("socket,id=wire{wire},mcast=230.0.0.1:{port},localaddr=127.0.0.1"),
        ]);
        self.add_device([
            "-device",
            &format!("virtio-net-pci,netdev=wire{wire},romfile=,mac=52:54:00:00:{wire:02x}:{number:02x}"),
        ])
    }

    /// A disk with what is in this file. What the guest writes there outlives its resets, and ends with QEMU.
    /// [`QemuGuest::mount_disk`] mounts it.
    pub fn add_disk(&mut self, image: &Path) -> &mut Self {
        self.add_device(["-drive", &format!("file={},format=raw,if=virtio,snapshot=on", image.display())])
    }

    /// A card by which the guest reaches what is on its rack's loopback, at 10.0.2.2.
    pub fn add_rack_network(&mut self) -> &mut Self {
        self.add_device(["-netdev", "user,id=rack", "-device", "virtio-net-pci,netdev=rack,romfile="])
    }

    /// Connects the board to its BMC; with the modules `ipmi_si` and `ipmi_devintf` the guest has `/dev/ipmi0`.
    ///
    /// # Errors
    /// QEMU cannot be asked what it calls the option.
    pub fn attach_bmc(&mut self, bmc: &GuestBmc) -> Result<&mut Self> {
        // QEMU 7.2 crashes when it need not connect again; 9.2 has another name for it.
        let known = shell::run("qemu-system-x86_64", &["-help"])?;
        let again = if known.contains("reconnect-ms") { "reconnect-ms=500" } else { "reconnect=1" };
        let socket = format!("socket,id=bmc,host=127.0.0.1,port={},{again}", bmc.system_port());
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
    /// A command that has not answered: the next answer would be its.
    unanswered: Option<String>,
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
        // A third of a boot is what the kernel says on a serial port, and tests of its ciphers.
        let words = format!(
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
            ("-append", &words),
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
        if let (Some(inside), Some(port)) = (forward, port) {
            let network = format!("user,id=network,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:{inside}");
            let card = "virtio-net-pci,netdev=network,romfile=";
            arguments.extend(["-netdev", &network, "-device", card].map(str::to_owned));
        }
        let mut process = RackProcess::start(rack, name, dir, "qemu-system-x86_64", &arguments)?;
        let commands = LineSocket::new(accept(&commands, &mut process)?);
        let monitor = accept(&monitor, &mut process)?;
        let qmp = QmpClient::handshake(monitor).map_err(|trouble| {
            // What it says when it ends comes after its sockets are closed.
            wait::poll_quickly(Instant::now() + END_LIMIT, || process.has_ended());
            process.error_with_output(trouble)
        })?;
        let (name, dir) = (name.to_owned(), dir.to_owned());
        let mut guest = Self { name, dir, process, qmp, commands, unanswered: None, port };
        guest.await_boot()?;
        Ok(guest)
    }

    /// Waits until the guest takes commands: at its start, and again after a reset.
    ///
    /// # Errors
    /// It does not come up.
    pub fn await_boot(&mut self) -> Result<()> {
        match self.commands.read_line(wait::deadline(BOOT_LIMIT)) {
            Ok(Some(word)) if word == "ready" => {
                self.unanswered = None;
                Ok(())
            }
            Ok(Some(word)) => Err(self.with_console(format!("its init said: {word}"))),
            Ok(None) => {
                Err(self.with_console(format!("not up after {} s", wait::timeout(BOOT_LIMIT).as_secs())))
            }
            Err(trouble) => Err(self.with_console(trouble)),
        }
    }

    /// Names the guest, and gives it an address on the wire of [`GuestHardware::add_lan`].
    ///
    /// # Errors
    /// It has no card there.
    pub fn configure_network(&mut self, name: &str, address: &str) -> Result<()> {
        let up = format!("ip addr add {address}/24 dev eth0 && ip link set eth0 up");
        self.run(&format!("hostname {name} && modprobe virtio_pci && modprobe virtio_net && {up}")).map(drop)
    }

    /// Plugs in or pulls the cable to one of the [`STORAGE_NETWORKS`].
    ///
    /// # Errors
    /// The guest has no card there.
    pub fn set_plugged(&mut self, wire: u8, is_plugged: bool) -> Result<()> {
        self.qmp.execute("set_link", &json!({ "name": format!("wire{wire}"), "up": is_plugged })).map(drop)
    }

    /// Cuts the guest off from the wire of [`GuestHardware::add_lan`], and waits until its watchdog bites. Gives when it was cut off, and how long it lived on.
    ///
    /// # Errors
    /// Its watchdog does not bite within `limit`.
    pub fn cut_off_until_reset(&mut self, limit: Duration) -> Result<(Instant, Duration)> {
        let cut = Instant::now();
        self.send_without_waiting("ip link set eth0 down")?;
        let bite = self.qmp.await_event("WATCHDOG", limit)?;
        let bitten = cut.elapsed();
        bite.context(format!("{} lives on, cut off: the event WATCHDOG", self.name))?;
        Ok((cut, bitten))
    }

    /// Runs one line of shell in the guest and gives its exit code and words. Nothing else runs meanwhile; end it with `&` to
    /// let it go on (and give it files for its words).
    ///
    /// # Errors
    /// The guest does not answer.
    pub fn try_run(&mut self, command: &str) -> Result<CommandOutput> {
        self.try_run_within(COMMAND_LIMIT, command)
    }

    /// As [`QemuGuest::try_run`], for what takes longer.
    ///
    /// # Errors
    /// The guest does not answer within `limit`.
    pub fn try_run_within(&mut self, limit: Duration, command: &str) -> Result<CommandOutput> {
        if command.contains('\n') {
            return Err(LabError::new(format!("guest {}: a command is one line: {command}", self.name)));
        }
        if let Some(before) = &self.unanswered {
            return Err(self.trouble(format!("it has not answered yet to: {before}")));
        }
        self.unanswered = Some(command.to_owned());
        let answer = self.commands.send(command).and_then(|()| self.answer(wait::deadline(limit)));
        match answer {
            Ok(Some(done)) => {
                self.unanswered = None;
                Ok(done)
            }
            Ok(None) => {
                Err(self
                    .trouble(format!("no answer after {} s to: {command}", wait::timeout(limit).as_secs())))
            }
            Err(trouble) => Err(self.trouble(format!("{command}: {trouble}"))),
        }
    }

    /// Runs one line of shell that has to succeed, and gives its words.
    ///
    /// # Errors
    /// The guest does not answer, or the exit code is not 0.
    pub fn run(&mut self, command: &str) -> Result<String> {
        let done = self.try_run(command)?;
        match done.exit_code {
            Some(0) => Ok(done.text),
            code => Err(LabError::new(format!(
                "guest {}: {command}: exit {code:?}: {}",
                self.name,
                done.text.trim()
            ))),
        }
    }

    /// Waits until a shell condition holds in the guest.
    ///
    /// # Errors
    /// It does not within `limit`, or the guest does not answer.
    pub fn wait_for(&mut self, limit: Duration, condition: &str) -> Result<()> {
        let limit = wait::timeout(limit);
        let seconds = limit.as_secs();
        let command = format!(
            "now() {{ cut -d. -f1 /proc/uptime; }}; end=$(($(now) + {seconds})) pause=0; until {condition}; do [ $(now) -lt $end ] || exit 1; \
             [ $pause -ge {PAUSE_MAX_US} ] || pause=$((pause + {PAUSE_STEP_US})); usleep $pause; done"
        );
        let done = self.try_run_within(limit + COMMAND_LIMIT, &command)?;
        if done.exit_code == Some(0) {
            return Ok(());
        }
        Err(self.trouble(format!("not so within {} s: {condition} {}", limit.as_secs(), done.text.trim())))
    }

    /// Loads the drivers of [`GuestHardware::add_scsi_path`]'s disks and waits for as many of them: `/dev/sda`, `/dev/sdb`, ...
    ///
    /// # Errors
    /// There are not so many.
    pub fn load_disks(&mut self, count: usize) -> Result<()> {
        self.run("for driver in virtio_pci virtio_scsi sd_mod sg; do modprobe $driver || exit 1; done")?;
        self.wait_for(DISKS_LIMIT, &format!("[ $(ls /dev/sd[a-z] 2>/dev/null | wc -l) -eq {count} ]"))
    }

    /// Mounts [`GuestHardware::add_disk`] at this folder, which need not be there.
    ///
    /// # Errors
    /// There is no such disk, or no file system on it.
    pub fn mount_disk(&mut self, folder: &str) -> Result<()> {
        self.run(
            "for driver in virtio_pci virtio_blk crc32c_generic ext4; do modprobe $driver || exit 1; done",
        )?;
        self.wait_for(DISKS_LIMIT, "test -b /dev/vda")?;
        self.run(&format!("mkdir -p {folder} && mount /dev/vda {folder}")).map(drop)
    }

    /// Stops QEMU where it is, as a host stands still that hangs: nothing of it moves, its connections stay.
    ///
    /// # Errors
    /// It does not freeze.
    pub fn freeze(&self) -> Result<()> {
        self.process.set_frozen(true)
    }

    /// Lets it go on.
    ///
    /// # Errors
    /// It does not thaw.
    pub fn thaw(&self) -> Result<()> {
        self.process.set_frozen(false)
    }

    /// Sends a line of shell and does not wait for its answer: the guest is not expected to live on. No other may follow.
    ///
    /// # Errors
    /// The guest is gone already.
    pub fn send_without_waiting(&mut self, command: &str) -> Result<()> {
        self.unanswered = Some(command.to_owned());
        self.commands.send(command)
    }

    /// QEMU's monitor.
    pub fn qmp(&mut self) -> &mut QmpClient {
        &mut self.qmp
    }

    /// The port at the rack's 127.0.0.1 that leads to [`GuestHardware::forwarded_port`].
    #[must_use]
    pub fn forwarded_port(&self) -> Option<u16> {
        self.port
    }

    /// Waits until QEMU has ended by itself; says whether it has.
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

    fn answer(&mut self, deadline: Instant) -> Result<Option<CommandOutput>> {
        let Some(head) = self.commands.read_line(deadline)? else { return Ok(None) };
        let (code, length) = head.split_once(' ').context(format!("an answer's head in {head:?}"))?;
        let length = length.trim().parse().context(format!("a length in {head:?}"))?;
        let code = code.parse().context(format!("an exit code in {head:?}"))?;
        let words = self.commands.read_bytes(length, deadline)?;
        Ok(words.map(|words| CommandOutput {
            exit_code: Some(code),
            text: String::from_utf8_lossy(&words).into_owned(),
        }))
    }

    fn trouble(&self, what: impl std::fmt::Display) -> LabError {
        self.with_console(format!("guest {}: {what}", self.name))
    }

    fn with_console(&self, what: impl std::fmt::Display) -> LabError {
        let console = self.console_output();
        let lines: Vec<&str> = console.lines().collect();
        let last = lines.get(lines.len().saturating_sub(CONSOLE_LINES)..).unwrap_or_default().join("\n");
        self.process.error_with_output(format!("{what}\n{last}"))
    }
}

fn accept(listener: &UnixListener, process: &mut RackProcess) -> Result<UnixStream> {
    let mut connected = None;
    wait::poll_quickly(wait::deadline(CONNECT_LIMIT), || {
        connected = listener.accept().ok();
        connected.is_some() || process.has_ended()
    });
    let Some((stream, _)) = connected else { return Err(process.error_with_output("QEMU did not start:")) };
    stream.set_nonblocking(false).context("a socket of QEMU's")?;
    Ok(stream)
}
