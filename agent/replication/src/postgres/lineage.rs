//! Decides whether a standby can still follow a primary. It cannot if the WAL that it needs is gone, if its WAL differs from the primary's,
//! or if `stall` has found it stuck. A standby that receives nothing for any other reason keeps its data.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_client::replication::REPLICA_FILE;
use palisade_core::status::WalPosition;
use palisade_os::file;
use palisade_postgres::Lsn;
use palisade_postgres::files::{RESTORED_AT_MARKER, WAL_POSITIONS_FILE};
use ring::digest::{SHA256, digest};

use super::remote::RemoteServer;
use super::server::LocalServer;
use super::wal_positions::SeenPositions;
use crate::files::with_path;
use crate::replica_file::ReplicaFile;

/// So much of the last WAL is compared. Each record has a checksum, and names the record before it.
const COMPARED_BYTES: usize = 16 << 10;
/// The header of the next record begins within so many bytes after the last one that is not zero.
const COMPARED_ZEROS: u64 = 16 << 10;
/// A `pg_switch_wal()` leaves zeros up to the end of the file. They are skipped in such steps.
const STEP_BYTES: u64 = 64 << 10;

const HAS_OWN_WRITES: &str = "it has writes that the primary lacks";
const IS_STUCK: &str = "it cannot get or apply the primary's next WAL record, even after a restart";

/// Whether a standby can follow a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lineage {
    /// Nothing shows that it cannot. The primary writes this timeline.
    CanFollow(u32),
    /// It has to be made anew, for this reason.
    NeedsRebuild(&'static str),
    /// SAFE-13: it has writes that the primary has had and lost. Only an operator may discard them.
    AheadOfPrimary,
    /// It has such writes, but the primary's data is of a newer generation. So an operator has given them up, and they are set aside.
    OlderGeneration,
}

/// Compares a standby that has applied the WAL up to `end` with its primary. An error if the primary has not answered.
///
/// SAFE-13: a standby that `is_stuck` goes through the same test for lost writes as one whose WAL differs.
pub(super) fn compare_with_primary(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
    end: Lsn,
    own: &SeenPositions,
    is_stuck: bool,
) -> Result<Lineage, String> {
    let listed = primary.query_value(
        "select coalesce(string_agg(name, ' ' order by name), '') from pg_ls_dir('pg_wal', false, false) name where not pg_is_in_recovery()",
    )?;
    // The names go into queries.
    let theirs: Vec<&str> =
        listed.split(' ').filter(|name| is_history(name) || is_wal_segment(name)).collect();
    if theirs.is_empty() {
        return Err("it is not promoted yet".to_owned());
    }
    let (folder, segment_bytes) = (
        server.data_folder.join("pg_wal"),
        server.cluster.read_control_data(&server.data_folder)?.segment_bytes,
    );
    let difference = compare(&folder, segment_bytes, end, &theirs, has_the_same(primary))?;
    let Some(why) = difference.or(is_stuck.then_some(IS_STUCK)) else {
        let timeline = primary
            .query_value("select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint")?;
        return Ok(Lineage::CanFollow(
            timeline.parse().map_err(|error| format!("timeline {timeline}: {error}"))?,
        ));
    };
    let system = primary.system_identifier()?;
    let Some(seen) = own.expected_position_of(primary.host).filter(|seen| seen.system_identifier == system)
    else {
        return Ok(Lineage::NeedsRebuild(why));
    };
    let history = primary.query_value(
        "select coalesce(encode(pg_read_binary_file('pg_wal/' || timeline || '.history', 0, 16777216, true), 'escape'), '') \
         || chr(10) || ('x' || timeline)::bit(32)::int || chr(9) || pg_current_wal_lsn() \
         from left(pg_walfile_name(pg_current_wal_lsn()), 8) timeline",
    )?;
    let is_lost = match position_fate(&history, seen) {
        PositionFate::DiscardedByRestore => false,
        PositionFate::Lost => true,
        PositionFate::InHistory if own.is_ahead_of_primary => true,
        PositionFate::InHistory => {
            match compare_records(&folder, segment_bytes, Lsn(seen.lsn), &theirs, has_the_same(primary))? {
                Some(why) if why == HAS_OWN_WRITES => true,
                // The primary has recycled that WAL.
                Some(_) => {
                    let file = primary.query_value(&format!(
                        "select encode(pg_read_binary_file('{WAL_POSITIONS_FILE}', 0, 1048576, true), 'escape')"
                    ))?;
                    let there = serde_json::from_str::<SeenPositions>(&file).ok();
                    there.zip(own.newest_write_ms).is_some_and(|(there, ms)| there.was_rolled_back(seen, ms))
                }
                None => false,
            }
        }
    };
    if !is_lost {
        return Ok(Lineage::NeedsRebuild(why));
    }
    Ok(if has_newer_generation(server, primary)? {
        Lineage::OlderGeneration
    } else {
        Lineage::AheadOfPrimary
    })
}

fn has_newer_generation(server: &LocalServer, primary: &mut RemoteServer<'_>) -> Result<bool, String> {
    let text = primary.query_value(&format!(
        "select coalesce(encode(pg_read_binary_file('{REPLICA_FILE}', 0, 1048576, true), 'escape'), '')"
    ))?;
    // A file that cannot be read shows no generation, so the standby keeps its data.
    let files = serde_json::from_str::<ReplicaFile>(&text).ok().zip(ReplicaFile::find(&server.data_folder)?);
    Ok(files.is_some_and(|(theirs, own)| theirs.sync_set.supersedes(&own.sync_set)))
}

/// What a primary's history says about a position that it once had.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PositionFate {
    /// Its WAL passes the position, though maybe with other records.
    InHistory,
    /// An operator has restored a backup since.
    DiscardedByRestore,
    Lost,
}

/// Each line of `history` has a timeline, its end, and the reason for the next one. The last line is about the present timeline.
pub(super) fn position_fate(history: &str, seen: &WalPosition) -> PositionFate {
    let read = |line: &str| {
        let mut words = line.split_whitespace();
        Some((
            words.next()?.parse::<u32>().ok()?,
            words.next()?.parse::<Lsn>().ok()?,
            line.contains(RESTORED_AT_MARKER),
        ))
    };
    let ends: Vec<_> = history.lines().filter_map(read).collect();
    if ends
        .iter()
        .zip(ends.iter().skip(1))
        .any(|((.., is_restore), (next, ..))| *is_restore && *next > seen.timeline)
    {
        PositionFate::DiscardedByRestore
    } else if ends.iter().any(|(timeline, end, _)| *timeline == seen.timeline && end.0 >= seen.lsn)
        // The file with the earlier timelines was deleted.
        || ends.first().is_some_and(|(oldest, ..)| *oldest > seen.timeline)
    {
        PositionFate::InHistory
    } else {
        PositionFate::Lost
    }
}

fn has_the_same(primary: &mut RemoteServer<'_>) -> impl FnMut(&str, u64, &[u8]) -> Result<bool, String> {
    |name, offset, own| {
        let theirs = format!("pg_read_binary_file('pg_wal/{name}', {offset}, {}, false)", own.len());
        primary.query_bool(&format!(
            "select sha256({theirs}) = decode('{}', 'base64')",
            STANDARD.encode(digest(&SHA256, own))
        ))
    }
}

/// The newest timeline of which this data directory has WAL.
pub(super) fn newest_timeline(data: &Path) -> Result<u32, String> {
    let names = names_in(&data.join("pg_wal"))?;
    let newest = names.iter().filter(|name| is_wal_segment(name)).max();
    let timeline = newest.and_then(|name| u32::from_str_radix(name.get(..8)?, 16).ok());
    timeline.ok_or_else(|| format!("{} has no WAL", data.display()))
}

/// The history files of timelines of which this data directory has no WAL. A standby has fetched them from another server.
pub(super) fn foreign_history_files(data: &Path) -> Result<Vec<PathBuf>, String> {
    let folder = data.join("pg_wal");
    let names = names_in(&folder)?;
    let Some(newest) = names.iter().filter(|name| is_wal_segment(name)).max() else { return Ok(Vec::new()) };
    // Both kinds of names begin with the timeline, in eight hexadecimal digits.
    let is_foreign = |name: &&String| is_history(name) && name.get(..8) > newest.get(..8);
    Ok(names.iter().filter(is_foreign).map(|name| folder.join(name)).collect())
}

/// Whether `palisade restore` has made this data, and no promotion has begun a timeline since.
pub(super) fn is_restored(data: &Path) -> bool {
    let folder = data.join("pg_wal");
    // Data whose WAL cannot be read does not start.
    let newest = names_in(&folder).unwrap_or_default().into_iter().filter(|name| is_history(name)).max();
    let history = newest.and_then(|name| fs::read(folder.join(name)).ok()).unwrap_or_default();
    String::from_utf8_lossy(&history)
        .trim_end()
        .lines()
        .next_back()
        .is_some_and(|last| last.contains(RESTORED_AT_MARKER))
}

/// A missing folder is an error too, because no WAL would compare as equal to the primary's.
fn names_in(folder: &Path) -> Result<Vec<String>, String> {
    file::entries(folder).map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Compares this host's WAL in `folder` with the primary's, which has the files `theirs`, in the order of their names. `has_the_same` says
/// whether one of them has these bytes at this offset.
fn compare(
    folder: &Path,
    segment_bytes: u64,
    end: Lsn,
    theirs: &[&str],
    mut has_the_same: impl FnMut(&str, u64, &[u8]) -> Result<bool, String>,
) -> Result<Option<&'static str>, String> {
    if let Some(history) = names_in(folder)?.iter().filter(|name| is_history(name)).max() {
        let text = fs::read(folder.join(history)).map_err(with_path(folder))?;
        if !theirs.contains(&history.as_str()) || !has_the_same(history, 0, &text)? {
            return Ok(Some("it is on a timeline that the primary does not have"));
        }
    }
    compare_records(folder, segment_bytes, end, theirs, has_the_same)
}

/// As [`compare`], only for the records before `end`.
fn compare_records(
    folder: &Path,
    segment_bytes: u64,
    end: Lsn,
    theirs: &[&str],
    mut has_the_same: impl FnMut(&str, u64, &[u8]) -> Result<bool, String>,
) -> Result<Option<&'static str>, String> {
    let last = Lsn(end.0.saturating_sub(1));
    let holds = |name: &str, position: Lsn| {
        is_wal_segment(name) && name.ends_with(&position.segment_name(segment_bytes))
    };
    // The primary's own timeline has the highest number.
    let Some(their_file) = theirs.iter().rfind(|name| holds(name, last)) else {
        return Ok((!theirs.iter().any(|name| holds(name, end)))
            .then_some("the primary does not have the WAL that it needs"));
    };
    let mut differs = false;
    // The file of a new timeline may be only half there.
    for name in names_in(folder)?.iter().filter(|name| holds(name, last)) {
        let file = File::open(folder.join(name)).map_err(with_path(folder))?;
        let Some((offset, bytes)) =
            last_records(&file, last.0 % segment_bytes + 1).map_err(with_path(folder))?
        else {
            continue;
        };
        if has_the_same(their_file, offset, &bytes)? {
            return Ok(None);
        }
        differs = true;
    }
    Ok(differs.then_some(HAS_OWN_WRITES))
}

/// The last bytes before `end` that are not just zeros, with their offset. Some of the zeros after them belong to them: the file of an
/// earlier timeline agrees with the primary's up to its last record, and says nothing about the WAL after it.
fn last_records(file: &File, mut end: u64) -> std::io::Result<Option<(u64, Vec<u8>)>> {
    let applied = end;
    while end > 0 {
        let begin = end.saturating_sub(STEP_BYTES);
        let mut bytes = vec![0; usize::try_from(end - begin).unwrap_or_default()];
        file.read_exact_at(&mut bytes, begin)?;
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            let first = last.saturating_sub(COMPARED_BYTES);
            let zeros = (applied - begin - last as u64 - 1).min(COMPARED_ZEROS);
            let records = bytes.drain(first..=last).chain((0..zeros).map(|_| 0)).collect();
            return Ok(Some((begin + first as u64, records)));
        }
        end = begin;
    }
    Ok(None)
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

pub(super) fn is_wal_segment(name: &str) -> bool {
    is_hex(name, 24)
}

fn is_history(name: &str) -> bool {
    name.strip_suffix(".history").is_some_and(|timeline| is_hex(timeline, 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 1 << 20;
    const FIRST: &str = "000000010000000000000003";
    const PROMOTED: &str = "000000020000000000000003";
    const HISTORY: &str = "00000002.history";
    /// As PostgreSQL writes it at a promotion.
    const FORK: &str = "1\t0/300008\tno recovery target specified\n";

    #[test]
    fn safe_13_only_a_restore_gives_up_what_a_primary_has_had() {
        let (promoted, restored) =
            ("no recovery target specified", format!("before 2026-12-30{RESTORED_AT_MARKER}noon"));
        for (history, expected) in [
            (format!("1\t0/10\t{promoted}\n\n2\t0/80"), PositionFate::InHistory),
            (format!("1\t0/10\t{promoted}\n\n2\t0/80\t{promoted}\n\n3\t0/90"), PositionFate::InHistory),
            ("\n3\t0/90".to_owned(), PositionFate::InHistory),
            (format!("1\t0/10\t{promoted}\n\n2\t0/78"), PositionFate::Lost),
            (format!("1\t0/10\t{promoted}\n\n2\t0/78\t{promoted}\n\n3\t0/90"), PositionFate::Lost),
            ("\n1\t0/90".to_owned(), PositionFate::Lost),
            (format!("1\t0/10\t{restored}\n\n2\t0/78"), PositionFate::Lost),
            (format!("1\t0/8\t{restored}\n\n3\t0/9"), PositionFate::DiscardedByRestore),
        ] {
            let seen = WalPosition { system_identifier: String::new(), timeline: 2, lsn: 0x80 };
            assert_eq!(position_fate(&history, &seen), expected, "{history}");
        }
    }

    #[test]
    fn only_a_history_beyond_the_newest_wal_is_foreign() {
        let data = tempfile::tempdir().unwrap();
        let wal = data.path().join("pg_wal");
        fs::create_dir(&wal).unwrap();
        for name in ["00000002.history", "0000000A.history"] {
            fs::write(wal.join(name), "").unwrap();
        }
        assert_eq!(
            foreign_history_files(data.path()),
            Ok(Vec::new()),
            "without WAL, the timeline is unknown"
        );
        fs::write(wal.join("000000020000000000000007"), "").unwrap();
        assert_eq!(foreign_history_files(data.path()), Ok(vec![wal.join("0000000A.history")]));
    }

    #[test]
    fn data_is_restored_only_until_its_first_promotion() {
        let data = tempfile::tempdir().unwrap();
        let write = |name, text: &str| fs::write(data.path().join("pg_wal").join(name), text).unwrap();
        fs::create_dir(data.path().join("pg_wal")).unwrap();
        assert!(!is_restored(data.path()));
        let restored = format!("1\t0/8\tbefore 2026-12-30{RESTORED_AT_MARKER}noon\n");
        write(HISTORY, &restored);
        assert!(is_restored(data.path()));
        write("00000003.history", &format!("{restored}\n2\t0/9\tno recovery target specified\n"));
        assert!(!is_restored(data.path()));
    }

    #[test]
    fn safe_14_only_the_files_of_the_primary_condemn_a_copy() {
        type Files<'a> = &'a [(&'a str, &'a str)];
        let (diverged, lacks, other_timeline) =
            (Some("it has writes"), Some("does not have the WAL"), Some("timeline"));
        let cases: [(Files<'_>, u64, Files<'_>, Option<&str>); 8] = [
            (&[(FIRST, "shared--")], 8, &[(FIRST, "shared--more")], None),
            (
                &[(FIRST, "shared--")],
                8,
                &[(FIRST, "shared--"), (HISTORY, FORK), (PROMOTED, "shared--more")],
                None,
            ),
            (
                &[(FIRST, "shared--mine")],
                12,
                &[(FIRST, "shared--mine"), (HISTORY, FORK), (PROMOTED, "shared--more")],
                diverged,
            ),
            // The file of the earlier timeline ends before the position, and the other one differs.
            (&[(FIRST, "shared--"), (PROMOTED, "shared--mine")], 12, &[(PROMOTED, "shared--more")], diverged),
            (&[(FIRST, "shared--")], 8, &[("000000010000000000000009", "later")], lacks),
            // It has applied a whole segment, which the primary has recycled.
            (&[(FIRST, "shared--")], SEGMENT_BYTES, &[("000000010000000000000004", "next")], None),
            (&[(HISTORY, FORK), (PROMOTED, "shared--")], 8, &[(FIRST, "shared--")], other_timeline),
            (
                &[(HISTORY, FORK), (PROMOTED, "shared--")],
                8,
                &[(HISTORY, "1\t0/300004\n"), (PROMOTED, "shared--")],
                other_timeline,
            ),
        ];
        let padded = |text: &str| [text.as_bytes(), &vec![0; SEGMENT_BYTES as usize - text.len()]].concat();
        for (own, applied, theirs, expected) in cases {
            let folder = tempfile::tempdir().unwrap();
            for (name, text) in own {
                fs::write(
                    folder.path().join(name),
                    if is_wal_segment(name) { padded(text) } else { text.as_bytes().into() },
                )
                .unwrap();
            }
            let has_the_same = |name: &str, offset: u64, bytes: &[u8]| {
                let (_, text) = theirs.iter().find(|(one, _)| *one == name).unwrap();
                Ok(padded(text)[offset as usize..].starts_with(bytes))
            };
            let (names, end): (Vec<_>, _) =
                (theirs.iter().map(|(name, _)| *name).collect(), Lsn(3 * SEGMENT_BYTES + applied));
            let found = compare(folder.path(), SEGMENT_BYTES, end, &names, has_the_same).unwrap();
            assert!(
                found.zip(expected).map_or(found == expected, |(found, words)| found.contains(words)),
                "{own:?} {theirs:?}: {found:?}"
            );
            // A primary that does not answer condemns nothing that has to be compared.
            let silent = compare(folder.path(), SEGMENT_BYTES, end, &names, |_, _, _| Err(String::new()));
            assert!(silent.is_err() || silent == Ok(found));
        }
    }
}
