//! How much memory the guests of Palisade may use together on this host.
//!
//! A guest takes its memory bit by bit, so what is free now says little. Every running guest counts with all that it may still take.

use std::fs;

use palisade_client::inventory::{ZFS_ARC_STATS_PATH, reclaimable_zfs_cache};
use palisade_libvirt::{STATUS_FOLDER, trial_start};
use palisade_os::file;

/// The host keeps a sixteenth of its memory for itself and for QEMU's own needs, but at most this much.
const RESERVE_MAX: u64 = 1 << 30;

/// A running guest, in bytes.
struct Process {
    is_ours: bool,
    configured: u64,
    resident: u64,
}

/// `None`: the kernel does not tell.
pub(crate) fn total_bytes_for_guests(is_ours: impl Fn(&str) -> bool) -> Option<u64> {
    let processes = file::list(STATUS_FOLDER.as_ref()).ok()?.into_iter().filter_map(|path| {
        let file = path.file_name()?.to_str()?;
        // A guest may end at any of these readings.
        let (name, pid) = (
            file.strip_suffix(".pid").filter(|name| *name != trial_start::DOMAIN_NAME)?,
            fs::read_to_string(&path).ok()?,
        );
        let of_process = |file| fs::read_to_string(format!("/proc/{}/{file}", pid.trim())).ok();
        let (configured, resident) =
            (configured(&of_process("cmdline")?)?, number(&of_process("status")?, "VmRSS:")? << 10);
        Some(Process { is_ours: is_ours(name), configured, resident })
    });
    let processes: Vec<Process> = processes.collect();
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    left(&read("/proc/meminfo"), &read(ZFS_ARC_STATS_PATH), &processes)
}

fn left(meminfo: &str, arcstats: &str, processes: &[Process]) -> Option<u64> {
    let (total, available) = (number(meminfo, "MemTotal:")? << 10, number(meminfo, "MemAvailable:")? << 10);
    let cache = reclaimable_zfs_cache(arcstats);
    let (ours, others): (Vec<_>, Vec<_>) = processes.iter().partition(|process| process.is_ours);
    let used: u64 = ours.iter().map(|process| process.resident.min(process.configured)).sum();
    let promised: u64 =
        others.iter().map(|process| process.configured.saturating_sub(process.resident)).sum();
    Some((available + cache + used).saturating_sub(promised).saturating_sub(RESERVE_MAX.min(total / 16)))
}

/// The last number in the line that begins with this word.
fn number(text: &str, word: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(word))?;
    line.split_whitespace().rev().find_map(|word| word.parse().ok())
}

/// libvirt gives QEMU `-m MEBIBYTES`, or `-m size=KIBIBYTESk,...`. `None` for huge pages, which are reserved already.
fn configured(cmdline: &str) -> Option<u64> {
    let size = cmdline.split('\0').skip_while(|word| *word != "-m").nth(1)?.split(',').next()?;
    let bytes = match size.strip_prefix("size=").and_then(|size| size.strip_suffix('k')) {
        Some(kibibytes) => kibibytes.parse::<u64>().ok()? << 10,
        None => size.parse::<u64>().ok()? << 20,
    };
    (!cmdline.contains("/hugepages")).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_a_guest_has_not_touched_yet_is_not_free() {
        let meminfo = "MemTotal:       67108864 kB\nMemAvailable:   41943040 kB\n";
        let process = |is_ours| Process { is_ours, configured: 8 << 30, resident: 2 << 30 };
        assert_eq!(left(meminfo, "", &[]), Some(39 << 30));
        assert_eq!(
            left(meminfo, "", &[process(true)]),
            Some(41 << 30),
            "the agent counts its own guests in full"
        );
        assert_eq!(left(meminfo, "", &[process(false)]), Some(33 << 30));
        assert_eq!(left(meminfo, "c_min 4 1073741824\nsize 4 4294967296\n", &[]), Some(42 << 30));
        for (size, bytes) in
            [("32", Some(32 << 20)), ("size=1024k,slots=2", Some(1 << 20)), ("32\0/dev/hugepages/vm", None)]
        {
            assert_eq!(configured(&format!("qemu\0-m\0{size}\0")), bytes);
        }
    }
}
