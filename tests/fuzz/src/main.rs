//! `PALISADE_FUZZ=TARGET fuzz ...`: one target under libFuzzer, whose options and folders follow. tests/fuzz.sh runs it.

#![no_main]

use std::sync::OnceLock;

/// Which target; libFuzzer takes every argument for its own.
const NAME: &str = "PALISADE_FUZZ";

static TARGET: OnceLock<fn(&[u8])> = OnceLock::new();

libfuzzer_sys::fuzz_target!(
    init: {
        let name = std::env::var(NAME).unwrap_or_default();
        let Some(target) = palisade_fuzz::find_target(&name) else {
            let known: Vec<&str> = palisade_fuzz::TARGETS.iter().map(|(name, _)| *name).collect();
            eprintln!("fuzz: {NAME} is `{name}`, which is not a target; set it to one of: {}", known.join(", "));
            std::process::exit(2);
        };
        let _ = TARGET.set(target);
    },
    |bytes: &[u8]| {
        if let Some(target) = TARGET.get() {
            target(bytes);
        }
    }
);
