//! The `clock` probe, which asks the kernel with adjtimex(2) whether the system clock is synchronised, and
//! how large its error may be.

use nix::libc;

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Clock {
    async fn sample(&self, _: &mut ProbeContext, _: Duration) -> ProbeSample {
        // SAFETY: All-zero bytes are a valid `timex`, and the struct outlives the call. With `modes` set to
        // zero, the call changes nothing.
        let (state, timex) = unsafe {
            let mut timex: libc::timex = std::mem::zeroed();
            (libc::adjtimex(&raw mut timex), timex)
        };
        if state < 0 {
            return ProbeSample::NotMeasurable(format!("adjtimex: {}", std::io::Error::last_os_error()));
        }
        let synchronised = state != libc::TIME_ERROR && timex.status & libc::STA_UNSYNC == 0;
        ProbeSample::Clock { synchronised, max_error_us: u64::try_from(timex.maxerror).unwrap_or(u64::MAX) }
    }
}
