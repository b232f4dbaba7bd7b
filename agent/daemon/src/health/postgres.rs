//! Whether clients of a PostgreSQL database can connect and write. Old connections can go on working while new ones hang, and reads while
//! the disk hangs.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

pub(crate) const PSQL: &str = "/usr/bin/psql";
/// Writes to the log of the database alone, so no table is needed. The write does not wait for other copies: if they hang, a restart of this
/// database would not help.
const WRITE: &str = "select pg_logical_emit_message(true, 'palisade', 'check')";
const OPTIONS: &str = "PGOPTIONS=-c synchronous_commit=local";

impl ProbeDriver for probe::Postgres {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let argv = ["/usr/bin/env", OPTIONS, PSQL, "-XAtqw", "-c", WRITE, "-d", &self.connection];
        let sample = context.sample_program(&argv.map(str::to_owned), timeout).await;
        // Other exit statuses than 0 have another meaning for `psql` than for monitoring plug-ins.
        if let ProbeSample::Exit { code: Some(1..), first_line: said, .. } = sample {
            ProbeSample::Refused(said)
        } else {
            sample
        }
    }
}
