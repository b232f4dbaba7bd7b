//! A UPS, by the `upsc` of Network UPS Tools.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, first_line, probe};

impl ProbeDriver for probe::Upsc {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match context.run_program(&["/usr/bin/upsc", &self.ups].map(str::to_owned), timeout).await {
            Ok((ended, took_us)) => {
                // An error stands among other words on how `upsc` connects.
                let counts = |line: &&str| {
                    let name = line.split(": ").next().unwrap_or_default();
                    name == "Error" || probe::Upsc::VARIABLES.contains(&name)
                };
                let said: Vec<&str> = ended.output.lines().filter(counts).collect();
                ProbeSample::Exit {
                    code: ended.status.code(),
                    took_us,
                    first_line: first_line(&said.join(", ")),
                }
            }
            // As after an error of its own: no answer says nothing about the UPS.
            Err(ProbeSample::Refused(why)) => ProbeSample::NotMeasurable(why),
            Err(sample) => sample,
        }
    }
}
