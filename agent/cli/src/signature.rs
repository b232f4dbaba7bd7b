//! Signs text with an operator's SSH key, using `ssh-keygen -Y sign`.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use super::command::CommandError;

/// Returns the signature of `text` in the given `namespace`. `ssh-keygen` itself prompts for the key's
/// passphrase, or for a touch of a hardware token.
pub(crate) fn sign(key: &Path, namespace: &str, text: &str) -> Result<String, CommandError> {
    let failed = |reason: String| {
        CommandError::failed(format!(
            "nothing was done, because signing with {} failed: {reason}",
            key.display()
        ))
    };
    let child = Command::new("ssh-keygen")
        .args(["-q", "-Y", "sign", "-n", namespace, "-f"])
        .arg(key)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| {
        failed(format!("cannot run ssh-keygen: {error}. Install the package openssh-client"))
    })?;
    if let Some(mut pipe) = child.stdin.take() {
        // The write fails if `ssh-keygen` has already exited. It has then printed its own error.
        let _ = pipe.write_all(text.as_bytes());
    }
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(format!("ssh-keygen: {}", output.status)));
    }
    String::from_utf8(output.stdout).map_err(|error| failed(error.to_string()))
}
