//! Operators' signatures, which `ssh-keygen` makes.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use super::command::CommandError;

/// Signs a text for this purpose. `ssh-keygen` itself asks for the passphrase of the key, or for a touch of the token.
pub(crate) fn sign(key: &Path, purpose: &str, text: &str) -> Result<String, CommandError> {
    let failed = |what: String| {
        CommandError::failed(format!(
            "nothing was done, because signing with {} failed: {what}",
            key.display()
        ))
    };
    let signing = Command::new("ssh-keygen")
        .args(["-q", "-Y", "sign", "-n", purpose, "-f"])
        .arg(key)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut signing = signing.map_err(|error| {
        failed(format!("cannot run ssh-keygen: {error}. Install the package openssh-client"))
    })?;
    if let Some(mut pipe) = signing.stdin.take() {
        // One that has ended says why by itself.
        let _ = pipe.write_all(text.as_bytes());
    }
    let signed = signing.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if !signed.status.success() {
        return Err(failed(format!("ssh-keygen: {}", signed.status)));
    }
    String::from_utf8(signed.stdout).map_err(|error| failed(error.to_string()))
}
