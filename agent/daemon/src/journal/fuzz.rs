//! The journal's writer on files that come back from a disk damaged or torn.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::fs;

use palisade_journal::fuzz::{arbitrary_journal, damage, verify_file};
use palisade_journal::line::verify_hash;
use palisade_journal::{files, last_matching, scan, verify};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_proto::fuzz::{FuzzInput, assert_printable};

use super::file;

const FILE_BYTES: u64 = 64 * 1024;

/// A journal torn or damaged on the disk opens again: every whole line up to the last sound one stays, what follows is put
/// aside, and the chain goes on from there.
///
/// # Panics
/// If not.
pub fn journal_file(bytes: &[u8]) {
    let dir = std::env::temp_dir().join(format!(".palisade-fuzz-journal-{}", std::process::id()));
    drop(PrivateFiles.remove_all(&dir));
    fs::create_dir_all(&dir).expect("cannot make a directory for the journal");
    let mut bytes = FuzzInput::new(bytes);
    let sound = arbitrary_journal(&mut bytes);
    let mut damaged = sound.clone();
    for _ in 0..bytes.read_below(4) {
        damage(&mut damaged, &mut bytes);
    }
    let path = dir.join(files::file_name(1));
    fs::write(&path, &damaged).unwrap();
    let before = verify_file(&damaged);
    let found = file::recover(&dir, FILE_BYTES).expect("it opens again");
    match &found.current_file {
        Some(current) => {
            let kept = fs::read(&path).unwrap();
            assert_eq!((kept.len() as u64, kept.last()), (current.synced_len, Some(&b'\n')));
            assert!(damaged.starts_with(&kept), "a line was changed");
            let last = kept[..kept.len() - 1].rsplit(|byte| *byte == b'\n').next().unwrap();
            assert_eq!(verify_hash(last), Some(found.chain_end.hash));
            if let Ok(before) = &before {
                assert_eq!(
                    (before.last_number, before.last_hash),
                    (found.chain_end.line_number, found.chain_end.hash)
                );
                assert_eq!(before.unfinished_bytes as usize, damaged.len() - kept.len());
            }
        }
        None => assert!(
            found.chain_end.line_number == 0 && !path.exists(),
            "the journal has a file without a valid line"
        ),
    }
    for (torn, aside) in &found.torn_tails {
        let aside = fs::read(aside.as_ref().expect("there is room")).unwrap();
        assert!(
            aside.len() as u64 == *torn && damaged.ends_with(&aside),
            "the end of the journal that was cut off is not saved"
        );
    }
    let mut lines = 0;
    scan(&dir, |_| {
        lines += 1;
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    assert!(lines >= u64::from(found.current_file.is_some()));
    let last = last_matching(&dir, "\"n\":", |_| true).unwrap();
    assert_eq!(
        last.map_or(0, |line| line.number),
        found.chain_end.line_number,
        "the newest line is not the end of the chain"
    );
    match verify(&dir) {
        Ok(summary) => {
            assert_eq!((summary.last_number, summary.unfinished_bytes), (found.chain_end.line_number, 0))
        }
        Err(error) => assert_printable(&error.to_string().replace(&dir.display().to_string(), "")),
    }
    drop(PrivateFiles.remove_all(&dir));
}
