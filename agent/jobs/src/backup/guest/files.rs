//! Lists and extracts single files from the backup of a guest (virtual machine), using libguestfs.
//!
//! libguestfs mounts the guest's file systems in a small virtual machine of its own, so the host's kernel
//! never parses them. Only the blocks that it reads are fetched from the repository.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_os::destroy;

use crate::backup::fuse::{self, IoErrorSlot, VirtualFile};
use crate::backup::restore::{STAGE_PREFIX, create_staging_folder};
use crate::backup::selection::{self, RestorePurpose, SelectedSnapshot, SnapshotFilter};
use crate::backup::tool::restic::{BackupView, ReadLock};
use crate::backup::tool::{self, BackupSnapshot, RepositoryTool};
use crate::backup::{LocalBackup, snapshot_marks};
use crate::disks::SpaceBudget;
use crate::job::JobError;
use crate::program::{self, JobProgramExit, ProgramTimeLimit};
use crate::run::JobRun;
use crate::{mounts, with_path};

/// Fragments of the errors that guestfish prints if it cannot tell where the guest mounts its file systems
/// (see `common/options/inspect.c` in libguestfs).
const INSPECTION_ERRORS: [&str; 2] = ["virt-filesystems", "dual/multi-boot"];

/// A guest's backup that is open for reading.
pub struct GuestFiles<'a> {
    tool: Box<dyn RepositoryTool + 'a>,
    /// The selected backup.
    pub snapshot: BackupSnapshot,
    /// Notices for the operator about this backup and any newer ones.
    pub remarks: Vec<String>,
    /// The only file system to mount. With `None`, all are mounted as in the guest.
    device: Option<&'a str>,
    run: &'a JobRun<'a>,
    _locks: (Option<std::fs::File>, Option<ReadLock>),
}

impl<'a> GuestFiles<'a> {
    /// Selects a backup by the same rules as a restore, and opens it.
    ///
    /// # Errors
    /// Fails if no repository has a matching backup, or if guestfish is not installed.
    pub fn open(
        backup: &'a LocalBackup,
        point_in_time: Option<SystemTime>,
        filter: SnapshotFilter<'_>,
        device: Option<&'a str>,
        run: &'a JobRun<'a>,
    ) -> Result<Self, JobError> {
        program::find("guestfish")
            .ok_or_else(|| "guestfish is missing. Install the package guestfish".to_owned())?;
        let mut failures = Vec::new();
        for tool in tool::tools_for(backup) {
            if filter.repository.is_some_and(|location| location != tool.repository().location) {
                continue;
            }
            let _locks = (snapshot_marks::lock_marks(backup), tool.lock_for_reading());
            match selection::select_for_restore(
                backup,
                tool.as_ref(),
                point_in_time,
                filter,
                RestorePurpose::SeparateCopy,
                run,
            ) {
                Ok(SelectedSnapshot { snapshot, remarks }) => {
                    return Ok(Self { tool, snapshot, remarks, device, run, _locks });
                }
                Err(error) => failures.push(error.to_string()),
            }
        }
        Err(failures.join(". ").into())
    }

    /// Lists a directory or file in the format of `ls -la`.
    ///
    /// # Errors
    /// Fails if the guest has no such path, or if the backup cannot be read.
    pub fn list(&self, path: &str) -> Result<String, JobError> {
        // The guest controls the file names, so control characters must not reach the operator's terminal.
        Ok(self
            .run_with_guest_mounted(&["ll", path])?
            .replace(|character: char| character.is_control() && character != '\n', "?"))
    }

    /// Copies a directory or file into a new directory inside `folder`, and returns the path of the copy.
    /// Only root can enter the new directory, because the copy may contain device nodes and setuid programs.
    ///
    /// # Errors
    /// Fails if the guest has no such path, the backup cannot be read, or the disk is full.
    pub fn fetch(&self, path: &str, folder: &Path) -> Result<PathBuf, JobError> {
        let staging_folder = folder.join(format!("{STAGE_PREFIX}{}", std::process::id()));
        create_staging_folder(&staging_folder, self.run)?;
        self.run.space_budget.replace(Some(SpaceBudget::new(&staging_folder, 0, u64::MAX)?));
        // Copying the guest's root directory changes the mode of the destination, so a subfolder is used.
        let files_folder = staging_folder.join("files");
        std::fs::create_dir(&files_folder).map_err(with_path(&files_folder))?;
        self.run_with_guest_mounted(&["copy-out", path, &files_folder.to_string_lossy()])?;
        self.run.space_budget.take();

        let copy = Path::new("files").join(Path::new(path).file_name().unwrap_or_default());
        if !mounts::exists(&staging_folder.join(&copy)) {
            return Err(format!("guestfish did not copy {path}").into());
        }

        let id = self.snapshot.short_id();
        let mut names = (1..u32::MAX).map(|number| folder.join(format!("{id}-{number}")));
        let target = names.find(|name| !mounts::exists(name)).unwrap_or_default();
        destroy::rename_no_replace(&staging_folder, &target).map_err(with_path(&target))?;
        Ok(target.join(copy))
    }

    fn run_with_guest_mounted(&self, command: &[&str]) -> Result<String, JobError> {
        let run_on_device = |device: &str| self.guestfish(&[&["--mount", device, "--"], command].concat());
        let (mut exit, mut output) = match self.device {
            Some(device) => run_on_device(device)?,
            None => self.guestfish(&[&["--inspector", "--"], command].concat())?,
        };
        let is_inspection_error = |line: &String| INSPECTION_ERRORS.iter().any(|error| line.contains(error));
        if self.device.is_none() && exit.stderr_lines.iter().any(is_inspection_error) {
            (exit, output) = run_on_device(&self.only_file_system()?)?;
        }
        exit.check_success()?;

        // guestfish exits with status 0 even if it could mount only the root file system.
        if exit.stderr_lines.iter().any(|line| line.contains("could not be mounted")) {
            eprintln!(
                "warning: files may be missing. To open a file system by itself, add --filesystem. {}",
                exit.stderr_lines.join(" ")
            );
        }
        Ok(output)
    }

    /// Returns the device of the guest's file system. Fails unless there is exactly one.
    fn only_file_system(&self) -> Result<String, JobError> {
        let (exit, output) = self.guestfish(&["run", ":", "list-filesystems"])?;
        exit.check_success()?;
        let file_systems = output.lines().filter_map(|line| line.rsplit_once(": "));
        let devices: Vec<&str> = file_systems
            .filter(|(_, kind)| !["swap", "unknown"].contains(kind))
            .map(|(device, _)| device)
            .collect();
        match devices[..] {
            [device] => Ok(device.to_owned()),
            [] => Err("libguestfs found no file system in this backup. Restore the VM with --as DIR".to_owned().into()),
            _ => Err(format!("libguestfs cannot tell how the VM mounts its file systems. Add --filesystem with one of {devices:?}").into()),
        }
    }

    fn guestfish(&self, arguments: &[&str]) -> Result<(JobProgramExit, String), JobError> {
        let mut command = Command::new("guestfish");
        // The disks are in a private mount, which an appliance started through libvirt could not see.
        command.env("LIBGUESTFS_BACKEND", "direct").env("LC_ALL", "C").args(["--ro", "--keys-from-stdin"]);
        let view = self.tool.open_view(&self.snapshot, self.run)?.ok_or_else(|| {
            "only a VM backed up with restic can be read this way. Run `palisade restore` with --as DIR"
                .to_owned()
        })?;
        let error_slot = attach_disks(view, &mut command)?;
        let answer = self.run.capture_output(ProgramTimeLimit::SameAsRun, command.args(arguments))?;
        error_slot.check()?;
        Ok(answer)
    }
}

/// Makes the disks of a backup available to a guestfish command.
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
