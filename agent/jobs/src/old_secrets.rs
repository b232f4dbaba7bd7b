//! The job `old-secrets`: reminds operators of keys and passwords whose file has not changed for too long.

use std::time::Duration;

use palisade_client::{Status, join_with_and};
use palisade_config::{Cluster, referenced_files};

use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;
use crate::secrets;

/// So soon after a change, the alarm ends.
const EVERY: Duration = Duration::from_secs(600);
const DAY_S: u64 = 24 * 3600;

struct OldSecrets(&'static str);

pub(crate) fn jobs(cluster: &Cluster, _: &Status) -> Vec<Box<dyn Job>> {
    cluster.reminders.job_name().map(|name| Box::new(OldSecrets(name)) as Box<dyn Job>).into_iter().collect()
}

impl Job for OldSecrets {
    fn name(&self) -> &str {
        self.0
    }

    fn interval(&self) -> Duration {
        EVERY
    }

    fn time_limit(&self) -> Duration {
        EVERY
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let cluster = crate::load_config()?;
        let kinds = [
            (true, cluster.reminders.max_key_age, "To change the keys, run `palisade plan run rotate-keys`"),
            (
                false,
                cluster.reminders.max_password_age,
                "Change each password at its device or server and in its file, then run `palisade push`",
            ),
        ];
        let mut warnings = Vec::new();
        for (is_key, most, remedy) in kinds {
            let Some(most) = most.map(|most| Duration::from_millis(most.0)) else { continue };
            // `palisade push` leaves a file alone whose content stays. A credential without a file has no age.
            let age =
                |secret| secrets::original_path(secret).metadata().ok()?.modified().ok()?.elapsed().ok();
            let all = referenced_files::all_secrets(&cluster).into_iter().filter(|(.., key)| *key == is_key);
            let old: Vec<String> = all
                .filter_map(|(whose, secret, _)| {
                    Some(format!(
                        "{whose} ({} days)",
                        age(secret).filter(|age| *age > most)?.as_secs() / DAY_S
                    ))
                })
                .collect();
            if !old.is_empty() {
                warnings.push(format!("older than [reminders] allows: {}. {remedy}", join_with_and(&old)));
            }
        }
        let warning = (!warnings.is_empty()).then(|| warnings.join(". ").into());
        Ok(JobOutput { warning, ..JobOutput::from("the ages of the secrets were checked".to_owned()) })
    }
}
