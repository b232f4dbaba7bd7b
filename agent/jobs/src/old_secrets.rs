//! The job `old-secrets`: reminds operators of keys and passwords whose file has not changed for too long.

use std::time::Duration;

use palisade_client::{Status, join_with_and};
use palisade_config::{Cluster, SecretRef, referenced_files};

use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;
use crate::secrets;

/// The interval is short, so that the alarm clears soon after a secret is changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
const SECONDS_PER_DAY: u64 = 24 * 3600;

struct OldSecretsJob {
    name: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SecretKind {
    Key,
    Password,
}

pub(crate) fn jobs(cluster: &Cluster, _: &Status) -> Vec<Box<dyn Job>> {
    match cluster.reminders.job_name() {
        Some(name) => vec![Box::new(OldSecretsJob { name })],
        None => Vec::new(),
    }
}

impl Job for OldSecretsJob {
    fn name(&self) -> &str {
        self.name
    }

    fn interval(&self) -> Duration {
        CHECK_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        CHECK_INTERVAL
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let cluster = crate::load_config()?;
        let rules = [
            (
                SecretKind::Key,
                cluster.reminders.max_key_age,
                "To change the keys, run `palisade plan run rotate-keys`",
            ),
            (
                SecretKind::Password,
                cluster.reminders.max_password_age,
                "Change each password at its device or server and in its file, then run `palisade push`",
            ),
        ];

        let mut warnings = Vec::new();
        for (kind, max_age, remedy) in rules {
            let Some(max_age) = max_age else { continue };
            let old_secrets = describe_old_secrets(&cluster, kind, Duration::from_millis(max_age.0));
            if !old_secrets.is_empty() {
                warnings.push(format!(
                    "older than [reminders] allows: {}. {remedy}",
                    join_with_and(&old_secrets)
                ));
            }
        }
        let warning = if warnings.is_empty() { None } else { Some(warnings.join(". ").into()) };
        Ok(JobOutput { warning, ..JobOutput::from("the ages of the secrets were checked".to_owned()) })
    }
}

fn describe_old_secrets(cluster: &Cluster, kind: SecretKind, max_age: Duration) -> Vec<String> {
    let mut descriptions = Vec::new();
    for (label, secret, is_key) in referenced_files::all_secrets(cluster) {
        let secret_kind = if is_key { SecretKind::Key } else { SecretKind::Password };
        if secret_kind == kind
            && let Some(age) = secret_age(secret)
            && age > max_age
        {
            descriptions.push(format!("{label} ({} days)", age.as_secs() / SECONDS_PER_DAY));
        }
    }
    descriptions
}

/// Returns the time since the secret's file was last modified, or `None` for a credential without a file.
/// `palisade push` does not rewrite an unchanged file, so this is the age of the secret itself.
fn secret_age(secret: &SecretRef) -> Option<Duration> {
    secrets::original_path(secret).metadata().ok()?.modified().ok()?.elapsed().ok()
}
