//! Every fuzz target over its committed corpus: good inputs, and what fuzzing once found; and over each of them damaged, by a seed. Runs on
//! each machine, without libFuzzer, which looks where it gets further: tests/fuzz.sh.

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

/// A small corpus is read and kept by people.
const FILES_MAX: usize = 30;
const BYTES_MAX: u64 = 4096;
/// How often each input is damaged.
const DAMAGED: u64 = 30;
/// How often an input is damaged that takes as long as ten others.
const DAMAGED_SLOW: u64 = 3;
const SLOW: [&str; 2] = ["engine_heartbeat", "ipmi_dialogue"];

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn run(name: &str) {
    let target = find_target(name).expect("a target of that name");
    let folder = folder("corpus").join(name);
    let files = names(&folder);
    assert!((1..=FILES_MAX).contains(&files.len()), "{} files in {}", files.len(), folder.display());
    for file in files {
        let path = folder.join(&file);
        assert!(path.metadata().unwrap().len() <= BYTES_MAX, "{} is too long", path.display());
        println!("{name}/{file}");
        let whole = fs::read(&path).unwrap();
        target(&whole);
        for seed in 0..if SLOW.contains(&name) { DAMAGED_SLOW } else { DAMAGED } {
            println!("{name}/{file}, damaged by {seed}");
            target(&damaged(whole.clone(), seed));
        }
    }
}

/// One to four times: a bit turned, a byte replaced by one that often is a bound, a piece cut out or said twice, or the end missing.
fn damaged(mut bytes: Vec<u8>, seed: u64) -> Vec<u8> {
    let mut state = seed;
    // SplitMix64.
    let mut below = |bound: usize| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % u64::try_from(bound.max(1)).unwrap()).unwrap()
    };
    for _ in 0..=below(4) {
        if bytes.is_empty() {
            break;
        }
        let at = below(bytes.len());
        let end = (at + 1 + below(16)).min(bytes.len());
        match below(5) {
            0 => bytes[at] ^= 1 << below(8),
            1 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff, b'\n', b'"'][below(7)],
            2 => drop(bytes.drain(at..end)),
            3 => {
                let piece = bytes[at..end].to_vec();
                bytes.splice(at..at, piece);
            }
            _ => bytes.truncate(at),
        }
    }
    bytes
}

macro_rules! corpora {
    ($($name:ident)*) => {
        /// The tests below.
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                run(stringify!($name));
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
    assert_eq!(names(&folder("corpus")).into_iter().collect::<BTreeSet<_>>(), all);
}
