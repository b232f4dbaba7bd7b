//! The DRBD resource of a pair: its disks, its primary, and the records on it.

use std::fs::File;

use serde_json::json;

use crate::guests::checks::expect;
use crate::guests::checks::pair::{HOSTS, LIMIT, Load, Pair, are_all_in};
use crate::guests::{Hardware, scripts};
use crate::lab::trouble::{Context, Result, Trouble};
use crate::lab::{Binaries, shell, wait};

/// Of the disk that DRBD keeps, with DRBD's own data.
const BYTES: u64 = 4 << 20;
const RESOURCE: &str = "resource shop {
    disk { fencing resource-and-stonith; c-min-rate 30M; }
    handlers { fence-peer \"/opt/palisade drbd-fence-peer\"; }
    net { verify-alg crc32c; }
    device /dev/drbd0 minor 0;
    disk /dev/vda;
    meta-disk internal;
    on a { address 10.77.1.1:7789; }
    on b { address 10.77.1.2:7789; }
}
";
/// The register beside this host's copy names both hosts: one life wrote it, and two are complete.
const BOTH_COMPLETE: &str =
    "[ $(cat /var/lib/palisade/copies/drbd-shop-*/palisade-copy.json | grep -o '\"life\"' | wc -l) -eq 3 ]";
/// Of the backup, only `scrub` is used.
pub(in crate::guests::checks) const WORKLOAD: &str = r#"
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
pub(super) const IS_PRIMARY: &str = "grep -qE '^ *(0|101): .* ro:Primary/' /proc/drbd";
/// The standby itself has to know it, or it could not take over.
const KNOWS_BOTH_COMPLETE: &str =
    "[ $(palisade copy list shop --json | grep -o '\"complete\":true' | wc -l) -eq 2 ]";

impl Pair<'_> {
    /// Switches both hosts on for the first time, with [`Load::Records`].
    pub(in crate::guests::checks) fn create_resource(&mut self) -> Result<()> {
        for (id, name) in HOSTS.iter().enumerate() {
            self.replace_disk(id)?;
            let own = self.rack.dir().join(format!("own-{name}"));
            shell::run("mkfs.ext4", &["-q", &own.display().to_string(), "64M"])?;
            self.switch_on(id)?;
        }
        // As the manual says.
        for id in 0..HOSTS.len() {
            self.guest(id)?
                .run("export PATH=/sbin:$PATH; drbdadm create-md --force shop && drbdadm up shop")?;
        }
        self.wait(0, "grep -q cs:Connected /proc/drbd")?;
        (0..HOSTS.len()).try_for_each(|id| self.start_agent(id))?;
        // Refused until both hosts tell that they have no copy.
        self.wait(0, "PATH=/sbin:$PATH palisade copy origin shop")
    }

    /// Each request to the disk below DRBD fails, until the host is switched on again.
    pub(super) fn fail_disk(&mut self, id: usize) -> Result<()> {
        let order = json!({ "command-line": "drive_del data" });
        self.guest(id)?.qmp().order("human-monitor-command", &order).map(drop)
    }

    /// The disk below DRBD reads and writes only so many bytes in a second. 0: any number.
    pub(super) fn limit_disk(&mut self, id: usize, reads: u64, writes: u64) -> Result<()> {
        let limits = json!({ "device": "data", "bps": 0, "bps_rd": reads, "bps_wr": writes, "iops": 0, "iops_rd": 0, "iops_wr": 0 });
        self.guest(id)?.qmp().order("block_set_io_throttle", &limits).map(drop)
    }

    /// Gives a host that is off an empty disk.
    pub(super) fn replace_disk(&self, id: usize) -> Result<()> {
        let disk = self.rack.dir().join(format!("data-{}", HOSTS.get(id).during("a name")?));
        File::create(&disk).and_then(|file| file.set_len(BYTES)).during(disk.display())
    }

    /// Brings both hosts back until both copies have every write. Returns the primary.
    pub(super) fn repair(&mut self) -> Result<usize> {
        let primary = self.on_primary(true, |pair, primary| {
            pair.guest(primary)?.wait_for(LIMIT / 12, BOTH_COMPLETE)?;
            pair.guest(1 - primary)?.run(KNOWS_BOTH_COMPLETE).map(|_| primary)
        })?;
        self.goes_on().map(|()| primary)
    }

    /// Waits until there is a primary and `ask` succeeds with it. A host may still be fenced for the last fault, so it may go away meanwhile.
    fn on_primary<T>(
        &mut self,
        brings_back: bool,
        mut ask: impl FnMut(&mut Self, usize) -> Result<T>,
    ) -> Result<T> {
        let mut answer = Err(Trouble::new("nobody was asked"));
        wait::until_slow(wait::deadline(LIMIT * 2), || {
            let back = (0..HOSTS.len()).filter(|_| brings_back).try_for_each(|id| self.bring_back(id));
            let primaries = self.primaries();
            answer = back.and_then(|()| match primaries.as_slice() {
                [primary] => ask(self, *primary),
                _ => Err(Trouble::new(format!("{} hosts are primary", primaries.len()))),
            });
            // Only a guest may have two, while it migrates.
            answer.is_ok() || (primaries.len() > 1 && self.load == Load::Records)
        });
        answer.map_err(|trouble| self.with_story(&trouble))
    }

    /// The hosts on which the resource is primary.
    pub(super) fn primaries(&mut self) -> Vec<usize> {
        (0..HOSTS.len())
            .filter(|id| self.guest(*id).and_then(|guest| guest.run(IS_PRIMARY)).is_ok())
            .collect()
    }

    /// Runs one line of shell on the primary.
    pub(super) fn ask_primary(&mut self, command: &str) -> Result<String> {
        self.on_primary(false, |pair, primary| pair.guest(primary)?.run(command))
    }

    /// Two primaries would write different records with one number, so one of them would be missing. Returns the number of records.
    pub(super) fn has_all(&mut self) -> Result<usize> {
        self.has_no_twin()?;
        let records = self.ask_primary(&format!("records read && {IS_PRIMARY}"))?;
        let acknowledged = self.acknowledged();
        are_all_in(&acknowledged, &records).map(|()| acknowledged.len())
    }

    /// Gives a host the disks and the configuration of all resources.
    pub(in crate::guests::checks) fn configure(&mut self, id: usize) -> Result<()> {
        let command = format!("resources {}", self.resources);
        self.guest(id)?
            .call_within(LIMIT, &command)
            .and_then(|done| expect(done.code == Some(0), || done.text))
    }
}

/// The programs and the resource for [`Load::Records`].
pub(in crate::guests::checks) fn equip(hardware: &mut Hardware) -> Result<()> {
    let programs = Binaries::beside()?;
    let files = &mut hardware.files;
    files
        .program(&programs.palisade, "/opt/palisade")?
        .program(&programs.agent(), "/opt/palisade-agent")?
        .program(&programs.palisade.with_file_name("palisade-jobs"), "/opt/palisade-jobs")?;
    let tools = crate::kept().join("guests/drbd-utils");
    for tool in
        ["sbin/drbdadm", "sbin/drbdsetup", "sbin/drbdmeta", "lib/drbd/drbdadm-84", "lib/drbd/drbdsetup-84"]
    {
        files.program(&tools.join(tool), &format!("/{tool}"))?;
    }
    for script in ["records", "resources"] {
        files.copy(&scripts().join(script), &format!("/opt/{script}"))?;
    }
    files.write("/etc/drbd.conf", format!("global {{ usage-count no; }}\n{RESOURCE}").as_bytes(), 0o644)?;
    Ok(())
}
