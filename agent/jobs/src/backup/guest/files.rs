//! The files inside a guest's backup, by libguestfs. It mounts the guest's file systems in a small virtual machine of its own, so this
//! host's kernel never reads them. Only the blocks that it asks for leave the repository.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_os::destroy;

use crate::backup::fuse::{self, IoErrorSlot, VirtualFile};
use crate::backup::restore::{STAGE_PREFIX, create_stage};
use crate::backup::selection::{self, SelectedSnapshot, SnapshotFilter};
use crate::backup::tool::restic::{BackupView, ReadLock};
use crate::backup::tool::{self, BackupSnapshot, RepositoryTool};
use crate::backup::{LocalBackup, snapshot_marks};
use crate::disks::SpaceBudget;
use crate::job::JobError;
use crate::program::{self, JobProgramExit, ProgramTimeLimit};
use crate::run::JobRun;
use crate::{mounts, with_path};

/// guestfish's words if it cannot tell where the guest mounts its file systems (`common/options/inspect.c`).
const NOT_INSPECTED: [&str; 2] = ["virt-filesystems", "dual/multi-boot"];

/// One backup of a guest, which is open for reading.
pub struct GuestFiles<'a> {
    tool: Box<dyn RepositoryTool + 'a>,
    /// The backup.
    pub snapshot: BackupSnapshot,
    /// What the operator has to know about it, and about newer ones.
    pub remarks: Vec<String>,
    /// The one file system to open. `None`: all, as the guest mounts them.
    device: Option<&'a str>,
    run: &'a JobRun<'a>,
    _locks: (Option<std::fs::File>, Option<ReadLock>),
}

impl<'a> GuestFiles<'a> {
    /// Chooses the backup as a restore does.
    ///
    /// # Errors
    /// No repository has such a backup, or guestfish is missing.
    pub fn open(
        backup: &'a LocalBackup,
        at: Option<SystemTime>,
        which: SnapshotFilter<'_>,
        device: Option<&'a str>,
        run: &'a JobRun<'a>,
    ) -> Result<Self, JobError> {
        program::find("guestfish")
            .ok_or_else(|| "guestfish is missing. Install the package guestfish".to_owned())?;
        let mut failures = Vec::new();
        for tool in tool::tools_for(backup) {
            if which.repository.is_some_and(|wanted| wanted != tool.repository().location) {
                continue;
            }
            let _locks = (snapshot_marks::lock_marks(backup), tool.lock_for_reading());
            match selection::select_for_restore(backup, tool.as_ref(), at, which, false, run) {
                Ok(SelectedSnapshot { snapshot, remarks }) => {
                    return Ok(Self { tool, snapshot, remarks, device, run, _locks });
                }
                Err(why) => failures.push(why.to_string()),
            }
        }
        Err(failures.join(". ").into())
    }

    /// A directory or a file as `ls -la` shows it.
    ///
    /// # Errors
    /// The guest has no such path, or the backup cannot be read.
    pub fn list(&self, path: &str) -> Result<String, JobError> {
        // The names are the guest's, and go to a terminal.
        Ok(self
            .with_mounts(&["ll", path])?
            .replace(|letter: char| letter.is_control() && letter != '\n', "?"))
    }

    /// Copies a directory or a file into a new directory in `folder`, and returns the copy. Only root can enter that directory, because a
    /// guest may have devices and programs with setuid.
    ///
    /// # Errors
    /// The guest has no such path, the backup cannot be read, or the disk has no room.
    pub fn fetch(&self, path: &str, folder: &Path) -> Result<PathBuf, JobError> {
        let stage = folder.join(format!("{STAGE_PREFIX}{}", std::process::id()));
        create_stage(&stage, self.run)?;
        self.run.space_budget.replace(Some(SpaceBudget::new(&stage, 0, u64::MAX)?));
        // The root directory of the guest brings its own mode.
        let inner = stage.join("files");
        std::fs::create_dir(&inner).map_err(with_path(&inner))?;
        self.with_mounts(&["copy-out", path, &inner.to_string_lossy()])?;
        self.run.space_budget.take();
        let copy = Path::new("files").join(Path::new(path).file_name().unwrap_or_default());
        if !mounts::exists(&stage.join(&copy)) {
            return Err(format!("guestfish has not copied {path}").into());
        }
        let id = self.snapshot.short_id();
        let mut names = (1..u32::MAX).map(|number| folder.join(format!("{id}-{number}")));
        let target = names.find(|name| !mounts::exists(name)).unwrap_or_default();
        destroy::rename_no_replace(&stage, &target).map_err(with_path(&target))?;
        Ok(target.join(copy))
    }

    fn with_mounts(&self, command: &[&str]) -> Result<String, JobError> {
        let on = |device: &str| self.guestfish(&[&["--mount", device, "--"], command].concat());
        let (mut ended, mut output) =
            self.device.map_or_else(|| self.guestfish(&[&["--inspector", "--"], command].concat()), on)?;
        if self.device.is_none()
            && ended.stderr_lines.iter().any(|line| NOT_INSPECTED.iter().any(|words| line.contains(words)))
        {
            (ended, output) = on(&self.only_file_system()?)?;
        }
        ended.check_success()?;
        // guestfish ends with status 0 if it could mount the root alone.
        if ended.stderr_lines.iter().any(|line| line.contains("could not be mounted")) {
            eprintln!(
                "warning: files may be missing. To open a file system by itself, add --filesystem. {}",
                ended.stderr_lines.join(" ")
            );
        }
        Ok(output)
    }

    fn only_file_system(&self) -> Result<String, JobError> {
        let (ended, output) = self.guestfish(&["run", ":", "list-filesystems"])?;
        ended.check_success()?;
        let all = output.lines().filter_map(|line| line.rsplit_once(": "));
        let devices: Vec<&str> =
            all.filter(|(_, kind)| !["swap", "unknown"].contains(kind)).map(|(device, _)| device).collect();
        match devices[..] {
            [device] => Ok(device.to_owned()),
            [] => Err("libguestfs finds no file system in this backup. Restore the guest with --as DIR".to_owned().into()),
            _ => Err(format!("libguestfs cannot tell how the guest mounts its file systems. Add --filesystem with one of {devices:?}").into()),
        }
    }

    fn guestfish(&self, arguments: &[&str]) -> Result<(JobProgramExit, String), JobError> {
        let mut command = Command::new("guestfish");
        // A machine that libvirt starts would not see the disks.
        command.env("LIBGUESTFS_BACKEND", "direct").env("LC_ALL", "C").args(["--ro", "--keys-from-stdin"]);
        let view = self.tool.open_view(&self.snapshot, self.run)?.ok_or_else(|| {
            "only a virtual machine that restic has saved can be read in this way. Run `palisade restore` with --as DIR".to_owned()
        })?;
        let failure = attach_disks(view, &mut command)?;
        let answer = self.run.capture_output(ProgramTimeLimit::SameAsRun, command.args(arguments))?;
        failure.check()?;
        Ok(answer)
    }
}

/// Gives a command of guestfish the disks of a backup.
fn attach_disks(view: BackupView, guestfish: &mut Command) -> Result<IoErrorSlot, String> {
    let mut files = Vec::new();
    for (position, disk) in view.disks().into_iter().enumerate() {
        let path = format!("disk-{position}");
        guestfish.args(["--format=raw", "--add", &path]);
        files.push(VirtualFile { path, bytes: disk.bytes, modified_s: 0, key: (position, disk.target) });
    }
    let read = move |(position, target): &(usize, String), buffer: &mut [u8], offset| {
        view.read(*position, buffer, offset)
            .map_err(|error| format!("restic cannot read disk {target} at byte {offset}: {error}"))
    };
    fuse::mount_for_command(guestfish, files.into_iter(), read)
}
