//! Checks what backups and notifications need on this host: their secrets, read as the jobs read them, and the administrator's own programs.

use std::os::unix::fs::PermissionsExt as _;

use palisade_config::{Backup, BackupTool, Cluster, Host, NotifyTransport, Repository, ScrubTool, SecretRef};
use palisade_jobs::secrets::SecretFiles;
use palisade_os::secret::{self, SecretError};
use zeroize::Zeroizing;

use super::password_mistake;

/// The secrets that only jobs use.
#[derive(Clone, Copy)]
pub(super) enum JobSecret<'a> {
    Password(&'a Repository),
    Environment(&'a Repository),
    Webhook,
}

impl<'a> JobSecret<'a> {
    /// The purpose of this entry of the configuration. One file can be named in several entries.
    pub(super) fn classify(cluster: &'a Cluster, secret: &SecretRef) -> Option<Self> {
        let is_it = |other: Option<&SecretRef>| other.is_some_and(|other| std::ptr::eq(other, secret));
        let mut repositories = cluster.backup_tables().flat_map(|backup| &backup.repositories);
        let of_backup = repositories.find_map(|own| {
            let password = is_it(own.password.as_ref()).then_some(Self::Password(own));
            password.or(is_it(own.environment_file.as_ref()).then_some(Self::Environment(own)))
        });
        let mut webhooks = cluster.notify_channels.iter().filter_map(|channel| channel.webhook());
        of_backup.or(webhooks.any(|webhook| is_it(webhook.url.secret())).then_some(Self::Webhook))
    }

    /// Reads the secret and forgets it again. Returns a note, or why a job would fail.
    pub(super) fn check(
        self,
        secret: &SecretRef,
        files: SecretFiles,
    ) -> Result<Option<String>, JobSecretError> {
        let Some(path) = files.path(secret) else {
            return Ok(Some(format!(
                "not checked, because the agent of this host does not have {secret} now. It needs a line LoadCredential= in `systemctl edit palisade`, and a restart"
            )));
        };
        let bytes = match secret::load(&SecretRef::File(path)) {
            Ok(loaded) => Zeroizing::new(loaded.into_bytes()),
            // The jobs have limits of their own.
            Err(SecretError::InvalidLength { .. }) if matches!(self, Self::Environment(_)) => {
                Zeroizing::default()
            }
            Err(error) if error.needs_root() => return Err(JobSecretError::NeedsRoot),
            Err(error) => return Err(JobSecretError::Unusable(error.to_string())),
        };
        let note = match self {
            Self::Password(repository) if repository.tool == "restic" => Ok(password_mistake(&bytes)),
            Self::Password(_) => {
                files.read_text(secret).map(Zeroizing::new).map(|text| match text.contains('\n') {
                    true => Some("the file has several lines, and only the first one counts as the password"),
                    false => password_mistake(&bytes),
                })
            }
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

/// The programs of backups and notifications that this host may have to run, and lacks.
pub(super) fn missing_programs(cluster: &Cluster, me: &Host) -> Vec<String> {
    let runs_here = |backup: &&Backup| {
        backup
            .workload
            .and_then(|id| cluster.workload(id))
            .is_none_or(|workload| workload.hosts.contains(&me.id))
    };
    let of_backups = cluster.backup_tables().filter(runs_here).flat_map(|backup| {
        programs(backup).map(|(setting, words)| (format!("`{setting}` of backup `{}`", backup.name), words))
    });
    let of_channels = cluster.notify_channels.iter().filter_map(|channel| {
        let NotifyTransport::Command(words) = &channel.transport else { return None };
        Some((format!("`command` of channel `{}`", channel.name), words))
    });
    let missing = |(whose, words): (String, &Vec<String>)| {
        let program = words.first()?;
        let why = match std::fs::metadata(program) {
            Ok(file) if file.is_file() && file.permissions().mode() & 0o111 != 0 => return None,
            Ok(_) => "is not an executable file",
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
            Err(_) => "is missing",
        };
        Some(format!("{whose}: the program {program} {why} on this host. Install it, or correct its path"))
    };
    of_backups.chain(of_channels).filter_map(missing).collect()
}

fn programs(backup: &Backup) -> impl Iterator<Item = (&'static str, &Vec<String>)> {
    let mut all = vec![
        ("before", backup.pre_command.as_ref()),
        ("after", backup.post_command.as_ref()),
        ("check", backup.restore_test.as_ref().and_then(|prove| prove.check_command.as_ref())),
    ];
    if let Some(ScrubTool::Program(words)) = backup.scrub.as_ref().map(|scrub| &scrub.tool) {
        all.push(("scrub", Some(words)));
    }
    if let BackupTool::Command(own) = &backup.tool {
        all.extend([("save", Some(&own.save)), ("list", Some(&own.list)), ("restore", Some(&own.restore))]);
        all.extend([("delete", own.delete.as_ref()), ("verify", own.verify.as_ref())]);
    }
    all.into_iter().filter_map(|(setting, words)| Some((setting, words?)))
}
