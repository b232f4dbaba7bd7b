//! Makes the copy on this host anew from the primary. What only this host has is listed, and kept if clients were told that it is safe.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use palisade_client::copies::CopySettings;
use palisade_proto::HostId;
use palisade_proto::copies::{CopyRegister, CopyState};

use super::probe::ROOM;
use super::server::{Server, standby_name};
use super::session::{has_checkpoint_there, size_there, start_there, tablespaces_there};
use super::tablespaces::Tablespaces;
use crate::copy_file::CopyFile;
use crate::files::{at, free_bytes, output, sync_folder};

/// How a copy is made anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Old {
    /// Change the old copy back to where it had left the primary's data. If that is not possible, copy all data, and remove the old copy
    /// afterwards.
    Rewind,
    /// Copy all data, and keep the old copy: an operator has accepted the loss of its writes.
    Keep,
    /// Remove the old copy first, as an operator has asked.
    Remove,
}

/// The longest `checkpoint_timeout` of PostgreSQL.
const CHECKPOINT: Duration = Duration::from_secs(24 * 3600);

/// A copy was made anew.
pub(super) struct Done {
    /// For people.
    pub(super) what: String,
    /// A folder with data that only this host had.
    pub(super) kept_aside: Option<String>,
}

/// The primary from which a copy was made. The copy is whole only when it has read this primary's log.
pub(super) struct Source {
    start: String,
    /// The copy was rewound, so a copy of all data may still help if it does not start.
    pub(super) is_rewound: bool,
}

impl Source {
    /// Whether this host runs another primary, whose log may not lead on from the copy, such as after a restore.
    pub(super) fn is_replaced(&self, server: &Server, settings: &CopySettings, primary: HostId) -> bool {
        let Some(host) = settings.hosts.get(&primary) else { return false };
        start_there(server, settings, &host.address.to_string()).is_ok_and(|start| start != self.start)
    }
}

/// Makes the copy anew. The server is stopped at the end.
pub(super) fn remake(
    server: &Server,
    settings: &CopySettings,
    primary: HostId,
    old: Old,
) -> Result<(Done, Source), String> {
    let file = CopyFile::new(settings.me, CopyState::Partial, CopyRegister::default());
    let control = server.data.join("global/pg_control");
    let before = CopyFile::read(&server.data, settings.me, control.exists());
    if control.exists() {
        // A power failure from now on leaves a copy that nobody starts.
        // On a full disk, only the other way is possible: data without the file is partial, too.
        file.write(&server.data).or_else(|_| CopyFile::remove(&server.data))?;
    }
    server.stop()?;
    if old == Old::Rewind && before.state == CopyState::Partial && before.is_made {
        // The last copy has never become whole: it has changes that its log lacks, which `pg_rewind` would not take back.
        fs::remove_file(&control).map_err(at(&control))?;
    }
    let host = settings.hosts.get(&primary).ok_or("the configuration no longer has the primary")?;
    server.write_password(settings)?;
    let address = host.address.to_string();
    let login = server.login(&address, &standby_name(settings.me));
    let start = start_there(server, settings, &address)?;
    let rewound = match old {
        Old::Rewind if control.exists() => {
            await_checkpoint(server, settings, &address)?;
            rewind(server, &login)
        }
        Old::Rewind | Old::Keep | Old::Remove => Err(String::new()),
    };
    let source = Source { start, is_rewound: rewound.is_ok() };
    let done = match rewound {
        Ok(done) => done,
        Err(why) => {
            if !why.is_empty() {
                eprintln!("PostgreSQL copies all data from the primary, because {why}");
            }
            let tablespaces = Tablespaces::new(server, tablespaces_there(server, settings, &address)?)?;
            copy_all(server, &login, old, size_there(server, settings, &address)?, &tablespaces)?
        }
    };
    CopyFile { is_made: true, ..file }.write(&server.data)?;
    Ok((done, source))
}

/// Until the first checkpoint after a promotion, `pg_rewind` takes the primary's previous timeline for its present one, and leaves a copy that
/// never starts. An immediate checkpoint would hold up the primary's clients.
fn await_checkpoint(server: &Server, settings: &CopySettings, address: &str) -> Result<(), String> {
    let end = Instant::now() + CHECKPOINT;
    while !has_checkpoint_there(server, settings, address)? {
        if Instant::now() > end {
            return Err("the primary has not completed a checkpoint since its promotion".to_owned());
        }
        crate::pause(Duration::from_millis(500));
    }
    Ok(())
}

/// Takes back the writes that the primary lacks, which is quick.
fn rewind(server: &Server, login: &str) -> Result<Done, String> {
    let rewind = |options: &[&str]| {
        let mut command = server.program("pg_rewind");
        command.arg("--target-pgdata").arg(&server.data).arg("--source-server").arg(login);
        command.arg("--config-file").arg(server.config.join("postgresql.conf")).args(options);
        command
    };
    let tried = rewind(&["--dry-run"]).output().map_err(|error| format!("pg_rewind: {error}"))?;
    // The program writes its progress as errors.
    let words = String::from_utf8_lossy(&tried.stderr).into_owned() + &String::from_utf8_lossy(&tried.stdout);
    if words.contains("no rewind required") {
        return Err("the copy cannot follow the primary, although it has no writes of its own".to_owned());
    }
    let kept_aside = match fork(&words) {
        Some((position, timeline)) => keep_own_writes(server, &position, &timeline)?,
        None => None,
    };
    output(&mut rewind(&[]))?;
    Ok(Done {
        what: "the copy was changed back to where it had left the primary's data".to_owned(),
        kept_aside,
    })
}

/// `servers diverged at WAL location 0/3000060 on timeline 1`
fn fork(words: &str) -> Option<(String, String)> {
    let (_, place) = words.split_once("diverged at WAL location ")?;
    let (position, rest) = place.split_once(" on timeline ")?;
    Some((position.to_owned(), rest.split_whitespace().next()?.to_owned()))
}

/// Lists the transactions that only this copy has, and keeps their part of the log. No client was told that they are safe.
fn keep_own_writes(server: &Server, position: &str, timeline: &str) -> Result<Option<String>, String> {
    let log = server.data.join("pg_wal");
    let mut dump = server.program("pg_waldump");
    dump.arg("--path").arg(&log).args(["--timeline", timeline, "--start", position, "--rmgr", "Transaction"]);
    // It ends with an error at the end of the log.
    let dumped = dump.output().map_err(|error| format!("pg_waldump: {error}"))?;
    let text = String::from_utf8_lossy(&dumped.stdout);
    let commits: Vec<&str> = text.lines().filter(|line| line.contains("COMMIT")).collect();
    if commits.is_empty() {
        return Ok(None);
    }
    let kept = beside(server, "own-writes");
    fs::create_dir(&kept).map_err(at(&kept))?;
    let write = || -> std::io::Result<()> {
        fs::write(kept.join("transactions.txt"), commits.join("\n") + "\n")?;
        let first = segment(position, timeline);
        for entry in fs::read_dir(&log)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_segment = name.len() == 24 && name.chars().all(|one| one.is_ascii_hexdigit());
            if is_segment
                && first.as_ref().is_none_or(|first| name.get(..8) == first.get(..8) && name >= *first)
            {
                fs::copy(entry.path(), kept.join(&name))?;
            }
        }
        Ok(())
    };
    write().map_err(at(&kept))?;
    Ok(Some(kept.display().to_string()))
}

/// The file of the log that holds a position, with segments of 16 MiB. `None`: keep all files.
fn segment(position: &str, timeline: &str) -> Option<String> {
    let (high, low) = position.split_once('/')?;
    let (high, low) = (u64::from_str_radix(high, 16).ok()?, u64::from_str_radix(low, 16).ok()?);
    Some(format!("{:08X}{high:08X}{:08X}", timeline.parse::<u64>().ok()?, low >> 24))
}

/// Copies everything into a new folder, which then takes the place of the old one. The primary has so many `bytes`.
fn copy_all(
    server: &Server,
    login: &str,
    old: Old,
    bytes: u64,
    tablespaces: &Tablespaces,
) -> Result<Done, String> {
    let new = server.data.with_extension("palisade-new");
    remove(&new)?;
    tablespaces.remove_new()?;
    if old == Old::Remove {
        tablespaces.remove_old()?;
        remove(&server.data)?;
    }
    // A copy that fills the disk again and again would harm everything else on it.
    let folder = server.data.parent().unwrap_or(&server.data);
    let (free, needed) = (free_bytes(folder)?, bytes + ROOM);
    if free < needed {
        let way_out = match old {
            Old::Rewind => "Free some space, or remove the old copy with `palisade copy rebuild`",
            Old::Keep | Old::Remove => "Free some space",
        };
        return Err(format!(
            "{} has {} MiB free, and a new copy needs {} MiB. {way_out}",
            folder.display(),
            free >> 20,
            needed.div_ceil(1 << 20)
        ));
    }
    let mut copy = server.program("pg_basebackup");
    copy.arg("--pgdata").arg(&new).arg("--dbname").arg(login).args(tablespaces.options());
    if let Err(why) = output(copy.args(["--wal-method=stream", "--checkpoint=spread", "--no-slot"])) {
        remove(&new)?;
        tablespaces.remove_new()?;
        return Err(why);
    }
    let before = beside(server, "before");
    let has_old = server.data.exists();
    if has_old {
        fs::rename(&server.data, &before).map_err(at(&before))?;
    }
    tablespaces.exchange(&new, &before, old == Old::Keep)?;
    fs::rename(&new, &server.data).map_err(at(&server.data))?;
    server.data.parent().map_or(Ok(()), sync_folder)?;
    if has_old && old != Old::Keep {
        remove(&before)?;
    }
    let kept_aside = (has_old && old == Old::Keep).then(|| before.display().to_string());
    Ok(Done { what: "all data was copied from the primary".to_owned(), kept_aside })
}

/// A name beside the data, with the time.
fn beside(server: &Server, what: &str) -> PathBuf {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    server.data.with_file_name(format!("{}.{what}-{now}", server.name))
}

pub(super) fn remove(folder: &Path) -> Result<(), String> {
    if !folder.exists() {
        return Ok(());
    }
    output(Command::new("rm").arg("--recursive").arg("--").arg(folder)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_where_two_copies_parted_is_read_from_pg_rewind() {
        let words =
            "pg_rewind: servers diverged at WAL location 0/3000060 on timeline 1\npg_rewind: rewinding";
        assert_eq!(fork(words), Some(("0/3000060".to_owned(), "1".to_owned())));
        assert_eq!(fork("pg_rewind: no rewind required"), None);
        assert_eq!(segment("16/B374D848", "2").as_deref(), Some("0000000200000016000000B3"));
    }
}
