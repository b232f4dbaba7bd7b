//! The state of a resource, as the kernel shows it in `/proc/drbd`. Reading this file costs less than a program, and always gives the present
//! state.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use palisade_os::program::{self, TimeLimit};

const PROC: &str = "/proc/drbd";
/// DRBD 9 is another module, which is not part of Linux and shows its state elsewhere.
const VERSION: &str = "version: 8.4.";

/// The worst state first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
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
    UpToDate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Connection {
    /// DRBD does not try to reach the other host.
    StandAlone,
    /// DRBD tries to reach the other host.
    Connecting,
    Connected,
}

/// All volumes of one resource together: the worst state counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub(super) connection: Connection,
    pub(super) is_primary: bool,
    pub(super) peer_is_primary: bool,
    pub(super) disk: Disk,
    pub(super) peer_disk: Disk,
    /// Reads and writes wait, because the other host is lost and `fence-peer` has not succeeded.
    pub(super) is_frozen: bool,
    /// A request waits for the other host.
    pub(super) is_unanswered: bool,
    /// A request waits for this host's disk.
    pub(super) awaits_disk: bool,
    /// The disks are being compared.
    pub(super) is_verifying: bool,
    /// KiB that were sent and written since the start of the resource.
    pub(super) progress: u64,
    /// KiB that the other host lacks.
    pub(super) behind: u64,
}

impl State {
    /// Each write is on both disks before it is acknowledged.
    pub(super) fn is_complete(&self) -> bool {
        self.disk == Disk::UpToDate && self.peer_has_all()
    }

    /// Each write is on the other host's disk before it is acknowledged.
    pub(super) fn peer_has_all(self) -> bool {
        self.connection == Connection::Connected && self.peer_disk == Disk::UpToDate
    }

    /// Both copies are complete, and each has the role that it had before.
    pub(super) fn is_as_complete_as(self, before: Self) -> bool {
        self.is_complete()
            && before.is_complete()
            && (self.is_primary, self.peer_is_primary) == (before.is_primary, before.peer_is_primary)
    }

    /// Reads and writes would fail without the connection.
    pub(super) fn depends_on_peer(self) -> bool {
        self.disk <= Disk::Inconsistent && self.peer_has_all()
    }
}

/// The states of all volumes by their numbers.
type Volumes = BTreeMap<u32, State>;

/// The present state. `None` if the resource has not been brought up.
pub(super) fn read(minors: &[u32]) -> Result<Option<State>, String> {
    read_since(minors, Instant::now()).map(|(_, state)| state)
}

/// The state at some time from `since` on, and that time. The file has all resources of the host, so they share their readings.
pub(super) fn read_since(minors: &[u32], since: Instant) -> Result<(Instant, Option<State>), String> {
    static LAST: Mutex<Option<(Instant, Volumes)>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let (at, volumes) = match &mut *last {
        Some(reading) if reading.0 >= since => reading,
        old => old.insert((Instant::now(), read_all()?)),
    };
    Ok((*at, together(volumes, minors)))
}

fn read_all() -> Result<Volumes, String> {
    let text = fs::read_to_string(PROC).map_err(|_| {
        "the kernel module of DRBD is not loaded. Run `modprobe drbd`. If this kernel has no such module, install it or boot the previous kernel"
            .to_owned()
    })?;
    parse(&text)
}

/// Whether any resource of this host is primary.
pub(super) fn has_primary() -> bool {
    fs::read_to_string(PROC).is_ok_and(|text| text.contains(" ro:Primary/"))
}

/// Whether a program waits for a write to this device. The file has the numbers of reads and of writes.
pub(super) fn is_writing(minor: u32) -> bool {
    let requests = fs::read_to_string(format!("/sys/block/drbd{minor}/inflight")).unwrap_or_default();
    requests.split_whitespace().nth(1) != Some("0")
}

/// Whether the module is the supported one: the loaded module, or else the one that `modprobe` would load.
pub(super) fn check_module() -> Result<(), String> {
    let installed = || {
        let said =
            program::output(Command::new("modinfo").args(["--field=version", "drbd"]), TimeLimit::QUESTION);
        said.ok().filter(|said| !said.stdout.is_empty()).map(|said| format!("version: {}", said.stdout))
    };
    fs::read_to_string(PROC).ok().or_else(installed).map_or(Ok(()), |text| is_supported(&text))
}

fn is_supported(text: &str) -> Result<(), String> {
    let found = text.lines().next().unwrap_or_default();
    match found.starts_with(VERSION) {
        true => Ok(()),
        false => Err(format!(
            "Palisade supports DRBD 8.4, which is part of Linux, and this host has another module ({found}). Remove the package of that module, such as drbd-dkms, or use shared storage"
        )),
    }
}

fn parse(text: &str) -> Result<Volumes, String> {
    is_supported(text)?;
    let numbered = |(first, second): (&str, &str)| {
        Some((first.split_once(':')?.0.trim().parse().ok()?, volume(first, second)?))
    };
    Ok(text.lines().zip(text.lines().skip(1).chain([""])).filter_map(numbered).collect())
}

fn together(volumes: &Volumes, minors: &[u32]) -> Option<State> {
    let mut all: Option<State> = None;
    for minor in minors {
        let volume = *volumes.get(minor)?;
        all = Some(all.map_or(volume, |all| State {
            connection: all.connection.min(volume.connection),
            is_primary: all.is_primary || volume.is_primary,
            peer_is_primary: all.peer_is_primary || volume.peer_is_primary,
            disk: all.disk.min(volume.disk),
            peer_disk: all.peer_disk.min(volume.peer_disk),
            is_frozen: all.is_frozen || volume.is_frozen,
            is_unanswered: all.is_unanswered || volume.is_unanswered,
            awaits_disk: all.awaits_disk || volume.awaits_disk,
            is_verifying: all.is_verifying || volume.is_verifying,
            progress: all.progress + volume.progress,
            behind: all.behind + volume.behind,
        }));
    }
    all
}

/// Reads two lines, such as ` 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----` with its counters.
fn volume(state: &str, counters: &str) -> Option<State> {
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
    Some(State {
        connection: match field(state, "cs:")?.as_str() {
            "StandAlone" => Connection::StandAlone,
            "Disconnecting" | "Unconnected" | "Timeout" | "BrokenPipe" | "NetworkFailure"
            | "ProtocolError" | "TearDown" | "WFConnection" | "WFReportParams" => Connection::Connecting,
            _ => Connection::Connected,
        },
        is_primary: role == "Primary",
        peer_is_primary: peer_role == "Primary",
        disk: disk_state(&disk),
        peer_disk: disk_state(&peer_disk),
        is_frozen: state.split_whitespace().next_back().is_some_and(|flags| flags.starts_with('s')),
        is_unanswered: count("pe:") > 0,
        awaits_disk: count("lo:") > 0,
        is_verifying: field(state, "cs:")?.starts_with("Verify"),
        progress: count("ns:") + count("dw:"),
        behind: count("oos:"),
    })
}

fn disk_state(name: &str) -> Disk {
    match name {
        "UpToDate" => Disk::UpToDate,
        "Consistent" => Disk::Consistent,
        "DUnknown" => Disk::Unknown,
        "Outdated" => Disk::Outdated,
        "Inconsistent" => Disk::Inconsistent,
        _ => Disk::Absent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "version: 8.4.11 (api:1/proto:86-101)\nsrcversion: 38031647EEF756E2E7AF5CF \n";

    #[test]
    fn the_worst_volume_counts() {
        let text = format!(
            "{HEAD} 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n    ns:4452 nr:0 dw:356 dr:4452 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x201: cs:SyncSource ro:Primary/Secondary ds:UpToDate/Inconsistent C r-----\n    ns:288 nr:0 dw:10 dr:0 al:0 bm:0 lo:0 pe:1 ua:0 ap:0 ep:1 wo:f oos:3808\n\
             \t[===================>] sync'ed:100.0% (3808/4096)K\n\tfinish: 0:00:09 speed: 288 (288) want: 640 K/sec\n\
             \x202: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:0 nr:0 dw:0 dr:0 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:0\n\
             \x2010: cs:Unconfigured\n"
        );
        let of = |minors: &[u32]| together(&parse(&text).unwrap(), minors);
        let first = of(&[0]).unwrap();
        assert!(first.is_complete() && first.is_primary && !first.is_frozen && !first.is_unanswered);
        let both = of(&[0, 1]).unwrap();
        assert!(!both.is_complete() && both.is_unanswered);
        assert_eq!((both.peer_disk, both.progress, both.behind), (Disk::Inconsistent, 5106, 3808));
        let lost = of(&[0, 2]).unwrap();
        assert_eq!((lost.connection, lost.peer_disk), (Connection::Connecting, Disk::Unknown));
        assert!(lost.is_frozen && !lost.is_complete());
        for minors in [&[10][..], &[0, 10], &[7], &[]] {
            assert_eq!(of(minors), None, "{minors:?}");
        }
        assert!(parse("version: 9.1.7 (api:2/proto:110-121)\n").unwrap_err().contains("DRBD 8.4"));
    }
}
