//! Tests two cases that are too rare for the seeded simulation in `plan::simulation` to find.

use std::cell::{Cell, RefCell};

use palisade_client::notes::NoteWriteOutcome;

use super::*;
use crate::notes::poll_once;

/// The note in these tests is a counter.
impl NoteContent for u32 {
    fn head(&self) -> NoteHead {
        NoteHead::default()
    }
}

/// A fake cluster with the hosts `a` and `b`. The code under test runs on `a`.
#[derive(Default)]
struct TwoHosts {
    disks: RefCell<[Option<Note<u32>>; 2]>,
    loses_next_answer: Cell<bool>,
    /// A note that `b` stores just before the first write from `a`.
    competing_note: RefCell<Option<Note<u32>>>,
}

impl NoteTransport<u32> for TwoHosts {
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
        disks[1] = self.competing_note.take().or(disks[1].take());
        let disk = &mut disks[usize::from(host == "b")];
        let outcome = NoteWriteOutcome::decide(
            &write.note.head,
            disk.as_ref().map(|old| &old.head),
            write.requires_higher_version,
        );
        if outcome == NoteWriteOutcome::Stored {
            *disk = Some(write.note.clone());
        }
        if self.loses_next_answer.take() {
            Err("no answer".to_owned())
        } else {
            Ok(outcome != NoteWriteOutcome::Outdated)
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

fn increment_counter(hosts: &TwoHosts, required_hosts: RequiredHosts) -> Result<u32, NoteError> {
    poll_once(update(hosts, "count", required_hosts, |count, _| {
        Ok(NoteChange::unjournaled(count.unwrap_or(0) + 1))
    }))
}

#[test]
fn a_change_whose_answer_is_lost_is_applied_once() {
    for required_hosts in
        [RequiredHosts::LocalOnly, RequiredHosts::Quorum, RequiredHosts::AllMembersPersisted]
    {
        let hosts = TwoHosts { loses_next_answer: true.into(), ..TwoHosts::default() };
        assert_eq!(increment_counter(&hosts, required_hosts).unwrap(), 1);
        assert_eq!(hosts.disks.take().map(|note| note.unwrap().content), [1, 1]);
    }
}

#[test]
fn competing_change_with_the_same_version_number_is_detected() {
    let head = NoteHead { version: QUORUM_VERSION_STEP, written_by: "b".to_owned(), ..NoteHead::default() };
    let hosts = TwoHosts { competing_note: Some(Note { head, content: 7 }).into(), ..TwoHosts::default() };
    assert!(matches!(
        increment_counter(&hosts, RequiredHosts::AllMembersPersisted),
        Err(NoteError::Refused(_))
    ));
}
