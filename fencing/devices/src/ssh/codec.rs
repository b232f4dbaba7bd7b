//! Classifies the error messages of the OpenSSH client, and frames the scripts that run in the remote shell.
//!
//! Several scripts run in one shell and share its standard output. Each script is therefore wrapped so that
//! its output ends with a unique *marker*, followed by the script's exit status and error output. This module
//! does no I/O.

use palisade_ladder::{DeviceError, DeviceIdentity};

use crate::text::sanitize;

/// Sets the search path, and selects untranslated messages so that the output can be parsed.
const ENVIRONMENT: &str =
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C; export PATH LC_ALL";

/// Builds a [`DeviceError`] from the error output of an SSH client whose login has failed. `host_name` is the
/// remote machine's name in the file `known_hosts`.
pub(crate) fn login_failure(stderr: &str, host_name: &str, known_hosts: &str) -> DeviceError {
    let summary = summarize(stderr);
    let mentions_any = |phrases: &[&str]| phrases.iter().any(|phrase| stderr.contains(phrase));

    // SAFE-4: a machine that does not present the pinned host key is treated as the wrong machine.
    if stderr.contains("Host key verification failed") {
        let expected = DeviceIdentity(format!("the host key of {host_name} in {known_hosts}"));
        let found = DeviceIdentity(sanitize(&describe_rejected_host_key(stderr, &summary)));
        return DeviceError::WrongIdentity { expected, found };
    }
    if mentions_any(&["Permission denied", "Too many authentication failures"]) {
        let hint = "Add the public key of `identity` to the remote user's authorized_keys";
        return DeviceError::LoginRefused { step: format!("ssh: {}. {hint}", summary.trim_end_matches('.')) };
    }
    if mentions_any(&["banner line", "remote protocol version", "Bad packet length", "Protocol major"]) {
        return DeviceError::MalformedResponse { detail: format!("ssh: {summary}") };
    }
    let reason = if summary.is_empty() { "the connection was closed" } else { &summary };
    DeviceError::Unreachable { error: format!("ssh: {reason}") }
}

/// Returns the non-empty lines of the client's error output, without the leading `@` signs that frame its
/// warnings.
fn message_lines(stderr: &str) -> impl Iterator<Item = &str> {
    stderr.lines().map(|line| line.trim().trim_start_matches('@').trim()).filter(|line| !line.is_empty())
}

/// Condenses the client's error output to one line. The last line states the cause, so it goes first, where
/// truncation cannot remove it.
fn summarize(stderr: &str) -> String {
    let lines: Vec<&str> = message_lines(stderr).collect();
    match lines.split_last() {
        None => String::new(),
        Some((last, [])) => sanitize(last),
        Some((last, earlier)) => sanitize(&format!("{last} ({})", earlier.join("; "))),
    }
}

fn describe_rejected_host_key(stderr: &str, summary: &str) -> String {
    if let Some(fingerprint) = stderr.split_whitespace().find(|word| word.starts_with("SHA256:")) {
        return format!("another host key, {}", sanitize(fingerprint.trim_end_matches('.')));
    }
    let unknown_key_type =
        message_lines(stderr).find_map(|line| line.strip_prefix("No ")?.split_once(" host key is known"));
    match unknown_key_type {
        Some((key_type, _)) => format!(
            "a {} host key, which is not in the known_hosts file. Compare this key with the host key on the remote machine, then add it to the file",
            sanitize(key_type)
        ),
        None => format!("an unknown host key: {summary}"),
    }
}

/// The exit status and output of one script.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ScriptOutput {
    pub(crate) status: u8,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Wraps `script` so that the shell prints:
///
/// ```text
/// <standard output>
/// <marker> <exit status>
/// <error output>
/// <marker>.
/// ```
///
/// The script becomes the body of a shell function. The shell reads a function completely before it runs it,
/// so a script that is truncated in transit does nothing.
pub(crate) fn frame_script(script: &str, marker: &str) -> String {
    format!(
        "{ENVIRONMENT}\npalisade() {{\n{script}\n}}\n\
         {{ e=$(palisade </dev/null 2>&1 >&3 3>&-); s=$?; }} 3>&1; printf '\\n{marker} %s\\n%s\\n{marker}.\\n' \"$s\" \"$e\"\n"
    )
}

/// Returns the line that ends the output of a framed script.
pub(crate) fn end_marker_line(marker: &str) -> String {
    format!("\n{marker}.\n")
}

/// Parses the output of a framed script. Returns `None` if the output is incomplete or malformed.
pub(crate) fn parse_output(text: &str, marker: &str) -> Option<ScriptOutput> {
    let text = text.strip_suffix(&end_marker_line(marker))?;
    let (stdout, rest) = text.split_once(&format!("\n{marker} "))?;
    let (status, stderr) = rest.split_once('\n')?;
    Some(ScriptOutput {
        status: status.parse().ok()?,
        stdout: stdout.to_owned(),
        stderr: stderr.trim_end().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_the_error_messages_of_the_ssh_client() {
        let failure = |stderr: &str| login_failure(stderr, "[10.0.0.1]:2222", "/k");
        let changed = "@@@@@\n@  WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!  @\n@@@@@\nThe fingerprint for the ED25519 key sent \
                       by the remote host is\nSHA256:abc.\nHost key verification failed.\n";
        let DeviceError::WrongIdentity { expected, found } = failure(changed) else {
            panic!("SAFE-4: a changed host key must be reported as a wrong identity")
        };
        assert_eq!(expected.0, "the host key of [10.0.0.1]:2222 in /k");
        assert_eq!(found.0, "another host key, SHA256:abc");
        let unknown = "No RSA host key is known for x and you have requested strict checking.\r\nHost key verification failed.\r\n";
        let DeviceError::WrongIdentity { found, .. } = failure(unknown) else {
            panic!("SAFE-4: an unknown host key must be reported as a wrong identity")
        };
        assert!(found.0.contains("RSA"), "{found}");
        let denied = failure("x@10.0.0.1: Permission denied (publickey).\r\n");
        let DeviceError::LoginRefused { step } = denied else { panic!("{denied}") };
        assert!(step.starts_with("ssh: x@10.0.0.1: Permission denied (publickey). Add"), "{step}");
        let not_ssh = failure(
            "kex_exchange_identification: banner line contains invalid characters\r\nbanner exchange: failed",
        );
        assert!(matches!(not_ssh, DeviceError::MalformedResponse { .. }));
        for stderr in ["ssh: connect to host 10.0.0.1 port 22: Connection refused", ""] {
            assert!(matches!(failure(stderr), DeviceError::Unreachable { .. }));
        }
    }

    #[test]
    fn parses_only_complete_script_output() {
        let complete = "out\n\nM 3\nwhy\n\nM.\n";
        let expected = ScriptOutput { status: 3, stdout: "out\n".to_owned(), stderr: "why".to_owned() };
        assert_eq!(parse_output(complete, "M"), Some(expected));
        for len in 0..complete.len() {
            assert_eq!(parse_output(&complete[..len], "M"), None, "{len}");
        }
        for malformed in ["\nM 0\nwhyM.\n", "\nM x\n\nM.\n", "\nN 0\n\nM.\n", "\nM 0\n\nM.\nmore"] {
            assert_eq!(parse_output(malformed, "M"), None);
        }
    }
}
