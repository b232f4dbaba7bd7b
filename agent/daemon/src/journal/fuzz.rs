//! A fuzz target for the recovery of a journal file that was damaged or cut short on the disk.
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

/// Checks that a damaged journal can be opened again: everything up to the last valid line is kept, the rest
/// is saved in another file, and the chain continues from that line.
///
/// # Panics
/// Panics if a check fails.
pub fn journal_file(bytes: &[u8]) {
    let dir = std::env::temp_dir().join(format!(".palisade-fuzz-journal-{}", std::process::id()));
    drop(PrivateFiles.remove_all(&dir));
    fs::create_dir_all(&dir).expect("cannot make a directory for the journal");
    let mut input = FuzzInput::new(bytes);
    let intact = arbitrary_journal(&mut input);
    let mut damaged = intact.clone();
    for _ in 0..input.read_below(4) {
        damage(&mut damaged, &mut input);
    }
    let path = dir.join(files::file_name(1));
    fs::write(&path, &damaged).unwrap();
    let before = verify_file(&damaged);
    let recovered = file::recover(&dir, FILE_BYTES).expect("a damaged journal must be recoverable");
    match &recovered.current_file {
        Some(current) => {
            let kept = fs::read(&path).unwrap();
            assert_eq!((kept.len() as u64, kept.last()), (current.synced_len, Some(&b'\n')));
            assert!(damaged.starts_with(&kept), "a line was changed");
            let last = kept[..kept.len() - 1].rsplit(|byte| *byte == b'\n').next().unwrap();
            assert_eq!(verify_hash(last), Some(recovered.chain_end.hash));
            if let Ok(before) = &before {
                assert_eq!(
                    (before.last_number, before.last_hash),
                    (recovered.chain_end.line_number, recovered.chain_end.hash)
                );
                assert_eq!(before.unfinished_bytes as usize, damaged.len() - kept.len());
            }
        }
        None => assert!(
            recovered.chain_end.line_number == 0 && !path.exists(),
            "the journal has a file without a valid line"
        ),
    }
    for file::TornTail { bytes: torn_bytes, moved_to } in &recovered.torn_tails {
        let saved_tail =
            fs::read(moved_to.as_ref().expect("the torn tail must be saved when the disk has room")).unwrap();
        assert!(
            saved_tail.len() as u64 == *torn_bytes && damaged.ends_with(&saved_tail),
            "the end of the journal that was cut off is not saved"
        );
    }
    let mut lines = 0;
    scan(&dir, |_| {
        lines += 1;
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    assert!(lines >= u64::from(recovered.current_file.is_some()));
    let last = last_matching(&dir, "\"n\":", |_| true).unwrap();
    assert_eq!(
        last.map_or(0, |line| line.number),
        recovered.chain_end.line_number,
        "the newest line is not the end of the chain"
    );
    match verify(&dir) {
        Ok(summary) => {
            assert_eq!((summary.last_number, summary.unfinished_bytes), (recovered.chain_end.line_number, 0))
        }
        Err(error) => assert_printable(&error.to_string().replace(&dir.display().to_string(), "")),
    }
    drop(PrivateFiles.remove_all(&dir));
}
