//! Estimates how much memory the guests that Palisade manages may use in total on this host.
//!
//! QEMU allocates a guest's memory only when the guest first touches it, so the kernel's figure for available
//! memory is too optimistic. Each unmanaged guest is therefore charged with its full configured size. Memory
//! that managed guests already use is added back, because the agent accounts for those guests itself.

use std::fs;
use std::path::Path;

use palisade_client::inventory::{ZFS_ARC_STATS_PATH, reclaimable_zfs_cache};
use palisade_libvirt::{STATUS_FOLDER, trial_start};
use palisade_os::file;

/// A sixteenth of the host's memory, up to this limit, is reserved for the host and for QEMU's overhead.
const MAX_HOST_RESERVE_BYTES: u64 = 1 << 30;

/// The memory of a running guest.
struct QemuProcess {
    is_managed: bool,
    configured_bytes: u64,
    resident_bytes: u64,
}

/// Returns the memory available to the guests whose libvirt name satisfies `is_managed`, or `None` if it
/// cannot be determined.
pub(crate) fn total_bytes_for_guests(is_managed: impl Fn(&str) -> bool) -> Option<u64> {
    let status_files = file::list(STATUS_FOLDER.as_ref()).ok()?;
    let processes: Vec<QemuProcess> =
        status_files.iter().filter_map(|path| read_process(path, &is_managed)).collect();
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    memory_budget(&read("/proc/meminfo"), &read(ZFS_ARC_STATS_PATH), &processes)
}

/// Returns `None` if `pid_file` is not a guest's PID file, or if the guest exits while it is being read.
fn read_process(pid_file: &Path, is_managed: impl Fn(&str) -> bool) -> Option<QemuProcess> {
    let name = pid_file.file_name()?.to_str()?.strip_suffix(".pid")?;
    if name == trial_start::DOMAIN_NAME {
        return None;
    }
    let pid = fs::read_to_string(pid_file).ok()?;
    let read_proc_file = |file| fs::read_to_string(format!("/proc/{}/{file}", pid.trim())).ok();
    let configured_bytes = configured_bytes(&read_proc_file("cmdline")?)?;
    let resident_bytes = parse_kib_field(&read_proc_file("status")?, "VmRSS:")?;
    Some(QemuProcess { is_managed: is_managed(name), configured_bytes, resident_bytes })
}

fn memory_budget(meminfo: &str, arcstats: &str, processes: &[QemuProcess]) -> Option<u64> {
    let total = parse_kib_field(meminfo, "MemTotal:")?;
    let available = parse_kib_field(meminfo, "MemAvailable:")?;
    let zfs_cache = reclaimable_zfs_cache(arcstats);
    let reserve = MAX_HOST_RESERVE_BYTES.min(total / 16);

    let mut used_by_managed = 0;
    let mut promised_to_unmanaged = 0;
    for process in processes {
        if process.is_managed {
            used_by_managed += process.resident_bytes.min(process.configured_bytes);
        } else {
            promised_to_unmanaged += process.configured_bytes.saturating_sub(process.resident_bytes);
        }
    }
    Some(
        (available + zfs_cache + used_by_managed)
            .saturating_sub(promised_to_unmanaged)
            .saturating_sub(reserve),
    )
}

/// Parses a line such as `MemTotal: 1024 kB` from a file in `/proc`, and returns the size in bytes.
fn parse_kib_field(text: &str, field: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(field))?;
    let kibibytes: u64 = line.split_whitespace().rev().find_map(|word| word.parse().ok())?;
    Some(kibibytes << 10)
}

/// Parses the memory size from QEMU's command line, where libvirt writes `-m MEBIBYTES` or
/// `-m size=KIBIBYTESk,...`. Returns `None` for a guest on huge pages, because those are already reserved.
fn configured_bytes(cmdline: &str) -> Option<u64> {
    let size = cmdline.split('\0').skip_while(|word| *word != "-m").nth(1)?.split(',').next()?;
    let bytes = match size.strip_prefix("size=").and_then(|size| size.strip_suffix('k')) {
        Some(kibibytes) => kibibytes.parse::<u64>().ok()? << 10,
        None => size.parse::<u64>().ok()? << 20,
    };
    if cmdline.contains("/hugepages") { None } else { Some(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_a_guest_has_not_touched_yet_is_not_free() {
        let meminfo = "MemTotal:       67108864 kB\nMemAvailable:   41943040 kB\n";
        let process =
            |is_managed| QemuProcess { is_managed, configured_bytes: 8 << 30, resident_bytes: 2 << 30 };
        assert_eq!(memory_budget(meminfo, "", &[]), Some(39 << 30));
        assert_eq!(
            memory_budget(meminfo, "", &[process(true)]),
            Some(41 << 30),
            "the agent counts its own guests in full"
        );
        assert_eq!(memory_budget(meminfo, "", &[process(false)]), Some(33 << 30));
        assert_eq!(memory_budget(meminfo, "c_min 4 1073741824\nsize 4 4294967296\n", &[]), Some(42 << 30));
        for (size, bytes) in
            [("32", Some(32 << 20)), ("size=1024k,slots=2", Some(1 << 20)), ("32\0/dev/hugepages/vm", None)]
        {
            assert_eq!(configured_bytes(&format!("qemu\0-m\0{size}\0")), bytes);
        }
    }
}
