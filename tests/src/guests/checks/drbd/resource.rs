//! Sets up the DRBD resource of a [`HostPair`], injects disk faults, finds the primary, and verifies the
//! records that the workload has written.

use std::fs::File;

use serde_json::json;

use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload, TIMEOUT, check_all_present};
use crate::guests::{GuestHardware, scripts_dir};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Binaries, shell, wait};

/// The size of the backing disk, including DRBD's metadata.
const DISK_BYTES: u64 = 4 << 20;
const RESOURCE_CONFIG: &str = "resource shop {
    disk { fencing resource-and-stonith; c-min-rate 30M; }
    handlers { fence-peer \"/opt/palisade drbd-fence-peer\"; }
    net { verify-alg crc32c; }
    volume 0 { device /dev/drbd0 minor 0; disk /dev/vda; meta-disk internal; }
    on a { address 10.77.1.1:7789; }
    on b { address 10.77.1.2:7789; }
}
";
/// Succeeds if this host's replica state file lists both replicas as complete. The key `life` then occurs
/// three times: once for the file's author, and once for each complete replica.
const BOTH_COMPLETE_COMMAND: &str =
    "[ $(cat /var/lib/palisade/copies/drbd-shop-*/palisade-copy.json | grep -o '\"life\"' | wc -l) -eq 3 ]";
/// The workload's configuration. The backup section exists only to enable `scrub`, which compares the
/// replicas.
pub(in crate::guests::checks) const WORKLOAD_CONFIG: &str = r#"
[[workload]]
id = 1
name = "shop"
hosts = ["a", "b"]
parts = [
  { drbd = "shop" },
  { command = { start = ["/opt/records", "start"], stop = ["/opt/records", "stop"], status = ["/opt/records", "status"] } },
]

[[backup]]
name = "shop"
workload = "shop"
command = { repository = "/mnt", paths = ["/srv"], save = ["/bin/false"], list = ["/bin/false"], restore = ["/bin/false"] }
scrub = { every = "7d" }
"#;
pub(super) const IS_PRIMARY_COMMAND: &str = "grep -qE '^ *(0|101): .* ro:Primary/' /proc/drbd";
/// Succeeds if this host lists both replicas as complete. A standby takes over only if it lists its own
/// replica as complete.
const LISTS_BOTH_COMPLETE_COMMAND: &str =
    "[ $(palisade copy list shop --json | grep -o '\"complete\":true' | wc -l) -eq 2 ]";

impl HostPair<'_> {
    /// Switches both hosts on for the first time, with [`PairWorkload::RecordScript`].
    pub(in crate::guests::checks) fn create_resource(&mut self) -> Result<()> {
        for (id, name) in HOSTS.iter().enumerate() {
            self.replace_disk(id)?;
            let system_disk = self.rack.dir().join(format!("own-{name}"));
            shell::run("mkfs.ext4", &["-q", &system_disk.display().to_string(), "64M"])?;
            self.switch_on(id)?;
        }
        // These are the commands from the manual.
        for id in 0..HOSTS.len() {
            self.guest(id)?
                .run("export PATH=/sbin:$PATH; drbdadm create-md --force shop && drbdadm up shop")?;
        }
        self.wait_for(0, "grep -q cs:Connected /proc/drbd")?;
        (0..HOSTS.len()).try_for_each(|id| self.start_agent(id))?;
        // The command is refused until both hosts have reported that they have no replica yet.
        self.wait_for(0, "PATH=/sbin:$PATH palisade copy origin shop")
    }

    /// Makes every request to the backing disk fail until the host is power-cycled.
    pub(super) fn fail_disk(&mut self, id: usize) -> Result<()> {
        let arguments = json!({ "command-line": "drive_del data" });
        self.guest(id)?.qmp().execute("human-monitor-command", &arguments).map(drop)
    }

    /// Limits the backing disk to `reads` and `writes` bytes per second. As in QEMU, 0 means unlimited.
    pub(super) fn limit_disk(&mut self, id: usize, reads: u64, writes: u64) -> Result<()> {
        let limits = json!({ "device": "data", "bps": 0, "bps_rd": reads, "bps_wr": writes, "iops": 0, "iops_rd": 0, "iops_wr": 0 });
        self.guest(id)?.qmp().execute("block_set_io_throttle", &limits).map(drop)
    }

    /// Gives a host that is off an empty disk.
    pub(super) fn replace_disk(&self, id: usize) -> Result<()> {
        let disk = self.rack.dir().join(format!("data-{}", HOSTS.get(id).context("a name")?));
        File::create(&disk).and_then(|file| file.set_len(DISK_BYTES)).context(disk.display())
    }

    /// Boots or reconnects both hosts, and waits until both replicas are complete. Returns the primary.
    pub(super) fn repair(&mut self) -> Result<usize> {
        let primary = self.on_primary(true, |pair, primary| {
            pair.guest(primary)?.wait_for(TIMEOUT / 12, BOTH_COMPLETE_COMMAND)?;
            pair.guest(1 - primary)?.run(LISTS_BOTH_COMPLETE_COMMAND).map(|_| primary)
        })?;
        self.await_new_writes().map(|()| primary)
    }

    /// Retries until there is exactly one primary and `query` succeeds on it. Retries are needed because a
    /// host may still be fenced for the previous fault. With `should_bring_online`, each attempt first
    /// reconnects or boots both hosts.
    fn on_primary<T>(
        &mut self,
        should_bring_online: bool,
        mut query: impl FnMut(&mut Self, usize) -> Result<T>,
    ) -> Result<T> {
        let mut answer = Err(LabError::new("nobody was asked"));
        wait::poll_slowly(wait::deadline(TIMEOUT * 2), || {
            let online_result =
                (0..HOSTS.len()).filter(|_| should_bring_online).try_for_each(|id| self.bring_online(id));
            let primaries = self.primaries();
            answer = online_result.and_then(|()| match primaries.as_slice() {
                [primary] => query(self, *primary),
                _ => Err(LabError::new(format!("{} hosts are primary", primaries.len()))),
            });
            // Two primaries are allowed only while a guest migrates. With `PairWorkload::RecordScript` there
            // is no guest, so stop polling and fail.
            answer.is_ok() || (primaries.len() > 1 && self.workload == PairWorkload::RecordScript)
        });
        answer.map_err(|error| self.with_diagnostics(&error))
    }

    /// The hosts on which the resource is primary.
    pub(super) fn primaries(&mut self) -> Vec<usize> {
        (0..HOSTS.len())
            .filter(|id| self.guest(*id).and_then(|guest| guest.run(IS_PRIMARY_COMMAND)).is_ok())
            .collect()
    }

    /// Runs one line of shell on the primary.
    pub(super) fn run_on_primary(&mut self, command: &str) -> Result<String> {
        self.on_primary(false, |pair, primary| pair.guest(primary)?.run(command))
    }

    /// Checks that every acknowledged record is on the disk, and returns their number. This also detects two
    /// primaries: they would write different records with the same number, and one record would be lost.
    pub(super) fn check_all_records(&mut self) -> Result<usize> {
        self.check_no_split_brain()?;
        let records = self.run_on_primary(&format!("records read && {IS_PRIMARY_COMMAND}"))?;
        let acknowledged = self.acknowledged_writes();
        check_all_present(&acknowledged, &records).map(|()| acknowledged.len())
    }

    /// Gives a host the disks and the configuration of all resources.
    pub(in crate::guests::checks) fn configure(&mut self, id: usize) -> Result<()> {
        let command = format!("resources {}", self.resource_count);
        self.guest(id)?
            .try_run_within(TIMEOUT, &command)
            .and_then(|done| ensure(done.exit_code == Some(0), || done.text))
    }
}

/// Adds the programs and the DRBD configuration for [`PairWorkload::RecordScript`].
pub(in crate::guests::checks) fn add_to_hardware(hardware: &mut GuestHardware) -> Result<()> {
    let programs = Binaries::find()?;
    let files = &mut hardware.files;
    files
        .add_program(&programs.palisade, "/opt/palisade")?
        .add_program(&programs.agent(), "/opt/palisade-agent")?
        .add_program(&programs.palisade.with_file_name("palisade-jobs"), "/opt/palisade-jobs")?;
    let tools = crate::persistent_dir().join("guests/drbd-utils");
    for tool in
        ["sbin/drbdadm", "sbin/drbdsetup", "sbin/drbdmeta", "lib/drbd/drbdadm-84", "lib/drbd/drbdsetup-84"]
    {
        files.add_program(&tools.join(tool), &format!("/{tool}"))?;
    }
    for script in ["records", "resources"] {
        files.add_file(&scripts_dir().join(script), &format!("/opt/{script}"))?;
    }
    files.add_content(
        "/etc/drbd.conf",
        format!("global {{ usage-count no; }}\n{RESOURCE_CONFIG}").as_bytes(),
        0o644,
    )?;
    Ok(())
}
