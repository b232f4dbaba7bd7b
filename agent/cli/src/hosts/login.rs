//! How a command becomes root on another machine: ssh logs in as root, or as a user who may run sudo.

use std::process::Command;

use nix::unistd::User;
use zeroize::Zeroizing;

/// Ends with [`EXIT_IS_ROOT`], [`EXIT_HAS_SUDO`], [`EXIT_NEEDS_PASSWORD`] or [`EXIT_LACKS_SUDO`].
pub(super) const PRIVILEGE_CHECK_SCRIPT: &str = r#"[ "$(id -u)" != 0 ] || exit 0; command -v sudo || exit 12; if sudo -n true || sudo -n palisade --version; then exit 10; fi; exit 11"#;
pub(super) const EXIT_IS_ROOT: i32 = 0;
pub(super) const EXIT_HAS_SUDO: i32 = 10;
pub(super) const EXIT_NEEDS_PASSWORD: i32 = 11;
pub(super) const EXIT_LACKS_SUDO: i32 = 12;
/// SAFE-6: the password is the first line of the input, and an empty line follows. So the command never reads it, even if sudo does not.
const AFTER_PASSWORD: &str = r#"while IFS= read -r line && [ -n "$line" ]; do :; done; exec "$@""#;
/// The keys that ssh tries by default.
const KEYS: [&str; 5] = ["id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk"];

/// The way to root on one machine.
#[derive(Clone, Default)]
pub(super) struct SshLogin {
    pub(super) account: SshAccount,
    pub(super) sudo: SudoMode,
}

/// As whom ssh logs in.
#[derive(Clone, Default)]
pub(super) enum SshAccount {
    /// The destination and root's configuration of ssh decide.
    #[default]
    FromSshConfig,
    /// Root, by a key. Debian's sshd asks for root's password, but never accepts it.
    RootByKey,
    /// A user, with the keys of the operator who has run sudo on this host.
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
    // Without such a user, root's own login is tried, and says what it lacks.
    let user = User::from_name(&std::env::var("SUDO_USER").ok()?).ok()?;
    user.filter(|user| !user.uid.is_root())
}

/// The accounts to try at the destination `at`, in order. `configured` is the user that ssh would choose.
pub(super) fn candidate_accounts(at: &str, configured: &str, operator: User) -> Vec<SshAccount> {
    match (at.contains('@'), configured) {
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
    /// Gives ssh the account, the destination and the command.
    pub(super) fn add_arguments(&self, ssh: &mut Command, at: &str, words: &[&str]) {
        match &self.account {
            SshAccount::FromSshConfig => {}
            SshAccount::RootByKey => {
                ssh.args(["-o", "PasswordAuthentication=no", "-o", "KbdInteractiveAuthentication=no"]);
            }
            SshAccount::User { name, operator } => {
                ssh.args(["-l", name]);
                for key in
                    KEYS.iter().map(|key| operator.dir.join(".ssh").join(key)).filter(|key| key.exists())
                {
                    ssh.arg("-i").arg(key);
                }
            }
        }
        ssh.args(["--", at, &self.line(words)]);
    }

    /// The line for the login shell of the other machine.
    fn line(&self, words: &[&str]) -> String {
        let before: &[&str] = match self.sudo {
            SudoMode::NotNeeded => &[],
            SudoMode::WithoutPassword => &["sudo", "-n"],
            SudoMode::Password(_) => &["sudo", "-S", "-k", "-p", "", "sh", "-c", AFTER_PASSWORD, "sh"],
        };
        // Each login shell has its own words for a missing program.
        let words = ["sh", "-c", r#"exec "$@""#, "sh"].iter().chain(before).chain(words);
        words.map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
    }

    /// What ssh reads, for a command that is to read `input`.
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
    fn a_word_stays_one_word_on_the_other_host() {
        let word = "it's \"$HOME\" `id` \\ ; x";
        let line = SshLogin::default().line(&["printf", "%s|", word, ""]);
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{word}||"));
    }

    #[test]
    fn safe_6_a_command_never_reads_the_password_of_sudo() {
        let login =
            SshLogin { sudo: SudoMode::Password(b" se\\same".to_vec().into()), ..SshLogin::default() };
        assert!(!login.line(&["cat"]).contains("same"));
        for sudo in ["", "read -r password; "] {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("{sudo}{AFTER_PASSWORD}"), "sh", "cat"]);
            assert_eq!(
                crate::hosts::run_with_input(shell, &login.stdin_chunks(b"\ndata")).unwrap().stdout,
                b"\ndata"
            );
        }
    }
}
