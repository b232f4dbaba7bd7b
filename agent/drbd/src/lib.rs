//! The state of DRBD, as the kernel shows it in `/proc/drbd`. Reading this file costs less than a program, and always gives the present state.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs, io};

const PROC: &str = "/proc";
/// DRBD 9 is another module, which is not part of Linux and shows its state elsewhere.
const VERSION: &str = "8.4.";

/// The state of a disk, the worst one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskState {
    /// It is not attached, or it has failed.
    Absent,
    /// It has been synchronised only in part.
    Inconsistent,
    /// It is known to lack writes.
    Outdated,
    /// Its host is not connected.
    Unknown,
    /// It may lack writes.
    Consistent,
    /// It has every write.
    UpToDate,
}

/// The state of the connection to the other host, the worst one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionState {
    /// DRBD does not try to reach the other host.
    StandAlone,
    /// DRBD tries to reach the other host.
    Connecting,
    /// The hosts reach each other.
    Connected,
}

/// All volumes of one resource together: the worst state counts.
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
    /// Reads and writes wait, because the other host is lost and `fence-peer` has not succeeded.
    pub is_io_frozen: bool,
    /// A request waits for the other host.
    pub awaits_peer: bool,
    /// A request waits for this host's disk.
    pub awaits_disk: bool,
    /// The disks are being compared.
    pub is_verifying: bool,
    /// The hosts are connected, and neither compare nor synchronise their disks.
    pub is_connected_and_idle: bool,
    /// No disk is attached, or being attached.
    pub is_diskless: bool,
    /// KiB that were sent and written since the start of the resource.
    pub progress_kib: u64,
    /// KiB that the other host lacks.
    pub out_of_sync_kib: u64,
}

impl ResourceState {
    /// Each write is on both disks before it is acknowledged.
    pub fn is_in_sync(&self) -> bool {
        self.disk == DiskState::UpToDate && self.is_peer_in_sync()
    }

    /// Each write is on the other host's disk before it is acknowledged.
    pub fn is_peer_in_sync(self) -> bool {
        self.connection == ConnectionState::Connected && self.peer_disk == DiskState::UpToDate
    }

    /// Both copies are complete, and each has the role that it had before.
    pub fn is_in_sync_with_roles_of(self, before: Self) -> bool {
        self.is_in_sync()
            && before.is_in_sync()
            && (self.is_primary, self.peer_is_primary) == (before.is_primary, before.peer_is_primary)
    }

    /// Reads and writes would fail without the connection.
    pub fn depends_on_peer(self) -> bool {
        self.disk <= DiskState::Inconsistent && self.is_peer_in_sync()
    }
}

/// Why the state of DRBD is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrbdStateError {
    /// The module is not loaded. Unlike the other errors, this proves that no volume is primary.
    NotLoaded,
    /// `/proc/drbd` cannot be read or understood, for this reason.
    Unreadable(String),
    /// The module has this version.
    Unsupported(String),
}

impl fmt::Display for DrbdStateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLoaded => f.write_str(
                "the kernel module of DRBD is not loaded. Run `modprobe drbd`. If this kernel has no such module, install it or boot the previous kernel",
            ),
            Self::Unreadable(why) => write!(f, "cannot read the state of DRBD from {PROC}/drbd: {why}"),
            Self::Unsupported(version) => write!(
                f,
                "Palisade supports DRBD 8.4, which is part of Linux, and this host has another module (version: {version}). Remove the package of that module, such as drbd-dkms, or use shared storage"
            ),
        }
    }
}

impl From<DrbdStateError> for String {
    fn from(error: DrbdStateError) -> Self {
        error.to_string()
    }
}

/// Whether Palisade supports the module of this version.
///
/// # Errors
/// It does not.
pub fn check_version(version: &str) -> Result<(), DrbdStateError> {
    if version.starts_with(VERSION) {
        Ok(())
    } else {
        Err(DrbdStateError::Unsupported(version.trim().to_owned()))
    }
}

/// All volumes of this host at one moment, by the numbers of their devices. A device that is not configured has no state.
#[derive(Debug)]
pub struct VolumeStates(BTreeMap<u32, Option<ResourceState>>);

impl VolumeStates {
    /// The present state.
    ///
    /// # Errors
    /// The supported module is not loaded, or its state cannot be read.
    pub fn read() -> Result<Self, DrbdStateError> {
        Self::read_in(Path::new(PROC))
    }

    fn read_in(proc: &Path) -> Result<Self, DrbdStateError> {
        match fs::read_to_string(proc.join("drbd")) {
            Ok(text) => Self::parse(&text),
            // The file is also missing if /proc is not mounted, or shows only processes. Every kernel has /proc/version.
            Err(error) if error.kind() == io::ErrorKind::NotFound && proc.join("version").exists() => {
                Err(DrbdStateError::NotLoaded)
            }
            Err(error) => Err(DrbdStateError::Unreadable(error.to_string())),
        }
    }

    /// The state in a text that the kernel has given.
    ///
    /// # Errors
    /// The text comes from another module, or has a device whose state cannot be parsed.
    pub fn parse(text: &str) -> Result<Self, DrbdStateError> {
        check_version(text.lines().next().unwrap_or_default().trim_start_matches("version: "))?;
        let mut volumes = BTreeMap::new();
        for (line, counters) in text.lines().zip(text.lines().skip(1).chain([""])) {
            let Some((minor, connection)) = line.split_once(": cs:") else { continue };
            let state = volume(line, counters);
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

    /// The numbers of the devices that exist.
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

    /// The state of these volumes together. `None`: one of them is not configured.
    #[must_use]
    pub fn combined_state(&self, minors: &[u32]) -> Option<ResourceState> {
        let mut all: Option<ResourceState> = None;
        for minor in minors {
            let volume = (*self.0.get(minor)?)?;
            all = Some(all.map_or(volume, |all| ResourceState {
                connection: all.connection.min(volume.connection),
                is_primary: all.is_primary || volume.is_primary,
                peer_is_primary: all.peer_is_primary || volume.peer_is_primary,
                disk: all.disk.min(volume.disk),
                peer_disk: all.peer_disk.min(volume.peer_disk),
                is_io_frozen: all.is_io_frozen || volume.is_io_frozen,
                awaits_peer: all.awaits_peer || volume.awaits_peer,
                awaits_disk: all.awaits_disk || volume.awaits_disk,
                is_verifying: all.is_verifying || volume.is_verifying,
                is_connected_and_idle: all.is_connected_and_idle && volume.is_connected_and_idle,
                is_diskless: all.is_diskless || volume.is_diskless,
                progress_kib: all.progress_kib + volume.progress_kib,
                out_of_sync_kib: all.out_of_sync_kib + volume.out_of_sync_kib,
            }));
        }
        all
    }
}

/// Reads two lines, such as ` 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----` with its counters.
fn volume(state: &str, counters: &str) -> Option<ResourceState> {
    let field = |line: &'_ str, name: &str| {
        line.split_whitespace().find_map(|word| word.strip_prefix(name)).map(str::to_owned)
    };
    let pair = |name: &str| {
        let both = field(state, name)?;
        both.split_once('/').map(|(own, peer)| (own.to_owned(), peer.to_owned()))
    };
    let count = |name: &str| field(counters, name).and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
    // An unconfigured minor has no roles.
    let ((role, peer_role), (disk, peer_disk)) = (pair("ro:")?, pair("ds:")?);
    Some(ResourceState {
        connection: match field(state, "cs:")?.as_str() {
            "StandAlone" => ConnectionState::StandAlone,
            "Disconnecting" | "Unconnected" | "Timeout" | "BrokenPipe" | "NetworkFailure"
            | "ProtocolError" | "TearDown" | "WFConnection" | "WFReportParams" => ConnectionState::Connecting,
            _ => ConnectionState::Connected,
        },
        is_primary: role == "Primary",
        peer_is_primary: peer_role == "Primary",
        disk: disk_state(&disk),
        peer_disk: disk_state(&peer_disk),
        is_io_frozen: state.split_whitespace().next_back().is_some_and(|flags| flags.starts_with('s')),
        awaits_peer: count("pe:") > 0,
        awaits_disk: count("lo:") > 0,
        is_verifying: field(state, "cs:")?.starts_with("Verify"),
        is_connected_and_idle: field(state, "cs:")? == "Connected",
        is_diskless: disk == "Diskless",
        progress_kib: count("ns:") + count("dw:"),
        out_of_sync_kib: count("oos:"),
    })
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

    const HEAD: &str = "version: 8.4.11 (api:1/proto:86-101)\nsrcversion: 38031647EEF756E2E7AF5CF \n";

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
    fn safe_1_a_device_in_an_unknown_format_is_not_taken_for_unconfigured() {
        let text = format!("{HEAD} 0: cs:Connected st:Primary/Secondary ds:UpToDate/UpToDate C r-----\n");
        assert!(matches!(VolumeStates::parse(&text), Err(DrbdStateError::Unreadable(_))));
    }

    #[test]
    fn the_worst_volume_counts() {
        let text = format!(
            "{HEAD} 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n    ns:4452 nr:0 dw:356 dr:4452 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x201: cs:SyncSource ro:Primary/Secondary ds:UpToDate/Inconsistent C r-----\n    ns:288 nr:0 dw:10 dr:0 al:0 bm:0 lo:0 pe:1 ua:0 ap:0 ep:1 wo:f oos:3808\n\
             \t[===================>] sync'ed:100.0% (3808/4096)K\n\tfinish: 0:00:09 speed: 288 (288) want: 640 K/sec\n\
             \x202: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:0 nr:0 dw:0 dr:0 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x2010: cs:Unconfigured\n"
        );
        let volumes = VolumeStates::parse(&text).unwrap();
        assert_eq!((volumes.minors().collect::<Vec<_>>(), volumes.has_primary()), (vec![0, 1, 2, 10], true));
        let of = |minors: &[u32]| volumes.combined_state(minors);
        let first = of(&[0]).unwrap();
        assert!(first.is_in_sync() && first.is_primary && !first.is_io_frozen && !first.awaits_peer);
        let both = of(&[0, 1]).unwrap();
        assert!(!both.is_in_sync() && both.awaits_peer);
        assert_eq!(
            (both.peer_disk, both.progress_kib, both.out_of_sync_kib),
            (DiskState::Inconsistent, 5106, 3808)
        );
        let lost = of(&[0, 2]).unwrap();
        assert_eq!((lost.connection, lost.peer_disk), (ConnectionState::Connecting, DiskState::Unknown));
        assert!(lost.is_io_frozen && !lost.is_in_sync());
        for minors in [&[10][..], &[0, 10], &[7], &[]] {
            assert_eq!(of(minors), None, "{minors:?}");
        }
        assert!(first.is_connected_and_idle && !both.is_connected_and_idle && !lost.is_connected_and_idle);
        assert!(matches!(
            VolumeStates::parse("version: 9.1.7 (api:2/proto:110-121)\n"),
            Err(DrbdStateError::Unsupported(_))
        ));
    }
}
