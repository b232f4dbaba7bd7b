//! The `upsc` probe, which reads the state of a UPS with the `upsc` program of Network UPS Tools.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, first_line, probe};

impl ProbeDriver for probe::Upsc {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match context.run_program(&["/usr/bin/upsc", &self.ups].map(str::to_owned), timeout).await {
            Ok((exit, took_us)) => {
                // Only errors and the variables of interest are kept. `upsc` also prints notes about its
                // connection.
                let is_relevant = |line: &&str| {
                    let name = line.split(": ").next().unwrap_or_default();
                    name == "Error" || probe::Upsc::VARIABLES.contains(&name)
                };
                let relevant_lines: Vec<&str> = exit.output.lines().filter(is_relevant).collect();
                ProbeSample::Exit {
                    code: exit.status.code(),
                    took_us,
                    first_line: first_line(&relevant_lines.join(", ")),
                }
            }
            // A timeout says nothing about the state of the UPS, so it does not count as a failure.
            Err(ProbeSample::Refused(reason)) => ProbeSample::NotMeasurable(reason),
            Err(sample) => sample,
        }
    }
}
