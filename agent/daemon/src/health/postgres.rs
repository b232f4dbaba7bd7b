//! The `postgres` probe, which checks that a client can connect to a PostgreSQL database and write to it.
//!
//! Each sample opens a new connection and writes, because existing connections can keep working while new
//! ones hang, and reads can succeed while the disk hangs.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

pub(crate) const PSQL: &str = "/usr/bin/psql";
/// This statement writes only to the write-ahead log, so it needs no table.
const WRITE_STATEMENT: &str = "select pg_logical_emit_message(true, 'palisade', 'check')";
/// The environment variable that keeps the commit from waiting for replicas. A hanging replica must not fail
/// the probe, because restarting this database would not help.
const OPTIONS: &str = "PGOPTIONS=-c synchronous_commit=local";

impl ProbeDriver for probe::Postgres {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let argv = ["/usr/bin/env", OPTIONS, PSQL, "-XAtqw", "-c", WRITE_STATEMENT, "-d", &self.connection];
        let sample = context.sample_program(&argv.map(str::to_owned), timeout).await;
        // An `Exit` sample is graded like the exit status of a monitoring plug-in, where 1 is only a warning.
        // For `psql`, every nonzero status is a failure.
        if let ProbeSample::Exit { code: Some(1..), first_line, .. } = sample {
            ProbeSample::Refused(first_line)
        } else {
            sample
        }
    }
}
