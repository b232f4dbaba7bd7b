//! Boots a restored guest (virtual machine) to test its backup.
//!
//! The guest runs under a private libvirt daemon in a sandbox. Neither the guest nor the administrator's
//! `check` program can therefore reach the host's libvirt, the live disks or the network. `scratch` is the
//! temporary folder into which the backup was restored.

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

/// The private folders of the daemon, and where the sandbox mounts them. Images and ISO files elsewhere in
/// /var/lib/libvirt stay visible.
const PRIVATE_FOLDERS: [(&str, &str); 6] = [
    ("settings", "/etc/libvirt"),
    ("run", "/run/libvirt"),
    ("state", "/var/lib/libvirt/qemu"),
    ("cache", "/var/cache/libvirt"),
    ("log", "/var/log/libvirt"),
    ("cgroups", "/sys/fs/cgroup"),
];
/// The parent of the daemon's private folders, inside the scratch folder.
const LIBVIRT_FOLDER: &str = ".palisade-libvirt";
/// The path, inside the sandbox, of the NBD server from which the guest reads its backup.
pub(crate) const BACKUP_SOCKET: &str = "/run/libvirt/palisade-backup";
/// The content of `qemu.conf`. libvirt's own confinement of QEMU is turned off, because the sandbox confines
/// QEMU and leaves libvirt without the necessary capabilities. Without `max_core`, the libvirt of Debian 13
/// would raise the core file limit, which the job's systemd unit forbids.
const QEMU_CONFIG: &str = "user = \"+0\"\ngroup = \"+0\"\nsecurity_driver = \"none\"\ndynamic_ownership = 0\nremember_owner = 0\n\
    cgroup_controllers = []\nnamespaces = []\nstdio_handler = \"file\"\nmax_core = 0\n";
/// The daemon's configuration file. Authentication is unnecessary, because only root can reach the socket's
/// folder.
const DAEMON_CONFIG: &str =
    "auth_unix_ro = \"none\"\nauth_unix_rw = \"none\"\naudit_level = 0\nlog_outputs = \"3:stderr\"\n";
/// A shell script that runs a copy of the daemon's executable. The original would run under the host's
/// AppArmor profile, and could then not start QEMU, because the kernel forbids the change of profile inside a
/// sandbox.
const START_DAEMON_SCRIPT: &str =
    r#"cp -- "$0" "$TMPDIR/libvirtd" && exec "$TMPDIR/libvirtd" --pid-file "$TMPDIR/pid""#;
const START_TIMEOUT: Duration = Duration::from_secs(90);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const BOOT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A boot loader may write up to this many bytes even if it finds no operating system. GRUB's environment
/// block, for example, has 1 KiB.
const BOOT_LOADER_BYTES_MAX: u64 = 16 << 10;
/// The maximum length of the daemon's log in an error message.
const LOG_BYTES_MAX: usize = 600;

/// Finds the executable of the libvirt daemon.
pub(crate) fn libvirtd_path() -> Result<PathBuf, String> {
    let found = program::find("libvirtd").or_else(|| program::find("virtqemud"));
    found.ok_or_else(|| "libvirtd is missing. Install the package libvirt-daemon-system".to_owned())
}

/// Creates the folder for [`BACKUP_SOCKET`], and returns the socket's path outside the sandbox.
pub(crate) fn prepare_backup_socket(scratch: &Path) -> Result<PathBuf, String> {
    let folder = scratch.join(LIBVIRT_FOLDER).join("run");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder).map_err(with_path(&folder))?;
    Ok(folder.join(Path::new(BACKUP_SOCKET).file_name().unwrap_or_default()))
}

/// Boots a guest that is based on the definition `xml`, with the restored `disks` and `state` folder. Then
/// runs the check program or, if there is none, waits for a sign that the operating system has started.
pub(crate) fn test_guest(
    xml: &str,
    disks: &[WritableDisk],
    state: Option<&Path>,
    scratch: &Path,
    check: &RestoreCheckProgram<'_>,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let name = format!("palisade-{}", run.files.0);
    let libvirt_folder = scratch.join(LIBVIRT_FOLDER);
    let sandbox = prepare_sandbox(scratch, &libvirt_folder)?;
    let xml_file = libvirt_folder.join("guest.xml");
    let console = libvirt_folder.join("console");
    let uefi_variables = state.map(|state| state.join(palisade_guests::backup::UEFI_VARIABLES_FILE));
    let uefi_variables = uefi_variables.filter(|file| file.exists()).unwrap_or_else(|| scratch.join("nvram"));
    let xml = backup_xml::xml_for_restore_test(xml, &name, disks, &uefi_variables, &console)?;
    for disk in disks {
        lchown(&disk.file, Some(0), Some(0)).map_err(with_path(&disk.file))?;
    }
    fs::write(&xml_file, xml).map_err(with_path(&xml_file))?;

    let _daemon = PrivateLibvirt::start(&sandbox, &libvirt_folder, run)?;
    run.query(&mut sandbox.wrap_command(virsh(&["create"]).arg(&xml_file))?)
        .map_err(|error| error.with_prefix("the restored VM does not start"))?;
    let variables = [
        ("PALISADE_GUEST", name.as_ref()),
        ("PALISADE_CONSOLE", console.as_os_str()),
        ("LIBVIRT_DEFAULT_URI", SYSTEM_URI.as_ref()),
    ];
    check.run(&sandbox, &variables, run)?;

    let in_sandbox = |arguments: &[&str]| run.query(&mut sandbox.wrap_command(&virsh(arguments))?);
    let domain =
        DomainRef::find(&name, in_sandbox)?.ok_or_else(|| "the restored VM has stopped".to_owned())?;
    let query_domain = |arguments: &[&str]| {
        let answer = in_sandbox(&domain.command_args(arguments));
        answer.map_err(|error| error.with_prefix("the restored VM has stopped"))
    };

    let started = Instant::now();
    loop {
        let state = query_domain(&["domstate", "--reason"])?;
        if DomainState::from_domstate(&state) != Some(DomainState::Active) {
            return Err(format!("the restored VM is {}", state.trim()).into());
        }
        let Some(timeout) = check.boot_timeout() else { return Ok(()) };
        if has_guest_written_to_disk(&query_domain(&["domblkstat"])?)
            || backup_xml::has_guest_agent(&query_domain(&["dumpxml"])?)
        {
            return Ok(());
        }
        if started.elapsed() > timeout {
            return Err(format!(
                "the restored VM showed no sign of life within {}. It has not written to a disk, and no guest agent has started in it. If it does boot, raise `boot_timeout` in `prove`, or add a `check`",
                format_duration(duration_ms(timeout))
            )
            .into());
        }
        run.pause(BOOT_POLL_INTERVAL)?;
    }
}

/// Whether an operating system has written to the disks, according to the totals that `virsh domblkstat`
/// prints.
fn has_guest_written_to_disk(statistics: &str) -> bool {
    let bytes = statistics.split_whitespace().skip_while(|word| *word != "wr_bytes").nth(1);
    bytes.and_then(|bytes| bytes.parse::<u64>().ok()).is_some_and(|bytes| bytes > BOOT_LOADER_BYTES_MAX)
}

fn prepare_sandbox(scratch: &Path, libvirt_folder: &Path) -> Result<Sandbox, String> {
    let mut sandbox = Sandbox::new(scratch);
    let create_folder = |folder: &Path| {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(with_path(folder))
    };
    for (name, mount_point) in PRIVATE_FOLDERS {
        create_folder(&libvirt_folder.join(name))?;
        sandbox = sandbox.with_bind_mount(&libvirt_folder.join(name), Path::new(mount_point));
    }
    for (name, text) in
        [("qemu.conf", QEMU_CONFIG), ("libvirtd.conf", DAEMON_CONFIG), ("virtqemud.conf", DAEMON_CONFIG)]
    {
        fs::write(libvirt_folder.join("settings").join(name), text).map_err(with_path(libvirt_folder))?;
    }

    // Only the QEMU driver is made available. The drivers for the host's networks, storage and devices would
    // fail in a sandbox.
    let driver = Path::new("libvirt/connection-driver/libvirt_driver_qemu.so");
    let multiarch_folders = file::list(Path::new("/usr/lib"))?.into_iter();
    let libraries = multiarch_folders.chain(["/usr/lib64", "/usr/lib", "/usr/local/lib"].map(PathBuf::from));
    let driver_path = libraries.map(|folder| folder.join(driver)).find(|file| file.exists());
    let driver_path = driver_path
        .ok_or("libvirt's QEMU driver is missing. Install the package libvirt-daemon-driver-qemu")?;
    create_folder(&libvirt_folder.join("drivers"))?;
    symlink(driver_path, libvirt_folder.join("drivers/libvirt_driver_qemu.so"))
        .map_err(with_path(libvirt_folder))?;
    Ok(sandbox)
}

/// The libvirt daemon of a restore test. Dropping it stops the daemon and its guest.
struct PrivateLibvirt(RunningProgram);

impl PrivateLibvirt {
    fn start(sandbox: &Sandbox, libvirt_folder: &Path, run: &JobRun<'_>) -> Result<Self, JobError> {
        let mut start = Command::new("/bin/sh");
        start
            .args(["-c", START_DAEMON_SCRIPT])
            .arg(libvirtd_path()?)
            .env("LIBVIRT_DRIVER_DIR", libvirt_folder.join("drivers"));
        let sandbox = sandbox.clone().with_device(Path::new("/dev/kvm")).with_setpcap();
        let mut command = sandbox.wrap_command(&start)?;
        let log = libvirt_folder.join("log/daemon");
        command.stdout(Stdio::null()).stderr(File::create(&log).map_err(with_path(&log))?);
        let mut daemon = Self(program::start(run.tag_with_run_marker(&mut command))?);

        let started = Instant::now();
        while !["run/libvirt-sock", "run/virtqemud-sock"]
            .iter()
            .any(|socket| libvirt_folder.join(socket).exists())
        {
            if !daemon.is_running() || started.elapsed() > START_TIMEOUT {
                let log_text = truncate_line(&fs::read_to_string(&log).unwrap_or_default(), LOG_BYTES_MAX);
                return Err(
                    format!("the libvirt instance for the restore test did not start: {log_text}").into()
                );
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(daemon)
    }

    fn is_running(&mut self) -> bool {
        self.0.is_running()
    }
}

impl Drop for PrivateLibvirt {
    fn drop(&mut self) {
        // After SIGTERM, the sandbox exits only once QEMU has released its memory.
        if self.is_running() {
            self.0.signal(Signal::SIGTERM);
        }
        wait::until_true(STOP_TIMEOUT, POLL_INTERVAL, || !self.is_running());
        self.0.kill();
    }
}
