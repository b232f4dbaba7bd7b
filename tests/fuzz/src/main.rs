//! Runs one fuzz target under libFuzzer: `PALISADE_FUZZ=TARGET fuzz [LIBFUZZER ARGUMENTS]`. This binary is
//! normally started by `tests/fuzz.sh`.

#![no_main]

use std::sync::OnceLock;

/// The environment variable that selects the target. An argument cannot be used, because libFuzzer consumes
/// all arguments.
const TARGET_VARIABLE: &str = "PALISADE_FUZZ";

static TARGET: OnceLock<fn(&[u8])> = OnceLock::new();

libfuzzer_sys::fuzz_target!(
    init: {
        let name = std::env::var(TARGET_VARIABLE).unwrap_or_default();
        let Some(target) = palisade_fuzz::find_target(&name) else {
            let known: Vec<&str> = palisade_fuzz::TARGETS.iter().map(|(name, _)| *name).collect();
            eprintln!("fuzz: {TARGET_VARIABLE} is `{name}`, which is not a target; set it to one of: {}", known.join(", "));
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
