//! Checks that backup and notification jobs can run on this host: their secrets must be readable in the way
//! that the jobs read them, and their custom programs must exist.

use std::os::unix::fs::PermissionsExt as _;

use palisade_config::{Backup, BackupTool, Cluster, Host, NotifyTransport, Repository, ScrubTool, SecretRef};
use palisade_jobs::secrets::SecretFiles;
use palisade_os::secret::{self, SecretError};
use zeroize::Zeroizing;

use super::password_mistake;

/// A secret that is read by a job rather than by the agent.
#[derive(Clone, Copy)]
pub(super) enum JobSecret<'a> {
    Password(&'a Repository),
    Environment(&'a Repository),
    Webhook,
}

impl<'a> JobSecret<'a> {
    /// Returns `None` if `secret` does not belong to a job. `secret` must point into `cluster`: entries are
    /// compared by address, because several entries can refer to the same file.
    pub(super) fn classify(cluster: &'a Cluster, secret: &SecretRef) -> Option<Self> {
        let is_same_entry =
            |other: Option<&SecretRef>| other.is_some_and(|other| std::ptr::eq(other, secret));
        for repository in cluster.backup_tables().flat_map(|backup| &backup.repositories) {
            if is_same_entry(repository.password.as_ref()) {
                return Some(Self::Password(repository));
            }
            if is_same_entry(repository.environment_file.as_ref()) {
                return Some(Self::Environment(repository));
            }
        }
        let mut webhooks = cluster.notify_channels.iter().filter_map(|channel| channel.webhook());
        if webhooks.any(|webhook| is_same_entry(webhook.url.secret())) { Some(Self::Webhook) } else { None }
    }

    /// Checks that the job could read and use the secret. May return a note for the operator.
    pub(super) fn check(
        self,
        secret: &SecretRef,
        files: SecretFiles,
    ) -> Result<Option<String>, JobSecretError> {
        let Some(path) = files.path(secret) else {
            return Ok(Some(format!(
                "not checked, because the agent on this host does not currently have {secret}. Add a LoadCredential= line with `systemctl edit palisade`, then restart the agent"
            )));
        };
        let bytes = match secret::load(&SecretRef::File(path)) {
            Ok(loaded) => Zeroizing::new(loaded.into_bytes()),
            // The length limit for passwords does not apply to an environment file. `read_variables` checks
            // the file below.
            Err(SecretError::InvalidLength { .. }) if matches!(self, Self::Environment(_)) => {
                Zeroizing::default()
            }
            Err(error) if error.needs_root() => return Err(JobSecretError::NeedsRoot),
            Err(error) => return Err(JobSecretError::Unusable(error.to_string())),
        };
        let note = match self {
            Self::Password(repository) if repository.tool == "restic" => Ok(password_mistake(&bytes)),
            Self::Password(_) => files.read_text(secret).map(Zeroizing::new).map(|text| {
                if text.contains('\n') {
                    Some("the file has several lines, and only the first one is read as the password")
                } else {
                    password_mistake(&bytes)
                }
            }),
            Self::Environment(repository) => files.read_variables(repository).map(|_| None),
            Self::Webhook => files.read_webhook_url(secret).map(|_| None),
        };
        note.map(|note| note.map(str::to_owned)).map_err(JobSecretError::Unusable)
    }
}

/// Why a secret of a job cannot be used.
pub(super) enum JobSecretError {
    NeedsRoot,
    Unusable(String),
}

/// Returns a warning for each custom program that a job on this host may need, but that is missing or not
/// executable.
pub(super) fn missing_programs(cluster: &Cluster, local_host: &Host) -> Vec<String> {
    let may_run_here = |backup: &&Backup| {
        backup
            .workload
            .and_then(|id| cluster.workload(id))
            .is_none_or(|workload| workload.hosts.contains(&local_host.id))
    };
    let backup_commands = cluster.backup_tables().filter(may_run_here).flat_map(|backup| {
        custom_commands(backup)
            .map(|(setting, argv)| (format!("`{setting}` of backup `{}`", backup.name), argv))
    });
    let channel_commands = cluster.notify_channels.iter().filter_map(|channel| {
        let NotifyTransport::Command(argv) = &channel.transport else { return None };
        Some((format!("`command` of channel `{}`", channel.name), argv))
    });
    let warning_for = |(owner, argv): (String, &Vec<String>)| {
        let program = argv.first()?;
        let problem = match std::fs::metadata(program) {
            Ok(file) if file.is_file() && file.permissions().mode() & 0o111 != 0 => return None,
            Ok(_) => "is not an executable file",
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
            Err(_) => "is missing",
        };
        Some(format!(
            "{owner}: the program {program} {problem} on this host. Install it, or correct its path"
        ))
    };
    backup_commands.chain(channel_commands).filter_map(warning_for).collect()
}

/// Returns the custom commands of a backup, each with the name of its setting.
fn custom_commands(backup: &Backup) -> impl Iterator<Item = (&'static str, &Vec<String>)> {
    let mut commands = vec![
        ("before", backup.pre_command.as_ref()),
        ("after", backup.post_command.as_ref()),
        ("check", backup.restore_test.as_ref().and_then(|test| test.check_command.as_ref())),
    ];
    if let Some(ScrubTool::Program(argv)) = backup.scrub.as_ref().map(|scrub| &scrub.tool) {
        commands.push(("scrub", Some(argv)));
    }
    if let BackupTool::Command(tool) = &backup.tool {
        commands.extend([
            ("save", Some(&tool.save)),
            ("list", Some(&tool.list)),
            ("restore", Some(&tool.restore)),
        ]);
        commands.extend([("delete", tool.delete.as_ref()), ("verify", tool.verify.as_ref())]);
    }
    commands.into_iter().filter_map(|(setting, argv)| Some((setting, argv?)))
}
