//! Runs every fuzz target on its committed corpus, which holds valid inputs and inputs that once caused a
//! failure. Each input is also run with some deterministic corruptions.
//!
//! These tests do not need libFuzzer. For coverage-guided fuzzing, use `tests/fuzz.sh`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::wildcard_enum_match_arm,
    reason = "a broken property fails the test"
)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use palisade_fuzz::{TARGETS, find_target};

/// Keeps each corpus small enough to review and maintain by hand.
const MAX_FILES: usize = 30;
const MAX_FILE_SIZE: u64 = 4096;
/// The number of corrupted variants of each input.
const CORRUPTIONS: u64 = 30;
/// The number of corrupted variants for the targets in `SLOW_TARGETS`, which take about ten times as long.
const CORRUPTIONS_IF_SLOW: u64 = 3;
const SLOW_TARGETS: [&str; 2] = ["engine_heartbeat", "ipmi_dialogue"];

fn crate_subdir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn sorted_file_names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn run_corpus(name: &str) {
    let target = find_target(name).expect("a target of that name");
    let folder = crate_subdir("corpus").join(name);
    let files = sorted_file_names(&folder);
    assert!((1..=MAX_FILES).contains(&files.len()), "{} files in {}", files.len(), folder.display());
    for file in files {
        let path = folder.join(&file);
        assert!(path.metadata().unwrap().len() <= MAX_FILE_SIZE, "{} is too long", path.display());
        println!("{name}/{file}");
        let input = fs::read(&path).unwrap();
        target(&input);
        for seed in 0..if SLOW_TARGETS.contains(&name) { CORRUPTIONS_IF_SLOW } else { CORRUPTIONS } {
            println!("{name}/{file}, damaged by {seed}");
            target(&corrupt(input.clone(), seed));
        }
    }
}

/// Applies one to four corruptions. Each flips a bit, writes a boundary value, deletes or duplicates a range,
/// or truncates the input.
fn corrupt(mut bytes: Vec<u8>, seed: u64) -> Vec<u8> {
    let mut state = seed;
    // SplitMix64.
    let mut random_below = |bound: usize| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % u64::try_from(bound.max(1)).unwrap()).unwrap()
    };
    for _ in 0..=random_below(4) {
        if bytes.is_empty() {
            break;
        }
        let start = random_below(bytes.len());
        let end = (start + 1 + random_below(16)).min(bytes.len());
        match random_below(5) {
            0 => bytes[start] ^= 1 << random_below(8),
            1 => bytes[start] = [0, 1, 0x7f, 0x80, 0xff, b'\n', b'"'][random_below(7)],
            2 => drop(bytes.drain(start..end)),
            3 => {
                let piece = bytes[start..end].to_vec();
                bytes.splice(start..start, piece);
            }
            _ => bytes.truncate(start),
        }
    }
    bytes
}

macro_rules! corpora {
    ($($name:ident)*) => {
        /// The targets for which this macro generates a test.
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                run_corpus(stringify!($name));
            }
        )*
    };
}

corpora! {
    agent_reply cluster_config engine_heartbeat fence_certificate haproxy_reply heartbeat_sealed heartbeat_wire host_request hypervisor_reply
    ipmi_dialogue ipmi_reply journal_file journal_line local_api lun_reply nft_reply nvme_reply remote_order redfish_reply route_reply scsi_reply
    ssh_words state_file switch_reply witness_answer witness_ask witness_config
}

#[test]
fn every_target_has_a_test_and_a_corpus() {
    let all: BTreeSet<String> = TARGETS.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(TESTED.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>(), all);
    assert_eq!(sorted_file_names(&crate_subdir("corpus")).into_iter().collect::<BTreeSet<_>>(), all);
}
