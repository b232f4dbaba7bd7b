//! virtnbdbackup, as Palisade calls it; seen with version 1.9.15. It saves the disks of a running guest into a folder: once in full, and then
//! only the changed blocks. `chains` says how the repository is laid out.

mod chains;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use palisade_client::jobs::Moment;
use palisade_core::config::Repository;
use serde_json::{Value, json};

use super::{Fetch, Fetched, Identity, Saved, Snapshot, Tool, needs_full};
use crate::backup::guest::{self, Disk, virsh};
use crate::backup::{BackupHere, prove, restore, save};
use crate::disks::bytes_in;
use crate::job::Stopped;
use crate::leftovers::{self, Leftover};
use crate::program::Ended;
use crate::run::Run;
use crate::{at, time};
use chains::{Chains, Point};

/// Begins the names of the tool's checkpoints, and of their bitmaps in an image.
const CHECKPOINT: &str = "virtnbdbackup";
/// In a chain: the process of the guest that has made its last backup. The file is missing while a backup runs, and after a failed one.
const GUEST: &str = "palisade-guest";

pub(super) struct VirtNbdBackup<'a> {
    pub(super) backup: &'a BackupHere,
    pub(super) repository: &'a Repository,
    pub(super) domain: &'a str,
    pub(super) full_every: Duration,
}

impl VirtNbdBackup<'_> {
    fn chains_in(&self, repository: &Repository) -> Chains {
        Chains::new(Path::new(&repository.place), &self.backup.settings.name)
    }

    fn chains(&self) -> Chains {
        self.chains_in(self.repository)
    }

    fn ask(&self, words: &[&str], run: &Run<'_>) -> Result<String, Stopped> {
        run.ask(virsh(words).args(["--domain", self.domain]))
    }

    fn disks(&self, run: &Run<'_>) -> Result<(Vec<Disk>, Vec<String>), Stopped> {
        Ok(guest::disks(&self.ask(&["dumpxml"], run)?)?)
    }

    fn monitor(&self, command: &Value, run: &Run<'_>) -> Result<Value, Stopped> {
        let answer = self.ask(&["qemu-monitor-command", "--cmd", &command.to_string()], run)?;
        let mut answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        let returned = answer.get_mut("return").map(Value::take);
        returned.ok_or_else(|| format!("QEMU has answered {answer} to {command}").into())
    }

    /// The bitmaps of an earlier chain stay in an image when libvirt has long forgotten their checkpoints, and would prevent a new chain.
    fn remove_checkpoints(&self, run: &Run<'_>) -> Result<(), Stopped> {
        let known = self.ask(&["checkpoint-list", "--name"], run)?;
        for name in known.lines().map(str::trim).filter(|name| name.starts_with(CHECKPOINT)) {
            self.ask(&["checkpoint-delete", "--metadata", "--checkpointname", name], run)?;
        }
        let nodes = self
            .monitor(&json!({ "execute": "query-named-block-nodes", "arguments": { "flat": true } }), run)?;
        for node in
            nodes.as_array().into_iter().flatten().filter(|node| node.get("ro") == Some(&Value::Bool(false)))
        {
            let bitmaps = node.get("dirty-bitmaps").and_then(Value::as_array).into_iter().flatten();
            for name in bitmaps
                .filter_map(|bitmap| bitmap.get("name")?.as_str())
                .filter(|name| name.starts_with(CHECKPOINT))
            {
                let arguments = json!({ "node": node.get("node-name"), "name": name });
                self.monitor(
                    &json!({ "execute": "block-dirty-bitmap-remove", "arguments": arguments }),
                    run,
                )?;
            }
        }
        Ok(())
    }

    fn save_guest(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        let (chains, begun) = (self.chains(), SystemTime::now());
        let (disks, read_only) = self.disks(run)?;
        let has_raw = disks.iter().any(|disk| disk.is_raw);
        // After a start on any host, the bitmaps may be of another chain, or lack writes. The guest may also have got another disk.
        let guest = format!("{} {} {disks:?}", Moment::now().boot, self.ask(&["domid"], run)?.trim());
        let last = earlier.last().and_then(|last| last.chain.as_deref());
        let goes_on = |chain: &&str| {
            fs::read_to_string(chains.folder(chain).join(GUEST)).is_ok_and(|maker| maker == guest)
        };
        let last = last.filter(goes_on).filter(|_| !has_raw && !needs_full(earlier, self.full_every));
        chains.remove_unfinished()?;
        let chain = last.map_or_else(
            || time::shown(begun).replace(':', "") + &format!("-{}", std::process::id()),
            str::to_owned,
        );
        let folder = chains.folder(&chain);
        leftovers::remove(&folder.join(GUEST))?;
        guest::end_backup(self.domain)?;
        if last.is_none() {
            self.remove_checkpoints(run)?;
        }

        let mut command = Command::new("virtnbdbackup");
        command.args([
            "--noprogress",
            "--domain",
            self.domain,
            "--level",
            if last.is_some() { "inc" } else { "full" },
        ]);
        command.arg("--output").arg(&folder).args(has_raw.then_some("--raw"));
        command.args((!read_only.is_empty()).then(|| format!("--exclude={}", read_only.join(","))));
        let (before, known) = (bytes_in(&folder), chains.files(&chain));
        let total =
            if last.is_some() { 0 } else { disks.iter().map(|disk| chains::allocated(&disk.file)).sum() };
        run.will_remove(Leftover::GuestBackup(self.domain.to_owned()))?;
        let written = || bytes_in(&folder).saturating_sub(before);
        let ended = run.watched(&mut command, &mut |_| {}, &mut || {
            run.count(save::SAVING, written(), total);
            Ok(())
        })?;
        succeeded("virtnbdbackup", &ended)?;

        let new_bytes = written();
        let bytes =
            earlier.last().and_then(|last| last.bytes).filter(|_| last.is_some()).unwrap_or(new_bytes);
        let point = Point::new(begun, bytes, &disks, &known, chains.files(&chain))?;
        let id = chains.add(&chain, &point)?;
        fs::write(folder.join(GUEST), guest).map_err(at(&folder))?;
        Ok(Saved { id, bytes, new_bytes: Some(new_bytes) })
    }
}

impl Tool for VirtNbdBackup<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn sources(&self, run: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        Ok(self.disks(run)?.0.into_iter().map(|disk| disk.file.canonicalize().unwrap_or(disk.file)).collect())
    }

    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped> {
        Ok(if self.snapshots(run).is_ok() { Identity::Unnamed } else { Identity::Missing })
    }

    fn adopt(&self, _: &[Snapshot], _: &Run<'_>) -> Result<(), Stopped> {
        Err("this tool cannot note the cluster in a backup".to_owned().into())
    }

    fn create(&self, _: &Run<'_>) -> Result<(), Stopped> {
        Ok(self.chains().create()?)
    }

    fn snapshots(&self, _: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let snapshot = |(chain, id, point): (String, String, Point)| {
            let snapshot =
                Snapshot::new(id, point.time()?, point.disks.into_values().collect(), self.repository);
            Some(Snapshot { bytes: Some(point.bytes), chain: Some(chain), ..snapshot })
        };
        Ok(self.chains().points()?.into_iter().filter_map(snapshot).collect())
    }

    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        // A guest has only one chain of checkpoints, so a second repository gets copies of the files.
        match self.backup.settings.repositories.first().filter(|first| *first != self.repository) {
            Some(first) => self.chains().copy_newest(&self.chains_in(first), run),
            None => self.save_guest(earlier, run),
        }
    }

    fn delete(&self, outdated: &[Snapshot], _: &Run<'_>) -> Result<(), Stopped> {
        Ok(outdated.iter().flat_map(|one| &one.chain).try_for_each(|chain| self.chains().remove(chain))?)
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        let (folder, point) = self.chains().point(&fetch.snapshot.id)?;
        let disk = point
            .disks
            .iter()
            .find(|(_, file)| *file == fetch.path)
            .map(|(target, _)| target.as_str())
            .unwrap_or_default();
        // The tool applies all files of a folder, and its option `--until` misses a backup in which nothing had changed.
        let [view, output] =
            ["view", "output"].map(|name| fetch.stage.join(format!("{}{name}", restore::STAGE)));
        restore::make_stage(&view, run)?;
        restore::make_stage(&output, run)?;
        let is_of_other_disk = |name: &str| name.ends_with(".data") && !name.starts_with(&format!("{disk}."));
        for name in point.files.iter().filter(|name| !is_of_other_disk(name)) {
            std::os::unix::fs::symlink(folder.join(name), view.join(name)).map_err(at(&view))?;
        }
        let mut command = Command::new("virtnbdrestore");
        command
            .args(["--noprogress", "--raw", "--disk", disk, "--input"])
            .arg(&view)
            .arg("--output")
            .arg(&output);
        command
            .arg("--logfile")
            .arg(output.join("log"))
            .arg("--socketfile")
            .arg(format!("/run/palisade/jobs/{}.nbd", run.files.0));
        succeeded("virtnbdrestore", &run.program(&mut command, &mut |_| {})?)?;
        let target = fetch.target();
        prove::make_way(fetch.stage, target.parent().unwrap_or(fetch.stage))?;
        fs::rename(output.join(target.file_name().unwrap_or_default()), &target).map_err(at(&target))?;
        Ok(fetch.done())
    }

    fn try_out(
        &self,
        snapshot: &Snapshot,
        scratch: &Path,
        check: &prove::Check<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let (folder, point) = self.chains().point(&snapshot.id)?;
        let saved = folder.join(&point.description);
        let name = format!("palisade-{}", run.files.0);
        let [file, console] = ["guest.xml", "console"].map(|name| scratch.join(name));
        let description =
            guest::for_proof(&fs::read_to_string(&saved).map_err(at(&saved))?, &name, scratch, &console)?;
        fs::write(&file, description).map_err(at(&file))?;
        run.will_remove(Leftover::Guest(name.clone()))?;
        run.ask(virsh(&["create"]).arg(&file))?;
        let variables = [("PALISADE_GUEST", name.as_ref()), ("PALISADE_CONSOLE", console.as_os_str())];
        check.ask(&crate::sandbox::Sandbox::new(scratch), &variables, run)?;
        match run.ask(&mut virsh(&["domstate", "--domain", &name]))?.trim() {
            "running" => Ok(()),
            state => Err(format!("the restored virtual machine is {state}").into()),
        }
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        self.chains().verify(part, run)
    }
}

/// Both programs log to their standard error, and `virtnbdrestore` ends with status 0 after a damaged file.
fn succeeded(name: &str, ended: &Ended) -> Result<(), String> {
    match &ended.first_error {
        Some(line) => {
            Err(format!("{name}: {}", line.split_once("]: ").map_or(line.as_str(), |(_, words)| words)))
        }
        None => ended.succeeded(),
    }
}
