//! A virtual machine in a repository of restic. Each backup is complete by itself, and reads only what has changed since the last one.

mod archive;
mod baseline;
mod mounted;
mod pieces;
mod save;
mod tree;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use archive::{FILE, Head, SavedDisk};
use mounted::Mounted;
use palisade_client::jobs::JobFailureCause;
use palisade_core::config::Repository;
use palisade_libvirt::backup_xml;

use super::{ReadLock, Restic};
use crate::backup::fuse::{self, ReadFailure, ShownFile};
use crate::backup::guest::export::{self, Export};
use crate::backup::guest::image::Image;
use crate::backup::guest::stopped::StoppedGuest;
use crate::backup::guest::{self, restore, scratch};
use crate::backup::keep::Outdated;
use crate::backup::marks::Marks;
use crate::backup::prove::Check;
use crate::backup::tool::{Fetch, Fetched, Identity, Saved, Snapshot, Tool, below};
use crate::job::Stopped;
use crate::run::Run;
use crate::trouble::Trouble;

/// Begins a tag with the path of a disk or of the state. So a list of the backups needs none of their data.
const PATH: &str = "palisade-path=";
/// The tag of an archive that repeats its head at its end.
const HAS_LAST_HEAD: &str = "palisade-head-repeated";
/// The room on the disk is looked at after so many restored bytes.
const LOOK_BYTES: u64 = 64 << 20;
/// restic splits a tag at a comma, and trims it.
const ESCAPES: [(&str, &str); 3] = [("%", "%25"), (",", "%2C"), (" ", "%20")];

pub(in crate::backup::tool) struct ResticGuest<'a> {
    pub(in crate::backup::tool) restic: Restic<'a>,
    pub(in crate::backup::tool) domain: &'a str,
}

fn tag_of(path: &Path) -> String {
    let path = path.display().to_string();
    format!("{PATH}{}", ESCAPES.iter().fold(path, |path, (plain, escaped)| path.replace(plain, escaped)))
}

/// Empty if the backup is one of files. The same backup may have had `paths` before.
fn paths_of(snapshot: &Snapshot) -> Vec<PathBuf> {
    let tags = snapshot.tags.iter().flatten().filter_map(|tag| tag.strip_prefix(PATH));
    let plain =
        |tag: &str| ESCAPES.iter().rfold(tag.to_owned(), |tag, (plain, escaped)| tag.replace(escaped, plain));
    tags.map(|tag| plain(tag).into()).collect()
}

impl ResticGuest<'_> {
    fn dump(&self, snapshot: &Snapshot, path: &str) -> Result<Command, String> {
        self.restic.command(&["dump", "--no-lock", &snapshot.id, path])
    }

    /// `None`: the backup is one of files.
    fn head(&self, snapshot: &Snapshot, run: &Run<'_>) -> Result<Option<Head>, Stopped> {
        let read = || self.restic.begin_of_output(self.dump(snapshot, FILE)?, run, Head::read);
        (!paths_of(snapshot).is_empty()).then(read).transpose().or_else(|stopped| {
            let (why, archive) = self.past_damage(stopped, snapshot, run)?;
            // The last disk of an older archive could pose as such a copy.
            let has_copy = snapshot.tags.iter().flatten().any(|tag| tag == HAS_LAST_HEAD);
            Ok(Some(archive.copy_of_head(has_copy).ok_or(why)?))
        })
    }

    /// Opens the archive in another way, if a restore has `stopped` at damage. A proof has to fail.
    fn past_damage(
        &self,
        stopped: Stopped,
        snapshot: &Snapshot,
        run: &Run<'_>,
    ) -> Result<(Trouble, Mounted), Stopped> {
        match stopped {
            Stopped::Failed(why)
                if why.cause == JobFailureCause::Corrupt && !self.restic.backup.is_in_job =>
            {
                match Mounted::open(&self.restic, snapshot, run) {
                    Ok(archive) => Ok((why, archive)),
                    Err(unmounted) => Err(why.and(unmounted.into_trouble()).into()),
                }
            }
            Stopped::Failed(_) | Stopped::NotHere(_) => Err(stopped),
        }
    }

    /// Returns which parts of the disk are missing, if the restore may go on without them.
    fn write_disk(
        &self,
        head: &Head,
        disk: &SavedDisk,
        image: &mut Image<'_>,
        fetch: &Fetch<'_>,
        run: &Run<'_>,
    ) -> Result<Option<Trouble>, Stopped> {
        let dumped =
            self.restic.begin_of_output(self.dump(fetch.snapshot, &disk.dumped())?, run, |archive| {
                archive::read_disk(archive, disk, |offset, data| image.write_to_new(offset, data))
            });
        let Err(stopped) = dumped else { return Ok(None) };
        let (why, archive) = self.past_damage(stopped, fetch.snapshot, run)?;
        let read = |buffer: &mut [u8], offset| archive.read_disk(head, disk, buffer, offset);
        let missing = archive::read_disk_alone(&read, disk, fetch.salvages, |offset, data| {
            image.write_to_new(offset, data)?;
            if offset % LOOK_BYTES == 0 { run.pause(Duration::ZERO) } else { Ok(()) }
        })?;
        if fetch.salvages && !missing.is_empty() {
            self.restic.note_damage(&why);
        }
        let (path, parts) =
            (disk.path.display(), missing.iter().map(|part| format!("{} to {}", part.start, part.end - 1)));
        match parts.collect::<Vec<_>>().join(", ") {
            parts if parts.is_empty() => Ok(None),
            parts if fetch.salvages => Ok(Some(why.reworded(|_| {
                format!("the restored disk {path} has zeros in place of the damaged bytes {parts}")
            }))),
            _ => Err(why
                .reworded(|why| format!("{path}: {why}. With --only, another disk is restored alone"))
                .into()),
        }
    }
}

impl Tool for ResticGuest<'_> {
    fn repository(&self) -> &Repository {
        self.restic.repository
    }

    fn sources(&self, run: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        Ok(export::paths(if self.is_stopped() {
            StoppedGuest::read(self.domain)?.disks
        } else {
            Export::read(self.domain, run)?.disks
        }))
    }

    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped> {
        self.restic.identity(run)
    }

    fn check_host(&self, run: &Run<'_>) -> Result<(), Stopped> {
        guest::check_programs(self.restic.backup, ("nbdinfo", "libnbd-bin"))?;
        fuse::open_device()?;
        self.restic.check_host(run)
    }

    fn for_threads(&self) -> Option<&(dyn Tool + Sync)> {
        Some(self)
    }

    fn create(&self, run: &Run<'_>) -> Result<(), Stopped> {
        self.restic.create(run)
    }

    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let with_disks = |snapshot: Snapshot| match paths_of(&snapshot) {
            paths if paths.is_empty() => snapshot,
            paths => Snapshot { paths, ..snapshot },
        };
        Ok(self.restic.snapshots(run)?.into_iter().map(with_disks).collect())
    }

    fn bytes(&self, snapshot: &Snapshot, run: &Run<'_>) -> Option<u64> {
        self.restic.bytes(snapshot, run)
    }

    /// The size of a backup includes the zeros, which take no room in a restored image.
    fn room(&self, _: &Snapshot, _: &Run<'_>) -> Option<u64> {
        None
    }

    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        self.back_up(earlier, run)
    }

    fn adopt(&self, snapshots: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped> {
        self.restic.adopt(snapshots, run)
    }

    fn mark(&self, snapshots: &[Snapshot], marks: Marks, run: &Run<'_>) -> Result<(), Stopped> {
        self.restic.mark(snapshots, marks, run)
    }

    fn lock_for_reading(&self) -> Option<ReadLock> {
        self.restic.lock_for_reading()
    }

    fn delete(&self, outdated: &Outdated, run: &Run<'_>) -> Result<(), Stopped> {
        self.restic.delete(outdated, run)
    }

    fn guest_state(&self, snapshot: &Snapshot, run: &Run<'_>) -> Result<Option<Vec<u8>>, Stopped> {
        Ok(self.head(snapshot, run)?.map(|head| head.state))
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        let Some(head @ Head { contents, state, .. }) = &self.head(fetch.snapshot, run)? else {
            return self.restic.fetch(fetch, run);
        };
        if contents.state == fetch.path {
            return Ok(restore::state(self.domain, state, &contents.disks()?, fetch).map(|()| fetch.done())?);
        }
        let saved = contents.disks.iter().find(|disk| disk.path == fetch.path);
        let disk = contents.disks()?.into_iter().find(|disk| disk.file == fetch.path);
        let (saved, disk) =
            saved.zip(disk).ok_or_else(|| format!("the backup has no {}", fetch.path.display()))?;
        if fetch.is_live() {
            restore::check_is_used(self.domain, &disk, fetch.is_whole)?;
        }
        let mut gap = None;
        restore::disk(&disk, saved.ownership, fetch, run, |file, socket| {
            let mut image = Image::create(file, &disk, saved.bytes, &[], socket, run)?;
            gap = self.write_disk(head, saved, &mut image, fetch, run)?;
            image.finish(run)
        })?;
        Ok(Fetched { gap, ..fetch.done() })
    }

    fn show_disks(
        &self,
        snapshot: &Snapshot,
        guestfish: &mut Command,
        run: &Run<'_>,
    ) -> Result<Option<ReadFailure>, Stopped> {
        let Some(head) = self.head(snapshot, run)? else { return Ok(None) };
        let mounted = Mounted::open(&self.restic, snapshot, run)?;
        let files = head.contents.disks.clone().into_iter().enumerate();
        let files: Vec<_> = files
            .map(|(number, key)| ShownFile {
                path: format!("disk-{number}"),
                bytes: key.bytes,
                time_s: 0,
                key,
            })
            .collect();
        guestfish.args(files.iter().flat_map(|file| ["--format=raw", "--add", &file.path]));
        let read = move |disk: &SavedDisk, buffer: &mut [u8], offset| {
            let read = mounted.read_disk(&head, disk, buffer, offset);
            read.map_err(|error| format!("restic cannot read disk {} at byte {offset}: {error}", disk.target))
        };
        Ok(Some(fuse::show(guestfish, files.into_iter(), read)?))
    }

    fn try_out(
        &self,
        snapshot: &Snapshot,
        scratch: &Path,
        check: &Check<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let Some(Head { contents, .. }) = self.head(snapshot, run)? else {
            return self.restic.try_out(snapshot, scratch, check, run);
        };
        let (disks, state) = (restore::moved(contents.disks()?, scratch), below(scratch, &contents.state));
        scratch::try_out(&contents.description, &disks, Some(&state), scratch, check, run)
    }

    fn use_copy(&self, snapshot: &Snapshot, folder: &Path, run: &Run<'_>) -> Result<Option<String>, Stopped> {
        let Some(Head { contents, state, .. }) = self.head(snapshot, run)? else { return Ok(None) };
        let name = format!("{}-restored-{}", self.domain, snapshot.short_id());
        let xml = backup_xml::xml_for_second_guest(
            &contents.description,
            &name,
            &restore::moved(contents.disks()?, folder),
        )?;
        palisade_guests::backup::define_clone(&name, &xml, &state, &below(folder, &contents.state))
            .map_err(|why| format!("the second guest {name} cannot be defined: {why}"))?;
        Ok(Some(format!(
            "The guest {name} has these disks, and no network. To start it, run `virsh start {name}`"
        )))
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        self.restic.verify(part, run)
    }
}
