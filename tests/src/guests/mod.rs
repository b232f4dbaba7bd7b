//! Runs tests in virtual machines (*guests*), for features that need their own kernel: watchdogs, SCSI and
//! NVMe targets with reservations, and shared disks. QEMU emulates the processors, so guests need no hardware
//! virtualisation, but run about ten times slower.
//!
//! The guests of one test and their supporting processes form a [`Rack`]. They communicate over the loopback
//! interface of the rack's network namespace, which has no outside connection. A guest's clock and watchdog
//! stand still while QEMU is stopped.

pub mod binaries;
pub mod bmc;
pub mod checks;
pub mod cluster;
pub mod guest;
pub mod initramfs;
mod line_socket;
pub mod lio;
pub mod nvmet;
mod process;
pub mod qmp;
pub mod redfish;
pub mod sshd;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use crate::lab::cleanup;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::{self, CommandOutput};

pub use self::bmc::GuestBmc;
pub use self::guest::{GuestHardware, QemuGuest};
pub use self::initramfs::InitramfsFiles;
pub use self::lio::{LioArray, Lun};
pub use self::nvmet::{NvmetArray, NvmetNamespace};
pub use self::redfish::RedfishEmulator;
pub use self::sshd::Sshd;

/// The first build of an image downloads about 70 MB.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);
/// The first port that [`Rack::allocate_port`] returns.
const FIRST_PORT: u16 = 10_000;
/// The multicast addresses that carry the LANs between guests (see [`GuestHardware::add_lan`]).
const LAN_MULTICAST_RANGE: &str = "230.0.0.0/8";

/// The folder with the scripts that the image is made of.
pub(crate) fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("guests")
}

/// Which of Debian's kernels a guest boots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GuestKernel {
    /// The kernel of Debian 12.
    #[default]
    Stable,
    /// The newest kernel in Debian 13's backports, for features that the stable kernel lacks.
    Backport,
}

impl GuestKernel {
    fn name(self) -> &'static str {
        match self {
            Self::Stable => "stable",
            Self::Backport => "backport",
        }
    }
}

/// An isolated environment for guests. Everything in it is killed when the rack is dropped or this process is
/// interrupted.
#[derive(Debug)]
pub struct Rack {
    id: String,
    next_port: AtomicU16,
}

impl Rack {
    /// Creates an empty rack.
    ///
    /// # Errors
    /// A program that guests need is missing, or there is no cgroup2.
    pub fn new() -> Result<Self> {
        for (program, package) in
            [("qemu-system-x86_64", "qemu-system-x86"), ("xz", "xz-utils"), ("zstd", "zstd")]
        {
            shell::try_run(program, &["--version"])
                .ok()
                .filter(|output| output.exit_code == Some(0))
                .context(format!(
                    "{program} (package {package}; `sh tests/setup.sh` installs what is missing)"
                ))?;
        }
        let id = cleanup::allocate_id()?;
        let rack = Self { id, next_port: AtomicU16::new(FIRST_PORT) };
        shell::make_dir(&rack.dir())?;
        shell::run_with_input("ip", &["-batch", "-"], &format!("netns add {}\n", rack.netns()))?;
        let link_commands =
            format!("link set lo up\nlink set lo multicast on\nroute add {LAN_MULTICAST_RANGE} dev lo\n");
        shell::run_with_input("ip", &["-n", &rack.netns(), "-batch", "-"], &link_commands)?;
        Ok(rack)
    }

    /// The rack's temporary directory, which has a folder for each guest.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        cleanup::directory(&self.id)
    }

    /// Runs a program in the rack's network namespace, and returns its exit code and output even if it fails.
    ///
    /// # Errors
    /// The program could not be started.
    pub fn try_run_within(
        &self,
        limit: Duration,
        program: &str,
        arguments: &[&str],
    ) -> Result<CommandOutput> {
        shell::try_run_within(limit, "nsenter", &[&[&self.nsenter_argument(), program], arguments].concat())
    }

    /// Runs a program that must succeed in the rack's network namespace, and returns its output.
    ///
    /// # Errors
    /// The program could not be started, or its exit code was not 0.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        shell::run("nsenter", &[&[self.nsenter_argument().as_str(), program], arguments].concat())
    }

    /// Returns the folder with a kernel and its initramfs. Builds the image if it is missing or its scripts
    /// have changed.
    ///
    /// # Errors
    /// The image cannot be built.
    fn ensure_image(kernel: GuestKernel) -> Result<PathBuf> {
        let dir = crate::persistent_dir().join("guests");
        let script = scripts_dir().join("build.sh").display().to_string();
        let arguments = [script.as_str(), &dir.display().to_string(), kernel.name()];
        let built = shell::try_run_within(BUILD_TIMEOUT, "sh", &arguments)?;
        if built.exit_code != Some(0) {
            return Err(LabError::new(format!("{script}: {}", built.text.trim())));
        }
        Ok(dir.join(kernel.name()))
    }

    fn netns(&self) -> String {
        format!("{}-rack", self.id)
    }

    /// The argument with which `nsenter` enters the rack's network namespace.
    fn nsenter_argument(&self) -> String {
        format!("--net=/run/netns/{}", self.netns())
    }

    /// Returns an unused port on the rack's loopback interface.
    fn allocate_port(&self) -> u16 {
        self.next_port.fetch_add(1, Ordering::Relaxed)
    }

    fn cgroup(&self, guest: &str) -> Result<PathBuf> {
        Ok(cleanup::cgroup(&self.id)?.join(format!("guest-{guest}")))
    }
}

impl Drop for Rack {
    fn drop(&mut self) {
        cleanup::remove_lab(&self.id);
    }
}
