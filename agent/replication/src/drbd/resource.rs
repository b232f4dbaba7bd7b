//! Runs `drbdadm`, `drbdsetup` and `drbdmeta` for one DRBD resource, and interprets their output.
//!
//! A resource consists of one or more volumes. Each volume is a device `/dev/drbdN`, and N is its *minor*
//! number.

use std::cell::OnceCell;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Instant, SystemTime};

use palisade_drbd::{ResourceState, VolumeStates, messages};
use palisade_os::program::{self, ProgramError, ProgramErrorKind, TimeLimit};

use super::{settings, state, volumes};

/// No time limit applies, because a promotion waits until the peer is fenced, and `drbdadm` has its own
/// timeouts.
const TIME_LIMIT: TimeLimit = TimeLimit::Unlimited;

/// One resource of DRBD's configuration.
#[derive(Clone, Debug)]
pub(super) struct DrbdResource {
    pub(super) name: String,
    minors: OnceCell<Vec<u32>>,
    /// The minor numbers in the configuration, which differ from `minors` while volumes are added or removed.
    configured_minors: Option<Vec<u32>>,
    /// The modification time of `/etc/drbd.d` and the number of disks that DRBD has attached, as of the
    /// last reading of `configured_minors`.
    configured_as_of: Option<(Option<SystemTime>, usize)>,
}

impl DrbdResource {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            minors: OnceCell::new(),
            configured_minors: None,
            configured_as_of: None,
        }
    }

    /// Picks up volumes that were added or removed, by hand or by `palisade guest add-disk`. Returns whether
    /// there were any. The kernel's state is read at or after `since`.
    pub(super) fn follow_volume_changes(&mut self, since: Instant) -> Result<bool, String> {
        let modified_at = std::fs::metadata("/etc/drbd.d").and_then(|folder| folder.modified()).ok();
        let (_, disk_count) = state::with_volumes_since(since, volumes::count_attached)?;
        if self.configured_as_of.replace((modified_at, disk_count)) != Some((modified_at, disk_count)) {
            // A file that is being edited may be invalid. The known volumes then remain in use.
            self.configured_minors = self.read_configured_minors().ok();
        }

        let managed = self.minors()?;
        let Some(configured) = self.configured_minors.clone().filter(|minors| minors != managed) else {
            return Ok(false);
        };
        let (_, is_complete) = state::with_volumes_since(since, |kernel| {
            volumes::is_change_complete(managed, &configured, kernel)
        })?;
        if is_complete {
            self.minors = configured.into();
        }
        Ok(is_complete)
    }

    /// Returns the minor numbers of the resource's volumes on this host. The result is cached.
    pub(super) fn minors(&self) -> Result<&[u32], String> {
        if let Some(minors) = self.minors.get() {
            return Ok(minors);
        }
        let minors = self.read_configured_minors()?;
        Ok(self.minors.get_or_init(|| minors))
    }

    fn read_configured_minors(&self) -> Result<Vec<u32>, String> {
        let output = self.run_drbdadm(&["sh-minor"])?;
        let minors: Vec<u32> = output.lines().filter_map(|line| line.trim().parse().ok()).collect();
        if minors.is_empty() {
            let name = &self.name;
            return Err(format!(
                "DRBD resource {name} has no volume on this host. See `drbdadm dump {name}`"
            ));
        }
        Ok(minors)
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
        let readings = self.minors()?.iter().map(|minor| state::read(&[*minor]));
        let running_volumes: Vec<ResourceState> =
            readings.filter_map(Result::transpose).collect::<Result<_, _>>()?;
        Ok(!running_volumes.is_empty() && running_volumes.iter().all(|volume| !volume.is_primary))
    }

    /// Runs `drbdadm` with `arguments`, followed by the name of the resource, and returns its output.
    pub(super) fn run_drbdadm(&self, arguments: &[&str]) -> Result<String, String> {
        program::stdout(Command::new("drbdadm").args(arguments).arg(&self.name), TIME_LIMIT).map_err(
            |error| {
                let is_missing = matches!(error.kind, ProgramErrorKind::NotStarted(_));
                let hint = if is_missing { ". It comes with the package drbd-utils" } else { "" };
                format!("DRBD resource {}: {error}{hint}", self.name)
            },
        )
    }

    /// Demotes each volume that is still primary. When a workload is killed there is little time for this, so
    /// a repeated call skips the volumes that are already secondary.
    pub(super) fn demote(&self) -> Result<(), String> {
        for &minor in self.minors()? {
            if state::read(&[minor])?.is_some_and(|state| state.is_primary) {
                program::stdout(
                    Command::new("drbdsetup").args(["secondary", &minor.to_string()]),
                    TIME_LIMIT,
                )
                .map_err(|error| self.describe_demotion_error(minor, &error))?;
            }
        }
        Ok(())
    }

    fn describe_demotion_error(&self, minor: u32, error: &ProgramError) -> String {
        if messages::is_device_in_use(&error.to_string()) {
            format!(
                "another program has /dev/drbd{minor} open. Run `fuser -v /dev/drbd{minor}` and `lsblk /dev/drbd{minor}` to find it"
            )
        } else {
            format!("DRBD resource {}: {error}", self.name)
        }
    }

    /// Fails if the resource is configured in a way that could lose acknowledged writes.
    pub(super) fn check_config(&self) -> Result<(), String> {
        // A dry run prints the commands with all effective settings, including those inherited from the
        // `common` section.
        let up_commands = self.run_drbdadm(&["--dry-run", "up"]);
        // These two may fail if no handler or no promotion at boot is configured.
        let handler_command = self.run_drbdadm(&["--dry-run", "fence-peer"]).unwrap_or_default();
        let boot_commands = self.run_drbdadm(&["--dry-run", "sh-b-pri"]).unwrap_or_default();
        let up_commands = up_commands?;

        let config = self.run_drbdadm(&["dump"])?;
        let host_count = config.lines().filter(|line| line.trim_start().starts_with("on ")).count();
        settings::check(&up_commands, &handler_command, &boot_commands, host_count)
            .map_err(|error| format!("DRBD resource {}: {error}", self.name))
    }

    /// Creates the resource if necessary and attaches its disks, without connecting to the peer.
    pub(super) fn attach(&self) -> Result<(), String> {
        // The first two steps fail if their object already exists. A real failure also makes the last step
        // fail.
        drop(self.run_drbdadm(&["new-resource"]));
        drop(self.run_drbdadm(&["new-minor"]));
        self.run_drbdadm(&["attach"]).map(drop)
    }

    /// Applies changed options from the configuration to the running resource.
    pub(super) fn apply_settings(&self) -> Result<(), String> {
        let changes = self.run_drbdadm(&["--dry-run", "adjust"])?;
        for line in changes.lines().filter(|line| line.contains("-options ")) {
            // The line names `drbdsetup-84`, which is not in the search path. `drbdsetup` executes it.
            program::stdout(Command::new("drbdsetup").args(split_command(line).iter().skip(1)), TIME_LIMIT)?;
        }
        Ok(())
    }

    /// Fails if DRBD cannot listen at its configured address. DRBD itself would just become standalone, which
    /// looks the same as a split brain.
    pub(super) fn check_listen_address(&self) -> Result<(), String> {
        let connect_command = self.run_drbdadm(&["--dry-run", "connect"])?;
        let Some(address) = parse_local_address(&connect_command) else { return Ok(()) };

        match TcpListener::bind(address) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Err(format!(
                "another program uses TCP port {}, which DRBD needs. Run `ss -tanp` to find it",
                address.port()
            )),
            Err(error) => {
                Err(format!("DRBD cannot listen at {address}: {error}. Check that this host has the address"))
            }
        }
    }

    /// Returns the IDs that DRBD wrote to the disks when their metadata was created, joined by `-`. A
    /// replacement disk has a different ID.
    pub(super) fn disk_ids(&self) -> Result<String, String> {
        let devices = self.run_drbdadm(&["sh-md-dev"])?;
        let metadata_indexes = self.run_drbdadm(&["sh-md-idx"])?;
        let mut ids = Vec::new();
        for ((minor, device), index) in
            self.minors()?.iter().zip(devices.lines()).zip(metadata_indexes.lines())
        {
            // `drbdadm` and `drbdmeta` use different terms for metadata on a separate disk.
            let index = if index == "flexible" { "flex-external" } else { index };
            // `--force` allows reading a disk that is in use, which is safe because the ID never changes.
            let arguments = ["--force", &minor.to_string(), "v08", device, index, "read-dev-uuid"];
            let output = program::stdout(Command::new("drbdmeta").args(arguments), TIME_LIMIT)?;
            let id = output.split_whitespace().rfind(|word| is_disk_id(word));
            ids.push(id.ok_or_else(|| format!("`drbdmeta` does not name the disk {device}"))?.to_owned());
        }
        Ok(ids.join("-"))
    }

    /// Returns the names of the resource's backing devices, for use in messages.
    pub(super) fn backing_disks(&self) -> String {
        let output =
            self.run_drbdadm(&["sh-ll-dev"]).unwrap_or_else(|_| format!("of DRBD resource {}", self.name));
        output.lines().collect::<Vec<_>>().join(" or ")
    }

    /// Whether a write is waiting for the peer. During an online verification, DRBD's counter of pending
    /// requests also includes those of the verification. The counter is then trusted only if the local disk
    /// is idle and the kernel shows a write in flight.
    pub(super) fn has_write_awaiting_peer(&self, state: ResourceState) -> bool {
        let has_write_in_flight =
            || self.minors().is_ok_and(|minors| minors.iter().any(|minor| state::is_writing(*minor)));
        state.awaits_peer && (!state.is_verifying || (!state.awaits_disk && has_write_in_flight()))
    }
}

/// Splits a line of a dry run into words. A backslash quotes the next character, such as a space in a secret.
fn split_command(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            ' ' => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// Returns the first address in a command such as `drbdsetup-84 connect shop ipv4:10.0.0.1:7789
/// ipv4:10.0.0.2:7789`.
fn parse_local_address(command: &str) -> Option<SocketAddr> {
    // The dry run may quote the brackets of an IPv6 address for the shell.
    command.replace('\\', "").split_whitespace().find_map(|word| word.split_once(':')?.1.parse().ok())
}

/// Whether `word` has the form of a DRBD device UUID: 16 hexadecimal digits.
pub(super) fn is_disk_id(word: &str) -> bool {
    word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}
