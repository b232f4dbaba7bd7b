//! The checkpoints of a running guest, and QEMU's bitmaps of the blocks that have changed since each of them.
//!
//! virtnbdbackup gives the checkpoints of every chain the same names. So a name does not tell which backup a bitmap counts from. After each
//! backup, Palisade therefore adds a *mark*: a copy of the newest bitmap that has the name of the backup. QEMU keeps a mark only in memory, and
//! only for the open image. So the mark is gone after each start, migration, snapshot, block copy and exchange of the disk.

use std::collections::{BTreeMap, BTreeSet};

use palisade_libvirt::backup_xml::{self, WritableDisk};
use serde::Deserialize;
use serde_json::{Value, json};

use super::virsh_for;
use crate::job::JobError;
use crate::run::JobRun;

/// Begins the names of the tool's checkpoints, and of their bitmaps.
const CHECKPOINT: &str = "virtnbdbackup";
/// Begins the name of a mark.
const MARK: &str = "palisade:";

/// The name of the checkpoint that a backup of a chain makes. The full backup has the number 0.
pub(crate) fn checkpoint_name(number: u32) -> String {
    format!("{CHECKPOINT}.{number}")
}

/// A running guest, at one moment.
pub(crate) struct RunningGuest<'a> {
    name: &'a str,
    /// Another one after each start.
    id: String,
    pub(crate) disks: Vec<WritableDisk>,
    /// The targets of the disks that the guest only reads.
    pub(crate) read_only_disks: Vec<String>,
    /// The size of each disk, by its target.
    pub(crate) disk_sizes: BTreeMap<String, u64>,
    checkpoints: BTreeSet<String>,
    nodes: Vec<BlockNode>,
}

/// An open image of QEMU.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct BlockNode {
    pub(super) node_name: String,
    ro: bool,
    image: Value,
    #[serde(default)]
    pub(super) dirty_bitmaps: Vec<Bitmap>,
}

#[derive(Deserialize)]
pub(super) struct Bitmap {
    #[serde(default)]
    pub(super) name: String,
    /// The changed bytes.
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

    /// From version 10.1 on, libvirt opens a raw image without a node for its format.
    pub(super) fn find_for_disk<'a>(disk: &WritableDisk, all: &'a [Self]) -> Option<&'a Self> {
        let named = |kind| all.iter().find(|node| node.node_name == format!("libvirt-{}-{kind}", disk.index));
        named("format").or_else(|| named("storage"))
    }
}

impl<'a> RunningGuest<'a> {
    pub(crate) fn read(name: &'a str, run: &JobRun<'_>) -> Result<Self, JobError> {
        let ask = |words: &[&str]| run.query(&mut virsh_for(name, words)?);
        let (disks, read_only) = backup_xml::file_disks_to_save(&ask(&["dumpxml"])?)?;
        let nodes = BlockNode::read_all(name, run)?;
        let mut guest = Self {
            name,
            id: ask(&["domid"])?,
            disks,
            read_only_disks: read_only,
            disk_sizes: BTreeMap::new(),
            checkpoints: ask(&["checkpoint-list", "--name"])?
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

    /// Whether both are the same process with the same disks.
    pub(crate) fn has_same_process_and_disks(&self, other: &Self) -> bool {
        (&self.id, &self.disks, &self.disk_sizes) == (&other.id, &other.disks, &other.disk_sizes)
    }

    /// Why virtnbdbackup cannot make a checkpoint, so that each backup is a full one.
    pub(crate) fn checkpoint_obstacle(&self) -> Option<String> {
        let holds_bitmaps = |disk: &WritableDisk| {
            let version = self.node(disk).and_then(|node| node.image.pointer("/format-specific/data/compat"));
            disk.format == "qcow2" && version.is_none_or(|version| version != "0.10")
        };
        if let Some(disk) = self.disks.iter().find(|disk| !holds_bitmaps(disk)) {
            return Some(format!("disk {} is not a qcow2 image of version 3", disk.target));
        }
        let foreign = self.checkpoints.iter().find(|name| !name.starts_with(CHECKPOINT))?;
        Some(format!("the guest has the checkpoint {foreign} of another program"))
    }

    /// The backup that the mark of the first disk names.
    pub(crate) fn marked_backup_id(&self) -> Option<&str> {
        self.node(self.disks.first()?)?.dirty_bitmaps.iter().find_map(|bitmap| bitmap.name.strip_prefix(MARK))
    }

    /// At least so many bytes of each disk have changed since a backup. `None`: the guest's checkpoints do not count from this backup.
    pub(crate) fn changed_bytes_since(&self, id: &str, number: u32) -> Option<BTreeMap<String, u64>> {
        let changed = |disk: &WritableDisk| {
            let (mark, bitmap) =
                (self.bitmap(disk, &format!("{MARK}{id}"))?, self.bitmap(disk, &checkpoint_name(number))?);
            // A bitmap that was cleared or made anew has fewer blocks. The last block of a disk may be shorter.
            let least = mark.count.saturating_sub(mark.granularity);
            (mark.count == bitmap.count).then(|| (disk.target.clone(), least))
        };
        self.has_checkpoints(number).then(|| self.disks.iter().map(changed).collect())?
    }

    fn has_checkpoints(&self, last: u32) -> bool {
        self.checkpoints.len() == last as usize + 1
            && (0..=last).all(|one| self.checkpoints.contains(&checkpoint_name(one)))
    }

    /// Notes that the newest checkpoint is that of this backup.
    pub(crate) fn mark_backup(&self, id: &str, number: u32, run: &JobRun<'_>) -> Result<(), JobError> {
        let (name, mut actions) = (format!("{MARK}{id}"), Vec::new());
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
        self.remove_bitmaps(MARK, run)
    }

    /// The bitmaps of an earlier chain stay in an image when libvirt has long forgotten their checkpoints, and would prevent a new chain.
    pub(crate) fn remove_checkpoints(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        for name in self.checkpoints.iter().filter(|name| name.starts_with(CHECKPOINT)) {
            run.query(&mut virsh_for(
                self.name,
                &["checkpoint-delete", "--metadata", "--checkpointname", name],
            )?)?;
        }
        self.remove_bitmaps(CHECKPOINT, run)
    }

    fn remove_bitmaps(&self, begin: &str, run: &JobRun<'_>) -> Result<(), JobError> {
        for node in self.nodes.iter().filter(|node| !node.ro) {
            for bitmap in node.dirty_bitmaps.iter().filter(|bitmap| bitmap.name.starts_with(begin)) {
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
    returned.ok_or_else(|| format!("QEMU has answered {answer} to {command}").into())
}
