//! Manages the settings folder and the systemd unit of the web server, `palisade-web`.
//!
//! The server runs as an unprivileged user, which may read the folder. Only root may change the folder.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;
use std::process::Command;

use nix::unistd::{User, geteuid};
use palisade_client::tokens::{self, TokenStore};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::systemd::{self, SYSTEMCTL};

use crate::command::{CommandError, io_error};

const FOLDER: &str = "/etc/palisade/web";
const UNIT: &str = "palisade-web.service";

/// Exclusive access to the folder. The lock keeps two concurrent commands from overwriting each other's
/// changes.
pub(super) struct SettingsFolder {
    user: User,
    _lock: File,
}

impl SettingsFolder {
    pub(super) fn open() -> Result<Self, CommandError> {
        if !geteuid().is_root() {
            return Err(CommandError::failed("only root may set up the web UI and its tokens. Use sudo"));
        }
        let user = palisade_web::service_user()?;
        let open = || -> io::Result<File> {
            fs::create_dir_all(FOLDER)?;
            let folder = File::open(FOLDER)?;
            fchown(&folder, Some(0), Some(user.gid.as_raw()))?;
            folder.set_permissions(fs::Permissions::from_mode(0o750))?;
            folder.lock().map(|()| folder)
        };
        Ok(Self { _lock: open().map_err(|error| io_error(FOLDER, &error))?, user })
    }

    pub(super) fn read_tokens(&self) -> Result<TokenStore, CommandError> {
        Ok(TokenStore::read(Path::new(tokens::TOKENS_FILE))?)
    }

    pub(super) fn write_tokens(&self, tokens: &TokenStore) -> Result<(), CommandError> {
        let text = tokens.to_json().map_err(|error| CommandError::failed(error.to_string()))?;
        self.write(tokens::TOKENS_FILE, format!("{text}\n").as_bytes())
    }

    pub(super) fn write(&self, path: &str, content: &[u8]) -> Result<(), CommandError> {
        self.replace(Path::new(path), content, 0, 0o640).map_err(|error| io_error(path, &error))
    }

    /// Writes a file that only the server's user can read. The server refuses a secret whose file is readable
    /// by others.
    pub(super) fn write_secret(&self, path: &str, content: &[u8]) -> Result<(), CommandError> {
        self.replace(Path::new(path), content, self.user.uid.as_raw(), 0o400)
            .map_err(|error| io_error(path, &error))
    }

    /// Replaces a file atomically and durably, so that a revoked token stays revoked after a power failure.
    fn replace(&self, path: &Path, content: &[u8], owner: u32, mode: u32) -> io::Result<()> {
        let access = FileAccess::Owned { uid: owner, gid: self.user.gid.as_raw(), mode };
        file::replace(path, content, access, Durability::PowerFailure)
    }
}

/// Runs `systemctl` for the server's unit. Returns false, and does nothing, if this machine has no systemd.
pub(super) fn systemctl(arguments: &[&str]) -> Result<bool, CommandError> {
    if !systemd::is_booted() {
        return Ok(false);
    }
    let status = systemd::systemctl(&["--quiet"]).args(arguments).arg(UNIT).status();
    if status.map_err(|error| io_error(SYSTEMCTL, &error))?.success() {
        return Ok(true);
    }
    Err(CommandError::failed(format!(
        "`systemctl {} {UNIT}` failed. To see why, run `journalctl -u {UNIT}`",
        arguments.join(" ")
    )))
}

/// Runs the server in its check mode, to test the new files. An unreachable MQTT broker is only a warning
/// unless `needs_broker` is set.
pub(super) fn check_web_settings(needs_broker: bool) -> Result<(), CommandError> {
    let program = std::env::current_exe().map(|own_path| own_path.with_file_name("palisade-web"));
    let output = program.and_then(|program| Command::new(program).arg(palisade_web::CHECK_OPTION).output());
    let output = output.map_err(|error| io_error("palisade-web", &error))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim().trim_start_matches("palisade-web: ");
    match output.status.code() {
        Some(0) => {}
        Some(code) if code == i32::from(palisade_web::EXIT_NO_BROKER) && !needs_broker => {
            eprintln!("warning: {stderr}")
        }
        Some(_) | None => return Err(CommandError::failed(format!("the web UI would not work: {stderr}"))),
    }
    Ok(())
}
