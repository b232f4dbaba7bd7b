//! Gives a host a separate disk for `/var/lib/palisade`, and injects disk faults: a full disk, hanging writes
//! and failing writes.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, umount2};

use super::error::{Context, Result};
use super::hardware::DiskKind;
use super::shell;

/// Mount options for a tmpfs that is too small for the agent's journal to preallocate space.
const SMALL_DISK_OPTIONS: &str = "size=4m,mode=755";
/// The size of an ordinary ext4 disk. The image file is sparse.
const EXT4_DISK_BYTES: u64 = 1 << 30;
/// The size of an ext4 disk for benchmarks with a lot of data.
const LARGE_DISK_BYTES: u64 = 16 << 30;
/// The file that fills a small disk.
const FILLER_FILE: &str = "ballast";
/// The mount point of the backup share, relative to the lab's directory.
const BACKUP_SHARE: &str = "shared/backup";

/// Mounts a disk of this kind on a host's `var`.
///
/// # Errors
/// The mount failed.
pub fn mount(host_dir: &Path, kind: DiskKind) -> Result<()> {
    let var = host_dir.join("var");
    match kind {
        DiskKind::Small => {
            nix::mount::mount(Some("tmpfs"), &var, Some("tmpfs"), MsFlags::empty(), Some(SMALL_DISK_OPTIONS))
                .context("a small disk")
        }
        DiskKind::Memory => {
            nix::mount::mount(Some("tmpfs"), &var, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
                .context("a disk in memory")
        }
        DiskKind::Ext4File | DiskKind::LargeExt4File => {
            let bytes =
                if matches!(kind, DiskKind::LargeExt4File) { LARGE_DISK_BYTES } else { EXT4_DISK_BYTES };
            let image = host_dir.join("disk.img");
            File::create(&image).and_then(|file| file.set_len(bytes)).context(image.display())?;
            let (image, var) = (image.display().to_string(), var.display().to_string());
            shell::run("mkfs.ext4", &["-q", "-F", &image])?;
            shell::run("mount", &["-o", "loop", &image, &var]).map(drop)
        }
    }
}

/// Mounts a tmpfs for backups inside the directory that the hosts share. Palisade refuses to store a backup
/// on the same file system as the original data.
///
/// # Errors
/// The mount failed.
pub fn mount_backup_share(lab_dir: &Path) -> Result<()> {
    let share = lab_dir.join(BACKUP_SHARE);
    shell::make_dir(&share)?;
    nix::mount::mount(Some("tmpfs"), &share, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
        .context("the share for backups")
}

/// Unmounts the backup share, if there is one.
pub fn unmount_backup_share(lab_dir: &Path) {
    let _ = umount2(&lab_dir.join(BACKUP_SHARE), MntFlags::MNT_DETACH);
}

/// Fills the disk completely.
///
/// # Errors
/// The filler file cannot be created.
pub fn fill(host_dir: &Path) -> Result<()> {
    let filler = host_dir.join("var").join(FILLER_FILE);
    let mut file = File::create(&filler).context(filler.display())?;
    let block = vec![b'.'; 4096];
    while file.write_all(&block).is_ok() {}
    Ok(())
}

/// Frees the space that [`fill`] used.
///
/// # Errors
/// The disk has not been filled.
pub fn free(host_dir: &Path) -> Result<()> {
    let filler = host_dir.join("var").join(FILLER_FILE);
    std::fs::remove_file(&filler).context(filler.display())
}

/// Freezes the file system, so that every write blocks without an error.
///
/// # Errors
/// The disk is not an ext4 disk.
pub fn hang(host_dir: &Path) -> Result<()> {
    shell::run("fsfreeze", &["--freeze", &host_dir.join("var").display().to_string()]).map(drop)
}

/// Undoes [`hang`]. Does nothing if the disk is not frozen.
pub fn resume(host_dir: &Path) {
    let _ = shell::try_run("fsfreeze", &["--unfreeze", &host_dir.join("var").display().to_string()]);
}

/// Makes every write fail, as ext4 does after an I/O error.
///
/// # Errors
/// The disk is not an ext4 disk.
pub fn fail(host_dir: &Path) -> Result<()> {
    let var = host_dir.join("var").display().to_string();
    shell::run("findmnt", &["--types", "ext4", "--mountpoint", &var])?;
    shell::run("mount", &["-o", "remount,errors=remount-ro", &var])?;
    shell::run("mount", &["-o", "remount,abort", &var]).map(drop)
}

/// Replaces a failed disk with a repaired copy. The host must be off.
///
/// # Errors
/// The disk is not an ext4 disk, or the copy cannot be mounted.
pub fn replace(host_dir: &Path) -> Result<()> {
    let [image, new_image, var] =
        ["disk.img", "disk.new", "var"].map(|name| host_dir.join(name).display().to_string());
    // The mount namespaces of other hosts keep the old file system alive, so the same image cannot be mounted
    // again.
    shell::run("cp", &["--sparse=always", &image, &new_image])?;
    unmount(host_dir);
    std::fs::rename(&new_image, &image).context(&image)?;
    // `e2fsck` exits with a non-zero status even after a successful repair. If the repair failed, so will the
    // mount.
    shell::try_run("e2fsck", &["-fy", &image])?;
    shell::run("mount", &["-o", "loop", &image, &var]).map(drop)
}

/// Unmounts a disk, if there is one.
pub fn unmount(host_dir: &Path) {
    let _ = umount2(&host_dir.join("var"), MntFlags::MNT_DETACH);
}
