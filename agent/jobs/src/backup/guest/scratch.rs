//! The guest of a proof. It runs under a libvirt of its own in a sandbox, so that neither the guest nor the `check` reaches the host's libvirt,
//! the live disks or the network.

use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use palisade_client::format_duration;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use palisade_libvirt::{DomainRef, DomainState, SYSTEM_URI};
use palisade_os::file;
use palisade_os::program::RunningProgram;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use super::virsh;
use crate::backup::restore_test::RestoreCheckProgram;
use crate::job::JobError;
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::{program, truncate_line, with_path};

/// The folders that libvirt writes to, and its settings. Images and ISO files in /var/lib/libvirt stay visible.
const FOLDERS: [(&str, &str); 6] = [
    ("settings", "/etc/libvirt"),
    ("run", "/run/libvirt"),
    ("state", "/var/lib/libvirt/qemu"),
    ("cache", "/var/cache/libvirt"),
    ("log", "/var/log/libvirt"),
    ("cgroups", "/sys/fs/cgroup"),
];
/// Has these folders, inside the scratch folder.
const LIBVIRT_FOLDER: &str = ".palisade-libvirt";
/// Where the guest finds the server of its backup, inside the sandbox.
pub(crate) const BACKUP_SOCKET: &str = "/run/libvirt/palisade-backup";
/// The sandbox confines QEMU, and leaves libvirt no capabilities to do that. Without `max_core`, the libvirt of Debian 13 would raise the
/// limit for core files, which the unit of a job forbids.
const QEMU: &str = "user = \"+0\"\ngroup = \"+0\"\nsecurity_driver = \"none\"\ndynamic_ownership = 0\nremember_owner = 0\n\
    cgroup_controllers = []\nnamespaces = []\nstdio_handler = \"file\"\nmax_core = 0\n";
/// Only root can reach the socket's folder.
const DAEMON: &str =
    "auth_unix_ro = \"none\"\nauth_unix_rw = \"none\"\naudit_level = 0\nlog_outputs = \"3:stderr\"\n";
/// The host's AppArmor profile belongs to the daemon's path. In a sandbox, the kernel forbids that profile's change into QEMU.
const START_COPY: &str =
    r#"cp -- "$0" "$TMPDIR/libvirtd" && exec "$TMPDIR/libvirtd" --pid-file "$TMPDIR/pid""#;
/// The daemon opens its socket within this time, and ends within the other.
const START: Duration = Duration::from_secs(90);
const END: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOOK_FOR_LIFE: Duration = Duration::from_secs(1);
/// A boot loader may write so many bytes even if it then finds no system. GRUB's environment block has 1 KiB.
const BOOT_LOADER_MAX: u64 = 16 << 10;
/// So much of the daemon's log is shown.
const LOG_MAX: usize = 600;

/// The program of libvirt's daemon.
pub(crate) fn libvirtd_path() -> Result<PathBuf, String> {
    let found = program::find("libvirtd").or_else(|| program::find("virtqemud"));
    found.ok_or_else(|| "libvirtd is missing. Install the package libvirt-daemon-system".to_owned())
}

/// Makes the folder of [`BACKUP_SOCKET`], and returns the path that this socket has outside of the sandbox.
pub(crate) fn prepare_backup_socket(scratch: &Path) -> Result<PathBuf, String> {
    let folder = scratch.join(LIBVIRT_FOLDER).join("run");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder).map_err(with_path(&folder))?;
    Ok(folder.join(Path::new(BACKUP_SOCKET).file_name().unwrap_or_default()))
}

/// Starts a guest like the one of this description with the `disks` and the `state` that were restored below `scratch`, and lets the check ask it.
pub(crate) fn test_guest(
    xml: &str,
    disks: &[WritableDisk],
    state: Option<&Path>,
    scratch: &Path,
    check: &RestoreCheckProgram<'_>,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let (name, own) = (format!("palisade-{}", run.files.0), scratch.join(LIBVIRT_FOLDER));
    let sandbox = prepare(scratch, &own)?;
    let (file, console) = (own.join("guest.xml"), own.join("console"));
    let variables = state.map(|state| state.join(palisade_guests::backup::UEFI_VARIABLES_FILE));
    let variables = variables.filter(|file| file.exists()).unwrap_or_else(|| scratch.join("nvram"));
    let xml = backup_xml::xml_for_restore_test(xml, &name, disks, &variables, &console)?;
    for disk in disks {
        lchown(&disk.file, Some(0), Some(0)).map_err(with_path(&disk.file))?;
    }
    fs::write(&file, xml).map_err(with_path(&file))?;

    let _daemon = Daemon::start(&sandbox, &own, run)?;
    run.query(&mut sandbox.wrap_command(virsh(&["create"]).arg(&file))?)
        .map_err(|why| why.with_prefix("the restored virtual machine does not start"))?;
    let variables = [
        ("PALISADE_GUEST", name.as_ref()),
        ("PALISADE_CONSOLE", console.as_os_str()),
        ("LIBVIRT_DEFAULT_URI", SYSTEM_URI.as_ref()),
    ];
    check.run(&sandbox, &variables, run)?;
    let in_sandbox = |words: &[&str]| run.query(&mut sandbox.wrap_command(&virsh(words))?);
    let domain = DomainRef::find(&name, in_sandbox)?
        .ok_or_else(|| "the restored virtual machine has stopped".to_owned())?;
    let ask = |words: &[&str]| {
        let answer = in_sandbox(&domain.command_args(words));
        answer.map_err(|why| why.with_prefix("the restored virtual machine has stopped"))
    };
    let begun = Instant::now();
    loop {
        let state = ask(&["domstate", "--reason"])?;
        if DomainState::from_domstate(&state) != Some(DomainState::Active) {
            return Err(format!("the restored virtual machine is {}", state.trim()).into());
        }
        let Some(timeout) = check.boot_timeout() else { return Ok(()) };
        if has_written(&ask(&["domblkstat"])?) || backup_xml::has_guest_agent(&ask(&["dumpxml"])?) {
            return Ok(());
        }
        if begun.elapsed() > timeout {
            return Err(format!(
                "the restored virtual machine has shown no sign of life within {}. It has not written to a disk, and no guest agent has started in it. If it boots, raise `boot_timeout` of `prove`, or add a `check`",
                format_duration(duration_ms(timeout))
            )
            .into());
        }
        run.pause(LOOK_FOR_LIFE)?;
    }
}

/// Whether an operating system has written, by the sum of all disks that `virsh domblkstat` prints.
fn has_written(statistics: &str) -> bool {
    let bytes = statistics.split_whitespace().skip_while(|word| *word != "wr_bytes").nth(1);
    bytes.and_then(|bytes| bytes.parse::<u64>().ok()).is_some_and(|bytes| bytes > BOOT_LOADER_MAX)
}

fn prepare(scratch: &Path, own: &Path) -> Result<Sandbox, String> {
    let mut sandbox = Sandbox::new(scratch);
    let make = |folder: &Path| {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(with_path(folder))
    };
    for (name, place) in FOLDERS {
        make(&own.join(name))?;
        sandbox = sandbox.with_bind_mount(&own.join(name), Path::new(place));
    }
    for (name, text) in [("qemu.conf", QEMU), ("libvirtd.conf", DAEMON), ("virtqemud.conf", DAEMON)] {
        fs::write(own.join("settings").join(name), text).map_err(with_path(own))?;
    }
    // The drivers for networks, storage and devices of the host would fail in a sandbox.
    let driver = Path::new("libvirt/connection-driver/libvirt_driver_qemu.so");
    let of_machines = file::list(Path::new("/usr/lib"))?.into_iter();
    let libraries = of_machines.chain(["/usr/lib64", "/usr/lib", "/usr/local/lib"].map(PathBuf::from));
    let found = libraries.map(|folder| folder.join(driver)).find(|file| file.exists());
    let found = found
        .ok_or("libvirt's driver for QEMU is missing. Install the package libvirt-daemon-driver-qemu")?;
    make(&own.join("drivers"))?;
    symlink(found, own.join("drivers/libvirt_driver_qemu.so")).map_err(with_path(own))?;
    Ok(sandbox)
}

/// The libvirt of a proof. Its guest ends with it.
struct Daemon(RunningProgram);

impl Daemon {
    fn start(sandbox: &Sandbox, own: &Path, run: &JobRun<'_>) -> Result<Self, JobError> {
        let mut start = Command::new("/bin/sh");
        start.args(["-c", START_COPY]).arg(libvirtd_path()?).env("LIBVIRT_DRIVER_DIR", own.join("drivers"));
        let sandbox = sandbox.clone().with_device(Path::new("/dev/kvm")).with_setpcap();
        let (mut command, log) = (sandbox.wrap_command(&start)?, own.join("log/daemon"));
        command.stdout(Stdio::null()).stderr(File::create(&log).map_err(with_path(&log))?);
        let (mut daemon, begun) =
            (Self(program::start(run.tag_with_run_marker(&mut command))?), Instant::now());
        while !["run/libvirt-sock", "run/virtqemud-sock"].iter().any(|socket| own.join(socket).exists()) {
            if !daemon.runs() || begun.elapsed() > START {
                let said = truncate_line(&fs::read_to_string(&log).unwrap_or_default(), LOG_MAX);
                return Err(format!("the libvirt of the restore test does not start: {said}").into());
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(daemon)
    }

    fn runs(&mut self) -> bool {
        self.0.is_running()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // After SIGTERM, the sandbox ends only when QEMU has given its memory back.
        if self.runs() {
            self.0.signal(Signal::SIGTERM);
        }
        wait::until_true(END, POLL_INTERVAL, || !self.runs());
        self.0.kill();
    }
}
