//! Builds the `ssh` command line that runs a program as root on another machine, either by logging in as root
//! or by logging in as a user who may run sudo.

use std::process::Command;

use nix::unistd::User;
use zeroize::Zeroizing;

/// A shell script that finds out how the account can become root. Exits with one of the four codes below.
pub(super) const PRIVILEGE_CHECK_SCRIPT: &str = r#"[ "$(id -u)" != 0 ] || exit 0; command -v sudo || exit 12; if sudo -n true || sudo -n palisade --version; then exit 10; fi; exit 11"#;
pub(super) const EXIT_IS_ROOT: i32 = 0;
pub(super) const EXIT_HAS_SUDO: i32 = 10;
pub(super) const EXIT_NEEDS_PASSWORD: i32 = 11;
pub(super) const EXIT_LACKS_SUDO: i32 = 12;
/// A shell script that discards standard input up to the first empty line, then runs the command.
///
/// SAFE-6 (no secret may leak): the input consists of the sudo password, an empty line, and the command's own
/// input. If sudo does not need the password, it leaves that line unread, and this script keeps it from
/// reaching the command.
const SKIP_PASSWORD_SCRIPT: &str = r#"while IFS= read -r line && [ -n "$line" ]; do :; done; exec "$@""#;
/// The private keys that `ssh` tries by default.
const DEFAULT_KEY_FILES: [&str; 5] = ["id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk"];

/// How to become root on one machine.
#[derive(Clone, Default)]
pub(super) struct SshLogin {
    pub(super) account: SshAccount,
    pub(super) sudo: SudoMode,
}

/// The account as which `ssh` logs in.
#[derive(Clone, Default)]
pub(super) enum SshAccount {
    /// The account that the destination or root's SSH configuration specifies.
    #[default]
    FromSshConfig,
    /// Root, without a password prompt. By default, Debian's sshd prompts for root's password but never
    /// accepts it.
    RootByKey,
    /// The user `name`, with the SSH keys of the `operator` who started this command with sudo.
    User { name: String, operator: User },
}

/// What the account needs to become root.
#[derive(Clone, Default)]
pub(super) enum SudoMode {
    #[default]
    NotNeeded,
    WithoutPassword,
    Password(Zeroizing<Vec<u8>>),
}

/// The user who has run this command with sudo.
pub(super) fn sudo_user() -> Option<User> {
    // If the lookup fails, only root's own login is tried, and its error is reported.
    let user = User::from_name(&std::env::var("SUDO_USER").ok()?).ok()?;
    user.filter(|user| !user.uid.is_root())
}

/// Returns the accounts to try for `destination`, in order. `configured_user` is the user that `ssh` would
/// choose by itself.
pub(super) fn candidate_accounts(
    destination: &str,
    configured_user: &str,
    operator: User,
) -> Vec<SshAccount> {
    match (destination.contains('@'), configured_user) {
        (false, "root") => {
            vec![
                SshAccount::RootByKey,
                SshAccount::User { name: operator.name.clone(), operator },
                SshAccount::FromSshConfig,
            ]
        }
        (true, name) if name != "root" => {
            vec![SshAccount::User { name: name.to_owned(), operator }, SshAccount::FromSshConfig]
        }
        _ => vec![SshAccount::FromSshConfig],
    }
}

impl SshLogin {
    /// Adds the account, the destination and the remote command to an `ssh` command.
    pub(super) fn add_arguments(&self, ssh: &mut Command, destination: &str, argv: &[&str]) {
        match &self.account {
            SshAccount::FromSshConfig => {}
            SshAccount::RootByKey => {
                ssh.args(["-o", "PasswordAuthentication=no", "-o", "KbdInteractiveAuthentication=no"]);
            }
            SshAccount::User { name, operator } => {
                ssh.args(["-l", name]);
                for key in DEFAULT_KEY_FILES
                    .iter()
                    .map(|key| operator.dir.join(".ssh").join(key))
                    .filter(|key| key.exists())
                {
                    ssh.arg("-i").arg(key);
                }
            }
        }
        ssh.args(["--", destination, &self.command_line(argv)]);
    }

    /// Returns the quoted command line for the remote login shell.
    fn command_line(&self, argv: &[&str]) -> String {
        let sudo_prefix: &[&str] = match self.sudo {
            SudoMode::NotNeeded => &[],
            SudoMode::WithoutPassword => &["sudo", "-n"],
            SudoMode::Password(_) => &["sudo", "-S", "-k", "-p", "", "sh", "-c", SKIP_PASSWORD_SCRIPT, "sh"],
        };
        // Run everything through `sh`, because login shells differ in how they report a missing program.
        let argv = ["sh", "-c", r#"exec "$@""#, "sh"].iter().chain(sudo_prefix).chain(argv);
        argv.map(|argument| format!("'{}'", argument.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
    }

    /// Returns the data to write to `ssh` so that the remote command receives `input`.
    pub(super) fn stdin_chunks<'a>(&'a self, input: &'a [u8]) -> Vec<&'a [u8]> {
        match &self.sudo {
            SudoMode::NotNeeded | SudoMode::WithoutPassword => vec![input],
            SudoMode::Password(password) => vec![password, b"\n\n", input],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_survive_the_remote_shell_unchanged() {
        let argument = "it's \"$HOME\" `id` \\ ; x";
        let line = SshLogin::default().command_line(&["printf", "%s|", argument, ""]);
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{argument}||"));
    }

    #[test]
    fn safe_6_command_never_receives_the_sudo_password() {
        let login =
            SshLogin { sudo: SudoMode::Password(b" se\\same".to_vec().into()), ..SshLogin::default() };
        assert!(!login.command_line(&["cat"]).contains("same"));
        for sudo in ["", "read -r password; "] {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("{sudo}{SKIP_PASSWORD_SCRIPT}"), "sh", "cat"]);
            assert_eq!(
                crate::hosts::run_with_input(shell, &login.stdin_chunks(b"\ndata")).unwrap().stdout,
                b"\ndata"
            );
        }
    }
}
