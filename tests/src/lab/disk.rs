//! Disks of a host's own under /var/lib/palisade: one that fills up, one that hangs or fails.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, umount2};

use super::error::{Context, Result};
use super::hardware::DiskKind;
use super::shell;

/// Too small for the journal to reserve room ahead.
const SMALL: &str = "size=4m,mode=755";
/// Size of an ext4 disk; the file is sparse.
const OWN_BYTES: u64 = 1 << 30;
/// Size of a disk for measurements with much data.
const LARGE_BYTES: u64 = 16 << 30;
/// The file that fills a small disk.
const BALLAST: &str = "ballast";
/// In the folder of a lab.
const BACKUP_SHARE: &str = "shared/backup";

/// Mounts a disk of this kind on a host's `var`.
///
/// # Errors
/// The mount failed.
pub fn mount(host_dir: &Path, kind: DiskKind) -> Result<()> {
    let var = host_dir.join("var");
    match kind {
        DiskKind::Small => {
            nix::mount::mount(Some("tmpfs"), &var, Some("tmpfs"), MsFlags::empty(), Some(SMALL))
                .context("a small disk")
        }
        DiskKind::Memory => {
            nix::mount::mount(Some("tmpfs"), &var, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
                .context("a disk in memory")
        }
        DiskKind::Ext4File | DiskKind::LargeExt4File => {
            let bytes = if matches!(kind, DiskKind::LargeExt4File) { LARGE_BYTES } else { OWN_BYTES };
            let image = host_dir.join("disk.img");
            File::create(&image).and_then(|file| file.set_len(bytes)).context(image.display())?;
            let (image, var) = (image.display().to_string(), var.display().to_string());
            shell::run("mkfs.ext4", &["-q", "-F", &image])?;
            shell::run("mount", &["-o", "loop", &image, &var]).map(drop)
        }
    }
}

/// Mounts a file system in memory below the folder that the hosts share. Palisade refuses a backup on the disk that it saves.
///
/// # Errors
/// The mount failed.
pub fn mount_backup_share(lab_dir: &Path) -> Result<()> {
    let share = lab_dir.join(BACKUP_SHARE);
    shell::make_dir(&share)?;
    nix::mount::mount(Some("tmpfs"), &share, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
        .context("the share for backups")
}

/// Unmounts the share for backups, if there is one.
pub fn unmount_backup_share(lab_dir: &Path) {
    let _ = umount2(&lab_dir.join(BACKUP_SHARE), MntFlags::MNT_DETACH);
}

/// Writes until the disk says no.
///
/// # Errors
/// The ballast cannot be made at all.
pub fn fill(host_dir: &Path) -> Result<()> {
    let ballast = host_dir.join("var").join(BALLAST);
    let mut file = File::create(&ballast).context(ballast.display())?;
    let block = vec![b'.'; 4096];
    while file.write_all(&block).is_ok() {}
    Ok(())
}

/// Frees what [`fill`] took.
///
/// # Errors
/// It was not filled.
pub fn free(host_dir: &Path) -> Result<()> {
    let ballast = host_dir.join("var").join(BALLAST);
    std::fs::remove_file(&ballast).context(ballast.display())
}

/// From now on every write hangs, without an error.
///
/// # Errors
/// It is not a disk of kind `own`.
pub fn hang(host_dir: &Path) -> Result<()> {
    shell::run("fsfreeze", &["--freeze", &host_dir.join("var").display().to_string()]).map(drop)
}

/// The disk goes on; nothing happens to one that does not hang.
pub fn resume(host_dir: &Path) {
    let _ = shell::try_run("fsfreeze", &["--unfreeze", &host_dir.join("var").display().to_string()]);
}

/// From now on every write fails, as in an ext4 after an I/O error.
///
/// # Errors
/// It is not a disk of kind `own`.
pub fn fail(host_dir: &Path) -> Result<()> {
    let var = host_dir.join("var").display().to_string();
    shell::run("findmnt", &["--types", "ext4", "--mountpoint", &var])?;
    shell::run("mount", &["-o", "remount,errors=remount-ro", &var])?;
    shell::run("mount", &["-o", "remount,abort", &var]).map(drop)
}

/// Gives a host that is off a new disk with the content of the one that has failed.
///
/// # Errors
/// It is not a disk of kind `own`.
pub fn replace(host_dir: &Path) -> Result<()> {
    let [image, new, var] =
        ["disk.img", "disk.new", "var"].map(|name| host_dir.join(name).display().to_string());
    // The mount namespaces of other hosts keep the old file system alive, so the same file cannot be mounted anew.
    shell::run("cp", &["--sparse=always", &image, &new])?;
    unmount(host_dir);
    std::fs::rename(&new, &image).context(&image)?;
    // Its status is not 0 after a repair. The mount fails if the repair has.
    shell::try_run("e2fsck", &["-fy", &image])?;
    shell::run("mount", &["-o", "loop", &image, &var]).map(drop)
}

/// Unmounts a disk, if there is one.
pub fn unmount(host_dir: &Path) {
    let _ = umount2(&host_dir.join("var"), MntFlags::MNT_DETACH);
}
