//! Shared code for the tests of the agent and of the command line.

pub mod agent;
pub mod recorded_host;

pub use palisade_testing::{TempDir, broker, keys, run_async};

/// Panics unless this is a disposable test machine. Call this in every test that resets the machine or kills
/// its VMs. Disposable machines are recognised by the path of the test binary, which is installed there as
/// `/opt/unit`.
#[cfg(test)]
pub(crate) fn assert_disposable_machine() {
    let program = std::env::current_exe().unwrap();
    assert_eq!(
        program,
        std::path::Path::new("/opt/unit"),
        "this test harms its machine. Run it only on one that you throw away"
    );
}
