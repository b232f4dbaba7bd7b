//! The two rules whose cases are too rare for the seeded histories of `plan::simulation`.

use std::cell::{Cell, RefCell};

use palisade_client::notes::NoteWriteOutcome;

use super::*;
use crate::notes::poll_once;

/// A counter.
impl NoteContent for u32 {
    fn head(&self) -> NoteHead {
        NoteHead::default()
    }
}

/// The hosts a and b, as a sees them.
#[derive(Default)]
struct Pair {
    disks: RefCell<[Option<Note<u32>>; 2]>,
    loses_answer: Cell<bool>,
    /// Arrives at b just before a's first version does.
    rival: RefCell<Option<Note<u32>>>,
}

impl NoteTransport<u32> for Pair {
    async fn status(&self) -> Result<Status, String> {
        let view = vec!["a".to_owned(), "b".to_owned()];
        Ok(Status { host: "a".to_owned(), quorate: true, view, ..Status::default() })
    }

    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String> {
        Ok(self.fetch(host, "").await?.into_iter().map(|note| note.head).collect())
    }

    async fn fetch(&self, host: &str, _: &str) -> Result<Option<Note<u32>>, NoteError> {
        Ok(self.disks.borrow()[usize::from(host == "b")].clone())
    }

    async fn store(&self, host: &str, write: &NoteWrite<u32>) -> Result<bool, String> {
        let mut disks = self.disks.borrow_mut();
        disks[1] = self.rival.take().or(disks[1].take());
        let disk = &mut disks[usize::from(host == "b")];
        let stored = NoteWriteOutcome::decide(
            &write.note.head,
            disk.as_ref().map(|old| &old.head),
            write.requires_higher_version,
        );
        if stored == NoteWriteOutcome::Stored {
            *disk = Some(write.note.clone());
        }
        if self.loses_answer.take() {
            Err("no answer".to_owned())
        } else {
            Ok(stored != NoteWriteOutcome::Outdated)
        }
    }

    async fn pause(&self, _: Duration) {}

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_ms(&self) -> u64 {
        0
    }
}

fn count(pair: &Pair, needs: RequiredHosts) -> Result<u32, NoteError> {
    poll_once(update(pair, "count", needs, |count, _| Ok(NoteChange::unjournaled(count.unwrap_or(0) + 1))))
}

#[test]
fn a_change_whose_answer_is_lost_is_applied_once() {
    for needs in [RequiredHosts::LocalOnly, RequiredHosts::Quorum, RequiredHosts::AllMembersPersisted] {
        let pair = Pair { loses_answer: true.into(), ..Pair::default() };
        assert_eq!(count(&pair, needs).unwrap(), 1);
        assert_eq!(pair.disks.take().map(|note| note.unwrap().content), [1, 1]);
    }
}

#[test]
fn another_version_with_the_same_number_does_not_count_as_ours() {
    let head = NoteHead { version: QUORUM_VERSION_STEP, written_by: "b".to_owned(), ..NoteHead::default() };
    let pair = Pair { rival: Some(Note { head, content: 7 }).into(), ..Pair::default() };
    assert!(matches!(count(&pair, RequiredHosts::AllMembersPersisted), Err(NoteError::Refused(_))));
}
