//! The fuzz target for the agent's state file in `/run`. The input is used both as a raw file, and as the
//! content of a file with a valid checksum. If that content parses, the *engine* (the agent's decision logic)
//! is started from it.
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

/// The time at which the engine starts, in milliseconds since the boot.
const START_MS: u64 = 1_000_000;
/// The number of timer ticks for which the engine runs.
const TICKS: usize = 40;
/// The limit for the actions that one tick may cause.
const MAX_ACTIONS_PER_TICK: usize = 4096;

/// Checks that a file is accepted only if it is exactly what the agent would have written during this boot,
/// and that no saved state makes the engine panic or produce unbounded work.
///
/// # Panics
/// Panics if one of these checks fails.
pub fn state_file(bytes: &[u8]) {
    let boot = crate::identity::BootId::for_fuzz();
    let file = StateFile::new(Path::new("/run/palisade/standing"), &boot);
    let mut bytes = FuzzInput::new(bytes);
    // If this byte is a multiple of four, only the raw input is checked. Otherwise the byte is also the mask
    // with which one byte of a valid file is corrupted.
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
    let offset = usize::from(bytes.read_u16());
    let content = bytes.rest();
    let mut encoded = file.encode(content);
    assert_eq!(file.decode(&encoded).ok().flatten().as_deref(), Some(content));
    let offset = offset % encoded.len();
    encoded[offset] ^= mode;
    assert!(file.decode(&encoded).is_err(), "byte {offset} was changed");
    assert!(file.decode(&encoded[..offset]).is_err(), "truncated at {offset}");
    if let Ok(saved) = serde_json::from_slice::<PersistedState>(content) {
        let serialized = serde_json::to_vec(&saved).expect("the agent's saved state cannot be written again");
        assert_eq!(serde_json::from_slice::<PersistedState>(&serialized).ok().as_ref(), Some(&saved));
        run_engine_from(&saved);
    }
}

/// Starts an engine from the saved state, as a restarted agent would, and runs it for [`TICKS`] ticks.
fn run_engine_from(saved: &PersistedState) {
    let cluster = crate::fuzz::example_cluster();
    let host = HostId::new(0).unwrap();
    let startup_facts = StartupFacts {
        host,
        boot_id: [7; 16],
        machine_id: cluster.host(host).unwrap().machine_id.bytes(),
        first_seq: START_MS * 1000,
        state_file: StateFileContent::Found(Box::new(saved.clone())),
        was_admitted_this_boot: false,
    };
    let StartupDecision::Proceed { incarnation: me, state, is_resumed } = decide_startup(&startup_facts)
    else {
        panic!("the agent reboots the host, although its saved state was read");
    };
    assert!(
        is_resumed != saved.has_left
            && state.incarnation_number == saved.incarnation_number.saturating_add(u64::from(saved.has_left))
    );
    let cluster = Arc::new(cluster.clone());
    let mut engine = Engine::new(cluster, &startup_facts, me, *state, is_resumed, Time(START_MS));
    for _ in 0..TICKS {
        let mut actions = 0;
        while engine.poll_action().is_some() {
            actions += 1;
            assert!(actions <= MAX_ACTIONS_PER_TICK, "one input caused at least {actions} actions");
        }
        let now = engine.next_wakeup();
        drop(engine.status(now));
        engine.handle_tick(now);
    }
}
