//! Parses the state of DRBD 8.4 from `/proc/drbd`.
//!
//! Reading this file is cheaper than running one of DRBD's programs, and always gives the current state.

#![forbid(unsafe_code)]

pub mod messages;

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs, io};

const PROC: &str = "/proc";
/// DRBD 9 is not supported. It is an out-of-tree module, and reports its state elsewhere.
const SUPPORTED_VERSION_PREFIX: &str = "8.4.";

/// The state of a disk, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskState {
    /// The disk is not attached, or has failed.
    Absent,
    /// The disk is only partly synchronised.
    Inconsistent,
    /// The disk is known to lack writes.
    Outdated,
    /// The disk's host is not connected.
    Unknown,
    /// The disk is usable, but may lack writes.
    Consistent,
    /// The disk has every write.
    UpToDate,
}

/// The state of the connection to the other host, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionState {
    /// DRBD does not try to reach the other host.
    StandAlone,
    /// DRBD tries to reach the other host.
    Connecting,
    /// The connection is established.
    Connected,
}

/// The combined state of a resource's volumes. Where the volumes differ, the worst state is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceState {
    /// The connection to the other host.
    pub connection: ConnectionState,
    /// This host may write.
    pub is_primary: bool,
    /// The other host may write.
    pub peer_is_primary: bool,
    /// This host's disk.
    pub disk: DiskState,
    /// The other host's disk.
    pub peer_disk: DiskState,
    /// Whether I/O is suspended, because the other host is unreachable and DRBD's `fence-peer` handler has
    /// not succeeded.
    pub is_io_frozen: bool,
    /// Whether an I/O request is waiting for the other host.
    pub awaits_peer: bool,
    /// Whether an I/O request is waiting for this host's disk.
    pub awaits_disk: bool,
    /// The disks are being compared.
    pub is_verifying: bool,
    /// The hosts are connected, and no verification or resynchronisation is running.
    pub is_connected_and_idle: bool,
    /// At least one volume has no disk attached, and is not attaching one.
    pub is_diskless: bool,
    /// The KiB sent to the other host plus the KiB written locally, since the resource was brought up.
    pub progress_kib: u64,
    /// KiB that the other host lacks.
    pub out_of_sync_kib: u64,
}

impl ResourceState {
    /// Whether each write reaches both disks before it is acknowledged.
    pub fn is_in_sync(&self) -> bool {
        self.disk == DiskState::UpToDate && self.is_peer_in_sync()
    }

    /// Whether each write reaches the other host's disk before it is acknowledged.
    pub fn is_peer_in_sync(self) -> bool {
        self.connection == ConnectionState::Connected && self.peer_disk == DiskState::UpToDate
    }

    /// Whether the disks are in sync both now and in `before`, and neither host has changed its role.
    pub fn is_in_sync_with_roles_of(self, before: Self) -> bool {
        self.is_in_sync()
            && before.is_in_sync()
            && (self.is_primary, self.peer_is_primary) == (before.is_primary, before.peer_is_primary)
    }

    /// Whether reads and writes are served by the other host's disk, and would fail without the connection.
    pub fn depends_on_peer(self) -> bool {
        self.disk <= DiskState::Inconsistent && self.is_peer_in_sync()
    }

    fn combine(self, other: Self) -> Self {
        Self {
            connection: self.connection.min(other.connection),
            is_primary: self.is_primary || other.is_primary,
            peer_is_primary: self.peer_is_primary || other.peer_is_primary,
            disk: self.disk.min(other.disk),
            peer_disk: self.peer_disk.min(other.peer_disk),
            is_io_frozen: self.is_io_frozen || other.is_io_frozen,
            awaits_peer: self.awaits_peer || other.awaits_peer,
            awaits_disk: self.awaits_disk || other.awaits_disk,
            is_verifying: self.is_verifying || other.is_verifying,
            is_connected_and_idle: self.is_connected_and_idle && other.is_connected_and_idle,
            is_diskless: self.is_diskless || other.is_diskless,
            progress_kib: self.progress_kib + other.progress_kib,
            out_of_sync_kib: self.out_of_sync_kib + other.out_of_sync_kib,
        }
    }
}

/// Why the state of DRBD is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrbdStateError {
    /// The module is not loaded. Unlike the other errors, this proves that no volume is primary.
    NotLoaded,
    /// `/proc/drbd` cannot be read or parsed. Contains the reason.
    Unreadable(String),
    /// The loaded module is not DRBD 8.4. Contains its version.
    Unsupported(String),
}

impl fmt::Display for DrbdStateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLoaded => f.write_str(
                "the DRBD kernel module is not loaded. Run `modprobe drbd`. If this kernel has no such module, install it or boot the previous kernel",
            ),
            Self::Unreadable(reason) => write!(f, "cannot read the state of DRBD from {PROC}/drbd: {reason}"),
            Self::Unsupported(version) => write!(
                f,
                "Palisade supports DRBD 8.4, which is part of Linux, but this host has another module (version: {version}). Remove the package that provides it, such as drbd-dkms, or use shared storage"
            ),
        }
    }
}

impl From<DrbdStateError> for String {
    fn from(error: DrbdStateError) -> Self {
        error.to_string()
    }
}

/// Checks that Palisade supports this version of the kernel module.
///
/// # Errors
/// The version is not 8.4.
pub fn check_version(version: &str) -> Result<(), DrbdStateError> {
    if version.starts_with(SUPPORTED_VERSION_PREFIX) {
        Ok(())
    } else {
        Err(DrbdStateError::Unsupported(version.trim().to_owned()))
    }
}

/// A snapshot of all volumes on this host, by minor number. An unconfigured device has no state.
#[derive(Debug)]
pub struct VolumeStates(BTreeMap<u32, Option<ResourceState>>);

impl VolumeStates {
    /// Reads the current state from the kernel.
    ///
    /// # Errors
    /// The supported module is not loaded, or its state cannot be read.
    pub fn read() -> Result<Self, DrbdStateError> {
        Self::read_in(Path::new(PROC))
    }

    fn read_in(proc: &Path) -> Result<Self, DrbdStateError> {
        match fs::read_to_string(proc.join("drbd")) {
            Ok(text) => Self::parse(&text),
            // The file is also missing if /proc is not mounted, or shows only processes. Every kernel has
            // /proc/version.
            Err(error) if error.kind() == io::ErrorKind::NotFound && proc.join("version").exists() => {
                Err(DrbdStateError::NotLoaded)
            }
            Err(error) => Err(DrbdStateError::Unreadable(error.to_string())),
        }
    }

    /// Parses the contents of `/proc/drbd`.
    ///
    /// # Errors
    /// The text comes from another module, or has a device whose state cannot be parsed.
    pub fn parse(text: &str) -> Result<Self, DrbdStateError> {
        check_version(text.lines().next().unwrap_or_default().trim_start_matches("version: "))?;
        let mut volumes = BTreeMap::new();
        for (line, counters) in text.lines().zip(text.lines().skip(1).chain([""])) {
            let Some((minor, connection)) = line.split_once(": cs:") else { continue };
            let state = parse_volume(line, counters);
            match minor.trim().parse() {
                Ok(minor) if state.is_some() || connection.starts_with("Unconfigured") => {
                    volumes.insert(minor, state);
                }
                Ok(_) | Err(_) => {
                    return Err(DrbdStateError::Unreadable(format!("unexpected line `{}`", line.trim())));
                }
            }
        }
        Ok(Self(volumes))
    }

    /// The minor numbers of all devices, including unconfigured ones.
    pub fn minors(&self) -> impl Iterator<Item = u32> {
        self.0.keys().copied()
    }

    /// Whether any volume is primary.
    #[must_use]
    pub fn has_primary(&self) -> bool {
        self.0.values().flatten().any(|volume| volume.is_primary)
    }

    /// Whether one of these volumes is primary, even if others are not configured.
    #[must_use]
    pub fn has_primary_among(&self, minors: &[u32]) -> bool {
        minors.iter().any(|minor| matches!(self.0.get(minor), Some(Some(volume)) if volume.is_primary))
    }

    /// Combines the states of these volumes. Returns `None` if any is not configured, or `minors` is empty.
    #[must_use]
    pub fn combined_state(&self, minors: &[u32]) -> Option<ResourceState> {
        let mut combined: Option<ResourceState> = None;
        for minor in minors {
            let volume = (*self.0.get(minor)?)?;
            combined = Some(combined.map_or(volume, |earlier| earlier.combine(volume)));
        }
        combined
    }
}

/// Parses a state line, such as ` 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----`, and
/// the line of counters below it. Returns `None` if a field is missing, as it is for an unconfigured device.
fn parse_volume(state_line: &str, counter_line: &str) -> Option<ResourceState> {
    let (role, peer_role) = field(state_line, "ro:")?.split_once('/')?;
    let (disk, peer_disk) = field(state_line, "ds:")?.split_once('/')?;
    let connection = field(state_line, "cs:")?;
    let io_flags = state_line.split_whitespace().next_back();
    let counter =
        |name: &str| field(counter_line, name).and_then(|value| value.parse::<u64>().ok()).unwrap_or(0);

    Some(ResourceState {
        connection: connection_state(connection),
        is_primary: role == "Primary",
        peer_is_primary: peer_role == "Primary",
        disk: disk_state(disk),
        peer_disk: disk_state(peer_disk),
        is_io_frozen: io_flags.is_some_and(|flags| flags.starts_with('s')),
        awaits_peer: counter("pe:") > 0,
        awaits_disk: counter("lo:") > 0,
        is_verifying: connection.starts_with("Verify"),
        is_connected_and_idle: connection == "Connected",
        is_diskless: disk == "Diskless",
        progress_kib: counter("ns:") + counter("dw:"),
        out_of_sync_kib: counter("oos:"),
    })
}

/// Returns the rest of the first word in `line` that starts with `prefix`.
fn field<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    line.split_whitespace().find_map(|word| word.strip_prefix(prefix))
}

fn connection_state(name: &str) -> ConnectionState {
    match name {
        "StandAlone" => ConnectionState::StandAlone,
        "Disconnecting" | "Unconnected" | "Timeout" | "BrokenPipe" | "NetworkFailure" | "ProtocolError"
        | "TearDown" | "WFConnection" | "WFReportParams" => ConnectionState::Connecting,
        _ => ConnectionState::Connected,
    }
}

fn disk_state(name: &str) -> DiskState {
    match name {
        "UpToDate" => DiskState::UpToDate,
        "Consistent" => DiskState::Consistent,
        "DUnknown" => DiskState::Unknown,
        "Outdated" => DiskState::Outdated,
        "Inconsistent" => DiskState::Inconsistent,
        _ => DiskState::Absent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "version: 8.4.11 (api:1/proto:86-101)\nsrcversion: 38031647EEF756E2E7AF5CF \n";

    #[test]
    fn safe_1_only_a_missing_file_means_that_the_module_is_not_loaded() {
        let proc = tempfile::tempdir().unwrap();
        let error = || VolumeStates::read_in(proc.path()).unwrap_err();
        assert!(matches!(error(), DrbdStateError::Unreadable(_)), "/proc is not mounted");
        fs::write(proc.path().join("version"), "Linux").unwrap();
        assert_eq!(error(), DrbdStateError::NotLoaded);
        fs::create_dir(proc.path().join("drbd")).unwrap();
        assert!(matches!(error(), DrbdStateError::Unreadable(_)));
    }

    #[test]
    fn safe_1_unparsable_device_line_is_an_error() {
        let text = format!("{HEADER} 0: cs:Connected st:Primary/Secondary ds:UpToDate/UpToDate C r-----\n");
        assert!(matches!(VolumeStates::parse(&text), Err(DrbdStateError::Unreadable(_))));
    }

    #[test]
    fn combined_state_takes_the_worst_of_each_volume() {
        let text = format!(
            "{HEADER} 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n    ns:4452 nr:0 dw:356 dr:4452 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x201: cs:SyncSource ro:Primary/Secondary ds:UpToDate/Inconsistent C r-----\n    ns:288 nr:0 dw:10 dr:0 al:0 bm:0 lo:0 pe:1 ua:0 ap:0 ep:1 wo:f oos:3808\n\
             \t[===================>] sync'ed:100.0% (3808/4096)K\n\tfinish: 0:00:09 speed: 288 (288) want: 640 K/sec\n\
             \x202: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:0 nr:0 dw:0 dr:0 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x2010: cs:Unconfigured\n"
        );
        let volumes = VolumeStates::parse(&text).unwrap();
        assert_eq!((volumes.minors().collect::<Vec<_>>(), volumes.has_primary()), (vec![0, 1, 2, 10], true));
        let combined = |minors: &[u32]| volumes.combined_state(minors);
        let first = combined(&[0]).unwrap();
        assert!(first.is_in_sync() && first.is_primary && !first.is_io_frozen && !first.awaits_peer);
        let both = combined(&[0, 1]).unwrap();
        assert!(!both.is_in_sync() && both.awaits_peer);
        assert_eq!(
            (both.peer_disk, both.progress_kib, both.out_of_sync_kib),
            (DiskState::Inconsistent, 5106, 3808)
        );
        let lost = combined(&[0, 2]).unwrap();
        assert_eq!((lost.connection, lost.peer_disk), (ConnectionState::Connecting, DiskState::Unknown));
        assert!(lost.is_io_frozen && !lost.is_in_sync());
        for minors in [&[10][..], &[0, 10], &[7], &[]] {
            assert_eq!(combined(minors), None, "{minors:?}");
        }
        assert!(first.is_connected_and_idle && !both.is_connected_and_idle && !lost.is_connected_and_idle);
        assert!(matches!(
            VolumeStates::parse("version: 9.1.7 (api:2/proto:110-121)\n"),
            Err(DrbdStateError::Unsupported(_))
        ));
    }
}
