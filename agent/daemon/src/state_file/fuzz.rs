//! The state as it lies in `/run`: arbitrary bytes, and arbitrary content behind a right checksum.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::sync::Arc;

use palisade_core::Engine;
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup,
};
use palisade_proto::fuzz::{FuzzInput, assert_printable};
use palisade_proto::{HostId, Time};

use super::*;

/// When the new process starts, in ms of the boot.
const BEGIN_MS: u64 = 1_000_000;
/// Turns of the new process, and what each may want done: the state's own size bounds the first.
const TURNS: usize = 40;
const ACTIONS_MAX: usize = 4096;

/// Only the bytes that were written for a content in this boot are read as that content; any other file is an error or another
/// boot's. Whatever the content says, an agent comes to life with it, or not, and goes on within bounds.
///
/// # Panics
/// If not.
pub fn state_file(bytes: &[u8]) {
    let boot = crate::identity::BootId::for_fuzz();
    let file = StateFile::new(Path::new("/run/palisade/standing"), &boot);
    let mut bytes = FuzzInput::new(bytes);
    let mode = bytes.read_u8();
    match file.decode(bytes.rest()) {
        Ok(Some(content)) => assert_eq!(
            file.encode(&content),
            bytes.rest(),
            "the file differs from what the agent writes for this content"
        ),
        Ok(None) => assert!(bytes.rest().len() >= MAGIC.len() + BOOT_ID_BYTES + DIGEST_BYTES),
        Err(error) => assert_printable(&error),
    }
    if mode.is_multiple_of(4) {
        return;
    }
    let at = usize::from(bytes.read_u16());
    let content = bytes.rest();
    let mut whole = file.encode(content);
    assert_eq!(file.decode(&whole).ok().flatten().as_deref(), Some(content));
    let at = at % whole.len();
    whole[at] ^= mode;
    assert!(file.decode(&whole).is_err(), "byte {at} was changed");
    assert!(file.decode(&whole[..at]).is_err(), "cut at {at}");
    if let Ok(saved) = serde_json::from_slice::<PersistedState>(content) {
        let again = serde_json::to_vec(&saved).expect("the agent's saved state cannot be written again");
        assert_eq!(serde_json::from_slice::<PersistedState>(&again).ok().as_ref(), Some(&saved));
        live(&saved);
    }
}

/// Starts an engine from this state, as an agent would.
fn live(saved: &PersistedState) {
    let cluster = crate::fuzz::example_cluster();
    let host = HostId::new(0).unwrap();
    let birth = StartupFacts {
        host,
        boot_id: [7; 16],
        machine_id: cluster.host(host).unwrap().machine_id.bytes(),
        first_seq: BEGIN_MS * 1000,
        state_file: StateFileContent::Found(Box::new(saved.clone())),
        was_admitted_this_boot: false,
    };
    let StartupDecision::Proceed { incarnation: me, state: found, is_resumed: resumed } =
        decide_startup(&birth)
    else {
        panic!("the agent reboots the host, although its saved state was read");
    };
    assert!(
        resumed != saved.has_left
            && found.incarnation_number == saved.incarnation_number.saturating_add(u64::from(saved.has_left))
    );
    let cluster = Arc::new(cluster.clone());
    let mut engine = Engine::new(cluster, &birth, me, *found, resumed, Time(BEGIN_MS));
    for _ in 0..TURNS {
        let mut actions = 0;
        while engine.poll_action().is_some() {
            actions += 1;
            assert!(actions <= ACTIONS_MAX, "one input caused at least {actions} actions");
        }
        let now = engine.next_wakeup();
        drop(engine.status(now));
        engine.handle_tick(now);
    }
}
