//! Copies this machine's sshd into a guest, together with a shell and the basic programs that scripts expect.
//! The server gets its own network card, and lets root log in with a generated key.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::path::{Path, PathBuf};

use super::{GuestHardware, QemuGuest, Rack};
use crate::lab::error::{Context, Result};
use crate::lab::shell;

/// Programs that are copied from this machine, and take precedence over those of busybox.
const PROGRAMS: [&str; 7] = ["cat", "find", "ln", "mkdir", "readlink", "rm", "rmdir"];
/// The server configuration, which lets root log in with a key.
const CONFIG: &str = "HostKey /etc/ssh/host_key\nAuthorizedKeysFile /etc/ssh/authorized_keys\nStrictModes no\nUsePAM no\nUseDNS no\n\
                      KexAlgorithms curve25519-sha256\nPidFile none\nPermitRootLogin prohibit-password\nPrintMotd no\n";
const ACCOUNTS: &str = "root:*:0:0::/:/usr/bin/sh\nsshd:*:101:101::/run/sshd:/bin/false\n";

/// The address and the keys for logging in to a guest.
#[derive(Debug)]
pub struct Sshd {
    port: u16,
    folder: PathBuf,
}

impl Sshd {
    /// Adds sshd to a guest that has not been started yet. Only one guest in a rack can have it.
    ///
    /// # Errors
    /// A program is missing, or no key can be made.
    pub fn install(rack: &Rack, hardware: &mut GuestHardware) -> Result<Self> {
        let (port, folder) = (rack.allocate_port(), rack.dir().join("login"));
        shell::make_dir(&folder)?;
        let path = |name: &str| folder.join(name).display().to_string();
        for key in ["id", "host_key"] {
            shell::run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-C", "", "-f", &path(key)])
                .context("ssh-keygen (package openssh-client)")?;
        }
        let host_key = shell::read(&folder.join("host_key.pub"))?;
        shell::write(&folder.join("known_hosts"), &format!("[127.0.0.1]:{port} {host_key}"), 0o600)?;

        let files = &mut hardware.files;
        let hint = "`sh tests/setup.sh` installs what is missing";
        files.add_program(Path::new("/usr/sbin/sshd"), "/usr/sbin/sshd").context(hint)?;
        // Busybox's shell would run its built-in applets instead of the programs below.
        files.add_program(Path::new("/bin/sh"), "/usr/bin/sh").context(hint)?;
        for program in PROGRAMS {
            files
                .add_program(&Path::new("/usr/bin").join(program), &format!("/usr/bin/{program}"))
                .context(hint)?;
        }
        files.add_file(&folder.join("host_key"), "/etc/ssh/host_key")?;
        files.add_file(&folder.join("id.pub"), "/etc/ssh/authorized_keys")?;
        files.add_content("/etc/ssh/sshd_config", CONFIG.as_bytes(), 0o644)?;
        files.add_content("/etc/passwd", ACCOUNTS.as_bytes(), 0o644)?;
        files.add_content("/etc/group", b"root:x:0:\n", 0o644)?;
        let network = format!("user,id=login,restrict=on,net=10.0.3.0/24,hostfwd=tcp:127.0.0.1:{port}-:22");
        // Interfaces are numbered by PCI address. A high address puts this card after those with automatic
        // addresses.
        hardware.add_device([
            "-netdev",
            &network,
            "-device",
            "virtio-net-pci,netdev=login,romfile=,addr=0x1c",
        ]);
        Ok(Self { port, folder })
    }

    /// Starts sshd in the guest. `card` is the interface that [`Sshd::install`] added.
    ///
    /// # Errors
    /// sshd does not start.
    pub fn start(&self, guest: &mut QemuGuest, card: &str) -> Result<()> {
        guest.run(&format!(
            "mkdir -p /run/sshd && ip link set {card} up && ip addr add 10.0.3.15/24 dev {card} && /usr/sbin/sshd -r"
        ))?;
        Ok(())
    }

    /// The address of the server in the rack.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The folder with root's private key, `id`, and with `known_hosts`.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}
