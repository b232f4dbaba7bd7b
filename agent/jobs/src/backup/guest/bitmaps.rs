//! Manages the libvirt checkpoints and QEMU dirty bitmaps on which virtnbdbackup's incremental backups rely.
//!
//! A *chain* is a full backup and its incremental backups. virtnbdbackup uses the same checkpoint names in
//! every chain, so the name of a bitmap does not show which backup it tracks changes from. After each backup,
//! Palisade therefore adds a *mark*: a copy of the newest bitmap that is named after the backup. QEMU keeps a
//! mark only in memory and only for the open image, so the mark disappears after a restart, migration,
//! snapshot, block copy or replacement of the disk.

use std::collections::{BTreeMap, BTreeSet};

use palisade_libvirt::backup_xml::{self, WritableDisk};
use serde::Deserialize;
use serde_json::{Value, json};

use super::virsh_for;
use crate::job::JobError;
use crate::run::JobRun;

/// The prefix of virtnbdbackup's checkpoints and their bitmaps.
const CHECKPOINT_PREFIX: &str = "virtnbdbackup";
const MARK_PREFIX: &str = "palisade:";

/// Returns the checkpoint name for the backup at position `number` in a chain. The full backup is number 0.
pub(crate) fn checkpoint_name(number: u32) -> String {
    format!("{CHECKPOINT_PREFIX}.{number}")
}

/// The state of a running guest at the time when it was read.
pub(crate) struct RunningGuest<'a> {
    name: &'a str,
    /// libvirt's domain id, which changes with each start.
    id: String,
    pub(crate) disks: Vec<WritableDisk>,
    /// The target names, such as `sda`, of the read-only disks.
    pub(crate) read_only_disks: Vec<String>,
    /// The size of each disk in bytes, by target name.
    pub(crate) disk_sizes: BTreeMap<String, u64>,
    checkpoints: BTreeSet<String>,
    nodes: Vec<BlockNode>,
}

/// A node of QEMU's block graph, as reported by `query-named-block-nodes`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct BlockNode {
    pub(super) node_name: String,
    /// Whether the node is read-only.
    ro: bool,
    image: Value,
    #[serde(default)]
    pub(super) dirty_bitmaps: Vec<Bitmap>,
}

#[derive(Deserialize)]
pub(super) struct Bitmap {
    #[serde(default)]
    pub(super) name: String,
    /// The number of dirty bytes.
    count: u64,
    granularity: u64,
    pub(super) recording: bool,
}

impl BlockNode {
    pub(super) fn read_all(guest: &str, run: &JobRun<'_>) -> Result<Vec<Self>, JobError> {
        let nodes = run_monitor_command(guest, "query-named-block-nodes", &json!({ "flat": true }), run)?;
        serde_json::from_value(nodes)
            .map_err(|error| format!("QEMU's list of the images of {guest} cannot be read: {error}").into())
    }

    /// Finds the top node of `disk`. Since version 10.1, libvirt opens a raw image without a format node.
    pub(super) fn find_for_disk<'a>(disk: &WritableDisk, nodes: &'a [Self]) -> Option<&'a Self> {
        let find_node =
            |kind| nodes.iter().find(|node| node.node_name == format!("libvirt-{}-{kind}", disk.index));
        find_node("format").or_else(|| find_node("storage"))
    }
}

impl<'a> RunningGuest<'a> {
    pub(crate) fn read(name: &'a str, run: &JobRun<'_>) -> Result<Self, JobError> {
        let query = |arguments: &[&str]| run.query(&mut virsh_for(name, arguments)?);
        let (disks, read_only) = backup_xml::file_disks_to_save(&query(&["dumpxml"])?)?;
        let nodes = BlockNode::read_all(name, run)?;
        let mut guest = Self {
            name,
            id: query(&["domid"])?,
            disks,
            read_only_disks: read_only,
            disk_sizes: BTreeMap::new(),
            checkpoints: query(&["checkpoint-list", "--name"])?
                .lines()
                .filter(|line| !line.is_empty())
                .map(str::to_owned)
                .collect(),
            nodes,
        };
        for disk in &guest.disks {
            let size = guest.node(disk).and_then(|node| node.image.get("virtual-size")?.as_u64());
            let size =
                size.ok_or_else(|| format!("QEMU does not report the size of disk {}", disk.target))?;
            guest.disk_sizes.insert(disk.target.clone(), size);
        }
        Ok(guest)
    }

    fn node(&self, disk: &WritableDisk) -> Option<&BlockNode> {
        BlockNode::find_for_disk(disk, &self.nodes)
    }

    fn bitmap(&self, disk: &WritableDisk, name: &str) -> Option<&Bitmap> {
        self.node(disk)?.dirty_bitmaps.iter().find(|bitmap| bitmap.name == name && bitmap.recording)
    }

    /// Whether `self` and `other` describe the same QEMU process with the same disks.
    pub(crate) fn has_same_process_and_disks(&self, other: &Self) -> bool {
        (&self.id, &self.disks, &self.disk_sizes) == (&other.id, &other.disks, &other.disk_sizes)
    }

    /// Returns the reason if virtnbdbackup cannot create a checkpoint. Every backup is then a full one.
    pub(crate) fn checkpoint_obstacle(&self) -> Option<String> {
        let supports_bitmaps = |disk: &WritableDisk| {
            let version = self.node(disk).and_then(|node| node.image.pointer("/format-specific/data/compat"));
            disk.format == "qcow2" && version.is_none_or(|version| version != "0.10")
        };
        if let Some(disk) = self.disks.iter().find(|disk| !supports_bitmaps(disk)) {
            return Some(format!("disk {} is not a qcow2 version 3 image", disk.target));
        }
        let foreign = self.checkpoints.iter().find(|name| !name.starts_with(CHECKPOINT_PREFIX))?;
        Some(format!("the VM has checkpoint {foreign}, which belongs to another program"))
    }

    /// Returns the id of the backup that the mark on the first disk is named after.
    pub(crate) fn marked_backup_id(&self) -> Option<&str> {
        self.node(self.disks.first()?)?
            .dirty_bitmaps
            .iter()
            .find_map(|bitmap| bitmap.name.strip_prefix(MARK_PREFIX))
    }

    /// Returns a lower bound for the changed bytes on each disk since backup `id`, which is at position
    /// `number` in its chain. Returns `None` if the guest's checkpoints do not track changes from that
    /// backup.
    pub(crate) fn changed_bytes_since(&self, id: &str, number: u32) -> Option<BTreeMap<String, u64>> {
        if !self.has_checkpoints_up_to(number) {
            return None;
        }
        let mut changed_bytes = BTreeMap::new();
        for disk in &self.disks {
            let mark = self.bitmap(disk, &format!("{MARK_PREFIX}{id}"))?;
            let bitmap = self.bitmap(disk, &checkpoint_name(number))?;
            // The counts differ if the checkpoint's bitmap was cleared or recreated.
            if mark.count != bitmap.count {
                return None;
            }
            // One block is subtracted to get a lower bound, because the last block of a disk may be shorter
            // than the others.
            changed_bytes.insert(disk.target.clone(), mark.count.saturating_sub(mark.granularity));
        }
        Some(changed_bytes)
    }

    fn has_checkpoints_up_to(&self, last: u32) -> bool {
        self.checkpoints.len() == last as usize + 1
            && (0..=last).all(|number| self.checkpoints.contains(&checkpoint_name(number)))
    }

    /// Adds a mark to each disk, which records that checkpoint `number` belongs to backup `id`.
    pub(crate) fn mark_backup(&self, id: &str, number: u32, run: &JobRun<'_>) -> Result<(), JobError> {
        let name = format!("{MARK_PREFIX}{id}");
        let mut actions = Vec::new();
        for disk in &self.disks {
            // Without a mark, the next backup is a full one.
            let Some((node, bitmap)) = self.node(disk).zip(self.bitmap(disk, &checkpoint_name(number)))
            else {
                return Ok(());
            };
            let add = json!({ "node": node.node_name, "name": name, "granularity": bitmap.granularity });
            let merge = json!({ "node": node.node_name, "target": name, "bitmaps": [bitmap.name] });
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
            actions.push(json!({ "type": "block-dirty-bitmap-merge", "data": merge }));
        }
        run_monitor_command(self.name, "transaction", &json!({ "actions": actions }), run).map(drop)
    }

    pub(crate) fn remove_marks(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.remove_bitmaps(MARK_PREFIX, run)
    }

    /// Removes virtnbdbackup's checkpoints and bitmaps. The bitmaps of an earlier chain stay in an image even
    /// after libvirt has forgotten their checkpoints, and would prevent a new chain.
    pub(crate) fn remove_checkpoints(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        for name in self.checkpoints.iter().filter(|name| name.starts_with(CHECKPOINT_PREFIX)) {
            run.query(&mut virsh_for(
                self.name,
                &["checkpoint-delete", "--metadata", "--checkpointname", name],
            )?)?;
        }
        self.remove_bitmaps(CHECKPOINT_PREFIX, run)
    }

    fn remove_bitmaps(&self, prefix: &str, run: &JobRun<'_>) -> Result<(), JobError> {
        for node in self.nodes.iter().filter(|node| !node.ro) {
            for bitmap in node.dirty_bitmaps.iter().filter(|bitmap| bitmap.name.starts_with(prefix)) {
                let arguments = json!({ "node": node.node_name, "name": bitmap.name });
                run_monitor_command(self.name, "block-dirty-bitmap-remove", &arguments, run)?;
            }
        }
        Ok(())
    }
}

pub(in crate::backup) fn run_monitor_command(
    name: &str,
    command: &str,
    arguments: &Value,
    run: &JobRun<'_>,
) -> Result<Value, JobError> {
    let command = json!({ "execute": command, "arguments": arguments }).to_string();
    let answer = run.query(&mut virsh_for(name, &["qemu-monitor-command", "--cmd", &command])?)?;
    let mut answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    let returned = answer.get_mut("return").map(Value::take);
    returned.ok_or_else(|| format!("QEMU replied {answer} to {command}").into())
}
