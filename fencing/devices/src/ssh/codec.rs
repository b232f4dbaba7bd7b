//! What the ssh client says when no login comes about, and what a shell on the host answers. Pure.

use palisade_ladder::{DeviceError, DeviceIdentity};

use crate::text::sanitize;

/// Why no shell was had: the client's words, with which it ended by itself.
pub(crate) fn login_failure(words: &str, known_as: &str, known_hosts: &str) -> DeviceError {
    let lines = || {
        words.lines().map(|line| line.trim().trim_start_matches('@').trim()).filter(|line| !line.is_empty())
    };
    // The last line says why; those before it may tell more, at length.
    let all = match lines().collect::<Vec<_>>().split_last() {
        None => String::new(),
        Some((last, [])) => sanitize(last),
        Some((last, before)) => sanitize(&format!("{last} ({})", before.join("; "))),
    };
    let says = |part: &str| words.contains(part);
    // SAFE-4: a key that is not the pinned one, or of a kind of which none is pinned, is another host's.
    if says("Host key verification failed") {
        let fingerprint = words.split_whitespace().find(|word| word.starts_with("SHA256:"));
        let fingerprint = fingerprint.map(|word| word.trim_end_matches('.'));
        let kind = lines().find_map(|line| line.strip_prefix("No ")?.split_once(" host key is known"));
        let found = match (fingerprint, kind) {
            (Some(fingerprint), _) => format!("another host key, {}", sanitize(fingerprint)),
            (None, Some((kind, _))) => {
                format!(
                    "a {} host key, which is not in the known_hosts file. Compare this key with the host key on the remote machine, then add it to the file",
                    sanitize(kind)
                )
            }
            (None, None) => format!("an unknown host key: {all}"),
        };
        let expected = DeviceIdentity(format!("the host key of {known_as} in {known_hosts}"));
        return DeviceError::WrongIdentity { expected, found: DeviceIdentity(sanitize(&found)) };
    }
    if says("Permission denied") || says("Too many authentication failures") {
        let way_out = "Add the public key of `identity` to the remote user's authorized_keys";
        return DeviceError::LoginRefused { step: format!("ssh: {}. {way_out}", all.trim_end_matches('.')) };
    }
    if says("banner line")
        || says("remote protocol version")
        || says("Bad packet length")
        || says("Protocol major")
    {
        return DeviceError::MalformedResponse { detail: format!("ssh: {all}") };
    }
    DeviceError::Unreachable {
        error: format!("ssh: {}", if all.is_empty() { "the connection was closed" } else { &all }),
    }
}

/// Where the programs of a host are, and their words in English.
const ENVIRONMENT: &str =
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C; export PATH LC_ALL";

/// What one script came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ScriptOutput {
    /// Its exit status.
    pub(crate) status: u8,
    /// What it printed.
    pub(crate) stdout: String,
    /// What it complained.
    pub(crate) stderr: String,
}

/// A script with what tells its end, and carries its exit status and its complaints. The shell reads it whole before it does any of
/// it, so that half a script does nothing.
pub(crate) fn frame_script(script: &str, mark: &str) -> String {
    format!(
        "{ENVIRONMENT}\npalisade() {{\n{script}\n}}\n\
         {{ e=$(palisade </dev/null 2>&1 >&3 3>&-); s=$?; }} 3>&1; printf '\\n{mark} %s\\n%s\\n{mark}.\\n' \"$s\" \"$e\"\n"
    )
}

/// The line that ends an answer.
pub(crate) fn end_marker_line(mark: &str) -> String {
    format!("\n{mark}.\n")
}

/// Reads a whole answer, up to its last line. `None`: it is none.
pub(crate) fn parse_output(text: &str, mark: &str) -> Option<ScriptOutput> {
    let text = text.strip_suffix(&end_marker_line(mark))?;
    let (output, rest) = text.split_once(&format!("\n{mark} "))?;
    let (status, errors) = rest.split_once('\n')?;
    Some(ScriptOutput {
        status: status.parse().ok()?,
        stdout: output.to_owned(),
        stderr: errors.trim_end().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_client_says_is_told_apart() {
        let failure = |words: &str| login_failure(words, "[10.0.0.1]:2222", "/k");
        let changed = "@@@@@\n@  WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!  @\n@@@@@\nThe fingerprint for the ED25519 key sent \
                       by the remote host is\nSHA256:abc.\nHost key verification failed.\n";
        let DeviceError::WrongIdentity { expected, found } = failure(changed) else { panic!("SAFE-4") };
        assert_eq!(expected.0, "the host key of [10.0.0.1]:2222 in /k");
        assert_eq!(found.0, "another host key, SHA256:abc");
        let unknown = "No RSA host key is known for x and you have requested strict checking.\r\nHost key verification failed.\r\n";
        let DeviceError::WrongIdentity { found, .. } = failure(unknown) else { panic!("SAFE-4") };
        assert!(found.0.contains("RSA"), "{found}");
        let denied = failure("x@10.0.0.1: Permission denied (publickey).\r\n");
        let DeviceError::LoginRefused { step: at } = denied else { panic!("{denied}") };
        assert!(at.starts_with("ssh: x@10.0.0.1: Permission denied (publickey). Add"), "{at}");
        let garbage = failure(
            "kex_exchange_identification: banner line contains invalid characters\r\nbanner exchange: failed",
        );
        assert!(matches!(garbage, DeviceError::MalformedResponse { .. }));
        for words in ["ssh: connect to host 10.0.0.1 port 22: Connection refused", ""] {
            assert!(matches!(failure(words), DeviceError::Unreachable { .. }));
        }
    }

    #[test]
    fn only_a_whole_answer_is_one() {
        let whole = "out\n\nM 3\nwhy\n\nM.\n";
        let read = ScriptOutput { status: 3, stdout: "out\n".to_owned(), stderr: "why".to_owned() };
        assert_eq!(parse_output(whole, "M"), Some(read));
        for len in 0..whole.len() {
            assert_eq!(parse_output(&whole[..len], "M"), None, "{len}");
        }
        for other in ["\nM 0\nwhyM.\n", "\nM x\n\nM.\n", "\nN 0\n\nM.\n", "\nM 0\n\nM.\nmore"] {
            assert_eq!(parse_output(other, "M"), None);
        }
    }
}
