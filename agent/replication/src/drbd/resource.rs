//! What `drbdadm` does with one resource, and tells about it.

use std::cell::OnceCell;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::SystemTime;

use palisade_drbd::{ResourceState, VolumeStates};
use palisade_os::program::{self, ProgramErrorKind, TimeLimit};

use super::settings;
use super::state;

/// A promotion waits for the fence of the other host, and `drbdadm` has time limits of its own.
const LIMIT: TimeLimit = TimeLimit::Unlimited;

/// One resource of DRBD's configuration.
#[derive(Clone, Debug)]
pub(super) struct DrbdResource {
    pub(super) name: String,
    minors: OnceCell<Vec<u32>>,
    /// When a file was last replaced in DRBD's configuration.
    configured_at: Option<SystemTime>,
}

impl DrbdResource {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), minors: OnceCell::new(), configured_at: None }
    }

    /// Whether the configuration has got another volume for it, as by `palisade guest add-disk`.
    pub(super) fn has_grown(&mut self) -> bool {
        let at = std::fs::metadata("/etc/drbd.d").and_then(|folder| folder.modified()).ok();
        if std::mem::replace(&mut self.configured_at, at) == at {
            return false;
        }
        let (Some(before), anew) = (self.minors.get(), Self { configured_at: at, ..Self::new(&self.name) })
        else {
            return false;
        };
        // A volume that DRBD does not have yet would make the whole resource look stopped.
        let has_grown = anew.minors().is_ok_and(|now| now.len() > before.len() && now.starts_with(before))
            && anew.state().is_ok_and(|state| state.is_some());
        if has_grown {
            *self = anew;
        }
        has_grown
    }

    /// The numbers of its devices on this host.
    pub(super) fn minors(&self) -> Result<&[u32], String> {
        if let Some(minors) = self.minors.get() {
            return Ok(minors);
        }
        let told = self.run_drbdadm(&["sh-minor"])?;
        let minors: Vec<u32> = told.lines().filter_map(|line| line.trim().parse().ok()).collect();
        if minors.is_empty() {
            let name = &self.name;
            return Err(format!(
                "DRBD resource {name} has no volume on this host. See `drbdadm dump {name}`"
            ));
        }
        Ok(self.minors.get_or_init(|| minors))
    }

    pub(super) fn state(&self) -> Result<Option<ResourceState>, String> {
        state::read(self.minors()?)
    }

    /// Whether any volume of this resource is primary. An error means that this is unknown.
    pub(super) fn is_primary(&self) -> Result<bool, String> {
        state::is_primary(VolumeStates::read(), || self.minors())
    }

    /// Whether at least one volume is up, and none is primary.
    pub(super) fn has_only_secondaries(&self) -> Result<bool, String> {
        let each = self.minors()?.iter().map(|minor| state::read(&[*minor]));
        let up: Vec<ResourceState> = each.filter_map(Result::transpose).collect::<Result<_, _>>()?;
        Ok(!up.is_empty() && up.iter().all(|volume| !volume.is_primary))
    }

    /// Runs `drbdadm` with these words and the name of the resource.
    pub(super) fn run_drbdadm(&self, words: &[&str]) -> Result<String, String> {
        program::stdout(Command::new("drbdadm").args(words).arg(&self.name), LIMIT).map_err(|error| {
            let is_missing = matches!(error.kind, ProgramErrorKind::NotStarted(_));
            let hint = if is_missing { ". It comes with the package drbd-utils" } else { "" };
            format!("DRBD resource {}: {error}{hint}", self.name)
        })
    }

    /// Makes the volumes secondary that are still primary. A kill gives this little time, so each attempt goes on where the last one ended.
    pub(super) fn demote(&self) -> Result<(), String> {
        for minor in self.minors()? {
            if state::read(&[*minor])?.is_some_and(|state| state.is_primary) {
                program::stdout(Command::new("drbdsetup").args(["secondary", &minor.to_string()]), LIMIT).map_err(|why| {
                    // The code of "Device is held open by someone".
                    match why.to_string().contains("(-12)") {
                        true => format!(
                            "another program has /dev/drbd{minor} open. `fuser -v /dev/drbd{minor}` and `lsblk /dev/drbd{minor}` name it"
                        ),
                        false => format!("DRBD resource {}: {why}", self.name),
                    }
                })?;
            }
        }
        Ok(())
    }

    /// The reason why this resource would lose writes as it is configured.
    pub(super) fn check_config(&self) -> Result<(), String> {
        // A dry run shows the commands with all settings that apply, also those that the resource has from the section `common`.
        let [commands, handler, autostart] =
            [&["--dry-run", "up"], &["--dry-run", "fence-peer"], &["--dry-run", "sh-b-pri"]]
                .map(|words| self.run_drbdadm(words));
        let commands = commands?;
        let hosts =
            self.run_drbdadm(&["dump"])?.lines().filter(|line| line.trim_start().starts_with("on ")).count();
        // Without a handler or an automatic promotion, these two may also end with an error.
        let (handler, autostart) = (handler.unwrap_or_default(), autostart.unwrap_or_default());
        settings::check(&commands, &handler, &autostart, hosts)
            .map_err(|why| format!("DRBD resource {}: {why}", self.name))
    }

    /// Attaches the disk if that has not been done since the boot. The other host is not connected yet.
    pub(super) fn attach(&self) -> Result<(), String> {
        // What exists already is an error for DRBD, and the last step shows whether all went well.
        drop(self.run_drbdadm(&["new-resource"]));
        drop(self.run_drbdadm(&["new-minor"]));
        self.run_drbdadm(&["attach"]).map(drop)
    }

    /// Has a running resource take over settings that were changed in the configuration.
    pub(super) fn apply_settings(&self) -> Result<(), String> {
        let changes = self.run_drbdadm(&["--dry-run", "adjust"])?;
        for line in changes.lines().filter(|line| line.contains("-options ")) {
            let mut words = line.split_whitespace();
            let Some(program) = words.next() else { continue };
            program::stdout(Command::new(program).args(words), LIMIT)?;
        }
        Ok(())
    }

    /// Whether DRBD can listen at its address. If not, it gives up the connection just as after a split brain.
    pub(super) fn check_listen_address(&self) -> Result<(), String> {
        let Some(address) = own_address(&self.run_drbdadm(&["--dry-run", "connect"])?) else { return Ok(()) };
        TcpListener::bind(address).map(drop).map_err(|error| {
            match error.kind() == std::io::ErrorKind::AddrInUse {
                true => {
                    format!(
                        "another program uses TCP port {}, which DRBD needs. `ss -tanp` names that program",
                        address.port()
                    )
                }
                false => {
                    format!("DRBD cannot listen at {address}: {error}. Check that this host has the address")
                }
            }
        })
    }

    /// Names the disks of this resource by numbers that DRBD has written on them when it was set up. So another disk has another name.
    pub(super) fn disk_ids(&self) -> Result<String, String> {
        let [devices, places] = [self.run_drbdadm(&["sh-md-dev"])?, self.run_drbdadm(&["sh-md-idx"])?];
        let mut names = Vec::new();
        for ((minor, device), place) in self.minors()?.iter().zip(devices.lines()).zip(places.lines()) {
            // The two programs have different words for DRBD's data on a disk of its own.
            let place = if place == "flexible" { "flex-external" } else { place };
            // The disk may be in use, and the number never changes.
            let words = ["--force", &minor.to_string(), "v08", device, place, "read-dev-uuid"];
            let told = program::stdout(Command::new("drbdmeta").args(words), LIMIT)?;
            let name = told.split_whitespace().rfind(|word| is_disk_id(word));
            names.push(name.ok_or_else(|| format!("`drbdmeta` does not name the disk {device}"))?.to_owned());
        }
        Ok(names.join("-"))
    }

    /// The devices below DRBD, for people.
    pub(super) fn backing_disks(&self) -> String {
        let told =
            self.run_drbdadm(&["sh-ll-dev"]).unwrap_or_else(|_| format!("of DRBD resource {}", self.name));
        told.lines().collect::<Vec<_>>().join(" or ")
    }

    /// Whether a write waits for the other host. The requests of a scrub are unanswered too, also while they wait for this host's own disk.
    pub(super) fn has_write_awaiting_peer(&self, state: ResourceState) -> bool {
        let writes =
            || self.minors().is_ok_and(|minors| minors.iter().any(|minor| state::is_writing(*minor)));
        state.awaits_peer && (!state.is_verifying || (!state.awaits_disk && writes()))
    }
}

/// The first address in a command such as `drbdsetup-84 connect shop ipv4:10.0.0.1:7789 ipv4:10.0.0.2:7789`.
fn own_address(command: &str) -> Option<SocketAddr> {
    // The dry run may quote the brackets of an IPv6 address for the shell.
    command.replace('\\', "").split_whitespace().find_map(|word| word.split_once(':')?.1.parse().ok())
}

/// Whether this word is a number by which DRBD names a disk.
pub(super) fn is_disk_id(word: &str) -> bool {
    word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}
