//! Makes a backup of the running guest. An increment is made only if the guest's bitmaps provably count from the last backup of an intact chain.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use nix::sys::statvfs::statvfs;
use palisade_client::jobs::JobFailureCause;
use palisade_os::file;

use super::VirtNbdBackup;
use super::blocks::Blocks;
use super::chains::{self, Chains};
use super::intact::Intact;
use super::next::Next;
use super::point::Point;
use crate::backup::guest;
use crate::backup::guest::bitmaps::{Guest, checkpoint};
use crate::backup::guest::guard::Guard;
use crate::backup::save::SAVING;
use crate::backup::tool::{Saved, Snapshot, needs_full};
use crate::disks::bytes_in;
use crate::job::Stopped;
use crate::run::Run;
use crate::trouble::Trouble;
use crate::truncate_line;

/// From version 2.21 on, an increment leaves out the blocks that the guest has discarded or zeroed. A restore would bring back their old data.
const ALL_CHANGES: &str = "--no-sparse-detection";
/// A file system with fewer free blocks is full.
const FULL_BLOCKS: nix::libc::fsblkcnt_t = 256;
/// So much of the tool's log is read (SAFE-12), and so much of it is shown.
const LOG_MAX: u64 = 1 << 20;
const REASON_MAX: usize = 400;

impl VirtNbdBackup<'_> {
    pub(super) fn save_guest(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        let (chains, mut intact) = (self.chains(), self.intact());
        guest::check_is_free(self.domain)?;
        let guest = Guest::read(self.domain, run)?;
        let mut next = match self.increment(&guest, earlier, &mut intact, run)? {
            Ok(increment) => increment,
            Err(why) => {
                eprintln!("making a full backup, because {why}");
                Next {
                    chain: Chains::new_name(SystemTime::now())?,
                    number: guest.prevents_checkpoints().is_none().then_some(0),
                    point: Point::default(),
                    blocks: Blocks::new(&guest.sizes),
                    changed: BTreeMap::new(),
                }
            }
        };
        chains.begin(&next.chain)?;
        // Whatever goes wrong from here on, the next backup is a full one.
        guest.remove_marks(run)?;
        if next.number == Some(0) {
            guest.remove_checkpoints(run)?;
        }
        let (folder, number) = (chains.folder(&next.chain), next.number.unwrap_or(0));
        let (id, before) = (format!("{}/{number}", next.chain), bytes_in(&folder));
        next.point.time =
            humantime::format_rfc3339_millis(SystemTime::now().max(SystemTime::UNIX_EPOCH)).to_string();
        // The tool makes a full backup only into an empty folder, so the state is written afterwards.
        let state = palisade_guests::backup::capture_state(self.domain)?;
        self.run_tool(&guest, next.number, &folder, run)?;
        next.add_state(state, &folder)?;

        let after = Guest::read(self.domain, run)?;
        if !after.is_same(&guest) {
            return Err("the backup is incomplete: the guest has restarted or got other disks meanwhile"
                .to_owned()
                .into());
        }
        if let Some(number) = next.number {
            after.mark(&id, number, run)?;
        }
        next.read_back(&guest, &folder, &mut intact, run)?;
        next.blocks.store(&folder)?;
        chains.add(&next.chain, number, &next.point)?;
        intact.store();
        Ok(Saved {
            id,
            bytes: next.point.bytes,
            new_bytes: Some(bytes_in(&folder).saturating_sub(before)),
            ..Saved::default()
        })
    }

    /// The next increment, or why none can be made. The guest names the chain, so neither a clock nor the state of the repository can mislead.
    fn increment(
        &self,
        guest: &Guest<'_>,
        earlier: &[Snapshot],
        intact: &mut Intact,
        run: &Run<'_>,
    ) -> Result<Result<Next, String>, Stopped> {
        let next = match self.following(guest, earlier) {
            Ok(next) => next,
            Err(why) => return Ok(Err(why)),
        };
        for name in &next.point.files {
            if let Err(damage) = intact.check(&next.point, &self.chains().folder(&next.chain), name, run)? {
                return Ok(Err(damage.text));
            }
        }
        Ok(Ok(next))
    }

    fn following(&self, guest: &Guest<'_>, earlier: &[Snapshot]) -> Result<Next, String> {
        guest.prevents_checkpoints().map_or(Ok(()), Err)?;
        let id = guest.marked().ok_or("no backup has succeeded since the guest has opened its disks")?;
        let chains = self.chains();
        let is_last = |(chain, number): &(&str, u32)| {
            chains.is_own(chain) && chains.numbers(chain).is_ok_and(|numbers| numbers.last() == Some(number))
        };
        let (chain, number) = chains::split(id)
            .filter(is_last)
            .ok_or_else(|| format!("the repository lacks the last backup {id}"))?;
        let of_chain: Vec<_> =
            earlier.iter().filter(|one| one.chain.as_deref() == Some(chain)).cloned().collect();
        // A clock that was put back could keep a chain young for ever.
        if needs_full(&of_chain, self.full_every) || of_chain.iter().any(|one| one.age().is_none()) {
            return Err(
                "the last full backup is older than `full_every`, or the clock has changed".to_owned()
            );
        }
        let (folder, point) = (chains.folder(chain), chains.point(chain, number).map_err(|why| why.text)?);
        let files = guest.disks.iter().map(|disk| (&disk.target, &disk.file));
        let sizes = point.images.iter().map(|(target, image)| (target, &image.bytes));
        if files.collect::<BTreeMap<_, _>>().into_iter().ne(&point.disks) || sizes.ne(&guest.sizes) {
            return Err("a disk was added, removed, moved or resized".to_owned());
        }
        let changed = guest
            .changed_since(id, number)
            .ok_or("another program has changed the guest's checkpoints or bitmaps")?;
        // The tool takes the parent of an increment from this list.
        let listed = fs::read(folder.join(format!("{}.cpt", self.domain))).unwrap_or_default();
        let listed: Vec<String> = serde_json::from_slice(&listed).unwrap_or_default();
        let blocks = Blocks::load(&folder).filter(|_| listed.into_iter().eq((0..=number).map(checkpoint)));
        let blocks = blocks.ok_or_else(|| format!("files of {} have changed", folder.display()))?;
        Ok(Next { chain: chain.to_owned(), number: Some(number + 1), point, blocks, changed })
    }

    fn run_tool(
        &self,
        guest: &Guest<'_>,
        number: Option<u32>,
        folder: &Path,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let mut command = Command::new("virtnbdbackup");
        command
            .args(["--noprogress", "--uri", palisade_libvirt::SYSTEM_URI])
            .arg(format!("--domain={}", self.domain));
        command.arg("--output").arg(folder).arg("--socketfile").arg(guest::socket(self.domain)?);
        command
            .args((!guest.read_only.is_empty()).then(|| format!("--exclude={}", guest.read_only.join(","))));
        let allocated = |file| fs::metadata(file).map_or(0, |found| found.blocks() * 512);
        let mut total = guest.disks.iter().map(|disk| allocated(&disk.file)).sum();
        match number {
            None => command.args(["--level", "copy", "--raw"]),
            Some(0) => command.args(["--level", "full"]),
            Some(_) => {
                total = 0;
                let has_option = run.ask(Command::new("virtnbdbackup").arg("--help"))?.contains(ALL_CHANGES);
                command.args(["--level", "inc"]).args(has_option.then_some(ALL_CHANGES))
            }
        };
        let before = bytes_in(folder);
        Guard::during(self.domain, &guest.sizes, run, |guard| {
            let ended = run.watched(&mut command, &mut |_| {}, &mut || {
                guard.look(run)?;
                // This waits while the repository takes no writes, which the guard notices. The tool reports an error itself.
                drop(File::open(folder).and_then(|folder| folder.set_modified(SystemTime::now())));
                run.count(SAVING, bytes_in(folder).saturating_sub(before), total);
                Ok(())
            })?;
            Ok(ended.succeeded())
        })?
        .map_err(|why| reason(folder).unwrap_or_else(|| why.into()).into())
    }
}

/// Whether the disk of this folder has no room for a backup.
pub(super) fn is_full(folder: &Path) -> bool {
    statvfs(folder).is_ok_and(|disk| disk.blocks_available() < FULL_BLOCKS)
}

/// Why the tool has failed. Its exit status is 1 for every error, and the last lines of its output seldom tell.
fn reason(folder: &Path) -> Option<Trouble> {
    if is_full(folder) {
        let text = format!("no room in {}. Free some space, or keep fewer backups", folder.display());
        return Some(Trouble::new(JobFailureCause::Full, text));
    }
    // Without its log, the failure of the tool is reported as it is.
    let files = file::list(folder).ok()?.into_iter();
    let logs = files.filter(|file| file.extension().is_some_and(|end| end == "log"));
    let log =
        File::open(logs.max_by_key(|log| fs::metadata(log).and_then(|log| log.modified()).ok())?).ok()?;
    let mut lines = BufReader::new(log.take(LOG_MAX)).lines().map_while(Result::ok);
    let line = lines.find(|line| [" ERROR ", " CRITICAL "].iter().any(|level| line.contains(level)))?;
    let error = line.split_once("]: ")?.1;
    // Python writes an error of the system as `[Errno 122] WrittenDisk quota exceeded`, before the name of the file.
    let errno = error.split_once("[Errno ").and_then(|(_, rest)| rest.split_once(']')?.0.parse::<i32>().ok());
    let has_no_room = errno.is_some_and(|errno| [nix::libc::ENOSPC, nix::libc::EDQUOT].contains(&errno));
    let cause = if has_no_room { JobFailureCause::Full } else { JobFailureCause::Other };
    Some(Trouble::new(cause, format!("virtnbdbackup: {}", truncate_line(error, REASON_MAX))))
}
