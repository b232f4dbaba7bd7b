//! Classifies the errors of `virsh`.
//!
//! `virsh` exits with the same status after every error, so errors can only be told apart by their text. That
//! text is matched here, so that other crates do not depend on libvirt's wording.

/// Joins the error messages that `virsh` has printed into one line.
#[must_use]
pub fn extract_errors(stderr: &str) -> String {
    let lines = stderr.lines().map(|line| line.trim().trim_start_matches("error: "));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
}

/// Whether the combined output of `virsh` contains an error message.
#[must_use]
pub fn has_errors(output: &str) -> bool {
    output.contains("error: ")
}

/// Whether `errors` mean that libvirt was unreachable, or that the connection broke before libvirt answered.
/// In that case, the command may still have taken effect.
#[must_use]
pub fn is_connection_error(errors: &str) -> bool {
    ["failed to connect", "Disconnected from", "Cannot recv data", "End of file"]
        .iter()
        .any(|phrase| errors.contains(phrase))
}

/// A refusal by libvirt that callers handle differently from other errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VirshRefusal {
    /// The guest has no backup job (`VIR_ERR_NO_DOMAIN_BACKUP`).
    NoBackupJob,
    /// The storage pool has no such volume.
    VolumeNotFound,
    /// The secret is defined, but its value has not been set.
    SecretHasNoValue,
    /// The guest agent has answered the command with an error.
    GuestAgentRefused,
    /// The channel to the guest agent is open, but the agent does not answer (see `qemuAgentSend` and
    /// `qemuDomainAgentAvailable` in libvirt).
    GuestAgentSilent,
}

impl VirshRefusal {
    /// Whether the error messages of `virsh` report this refusal.
    #[must_use]
    pub fn is_reported_in(self, errors: &str) -> bool {
        let phrases: &[&str] = match self {
            Self::NoBackupJob => &["backup job id not found"],
            Self::VolumeNotFound => &["Storage volume not found"],
            Self::SecretHasNoValue => &["does not have a value"],
            Self::GuestAgentRefused => &["unable to execute QEMU agent command"],
            Self::GuestAgentSilent => &["Guest agent not available for now", "Guest agent didn't respond"],
        };
        phrases.iter().any(|phrase| errors.contains(phrase))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_errors_are_distinguished_from_refusals() {
        let stderr = "error: failed to connect to the hypervisor\nerror: Failed to connect socket to '/var/run/libvirt/libvirt-sock': No such file or directory\n\n";
        assert!(
            extract_errors(stderr)
                .starts_with("failed to connect to the hypervisor; Failed to connect socket to ")
        );
        assert!(is_connection_error(&extract_errors(stderr)));
        assert!(!is_connection_error(&extract_errors("error: failed to get domain 'db'\n\n")));
    }

    #[test]
    fn errors_are_detected_among_other_output() {
        for (output, expected) in
            [("started\nerror: failed to get domain 'db'\n", true), ("started\n", false)]
        {
            assert_eq!(has_errors(output), expected, "{output}");
        }
    }

    #[test]
    fn each_message_reports_only_its_own_refusal() {
        use VirshRefusal::{
            GuestAgentRefused, GuestAgentSilent, NoBackupJob, SecretHasNoValue, VolumeNotFound,
        };

        let refusals = [NoBackupJob, VolumeNotFound, SecretHasNoValue, GuestAgentRefused, GuestAgentSilent];
        for (errors, expected) in [
            ("Domain backup job id not found: no domain backup job present", Some(NoBackupJob)),
            ("Storage volume not found: no storage vol with matching path 'db'", Some(VolumeNotFound)),
            ("Secret not found: secret '7a1c' does not have a value", Some(SecretHasNoValue)),
            ("internal error: unable to execute QEMU agent command 'guest-ping'", Some(GuestAgentRefused)),
            ("Guest agent is not responding: Guest agent not available for now", Some(GuestAgentSilent)),
            ("guest agent command timed out: Guest agent didn't respond", Some(GuestAgentSilent)),
            ("Guest agent is not responding: QEMU guest agent is not connected", None),
            ("Storage pool not found: no storage pool with matching name 'ssd'", None),
        ] {
            for refusal in refusals {
                assert_eq!(
                    refusal.is_reported_in(errors),
                    expected == Some(refusal),
                    "{refusal:?}: {errors}"
                );
            }
        }
    }
}
