//! The passwords and logins of repositories and webhooks. They reach a tool by a file or by its environment, never by its arguments (SAFE-6).
//! `palisade check config` reads them by the same code as the jobs.

mod overrides;
mod parser;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palisade_config::{Repository, SecretRef};

use crate::with_path;

/// Where systemd looks for the credential of a service.
pub(crate) const CREDENTIALS_FOLDER: &str = "/etc/credstore";
/// The credentials of the running agent: where palisade-job@.service shows them to a job, and where a command of root finds them.
const OF_AGENT: [&str; 2] = ["/run/palisade/credentials", "/run/credentials/palisade.service"];
/// The largest file of a secret (SAFE-12). A login for object storage, with its certificate, has a tenth of it.
const BYTES_MAX: u64 = 64 * 1024;

/// Reads the files of secrets. The function says where the content of a file lies: `palisade push` checks a new one before it takes the
/// place of the present one.
#[derive(Clone, Copy)]
pub struct SecretFiles(pub fn(&Path) -> PathBuf);

impl SecretFiles {
    /// The files as they are.
    pub const CURRENT: Self = Self(Path::to_path_buf);

    /// The file of a secret. `None`: this host does not have the credential now.
    #[must_use]
    pub fn path(self, secret: &SecretRef) -> Option<PathBuf> {
        match secret {
            SecretRef::File(path) => Some(self.0(path)),
            SecretRef::SystemdCredential(name) => {
                let own = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
                let folders = own
                    .into_iter()
                    .chain(OF_AGENT.into_iter().chain([CREDENTIALS_FOLDER]).map(PathBuf::from));
                folders.map(|folder| folder.join(name)).find(|path| path.exists())
            }
        }
    }

    /// The file of a secret, if only root may read it.
    fn file(self, secret: &SecretRef) -> Result<PathBuf, String> {
        let path = self.path(secret).ok_or_else(|| {
            format!(
                "{secret} is missing on this host. Add it with LoadCredential= by `systemctl edit palisade`, then run `systemctl restart palisade`. While the agent is stopped, only {CREDENTIALS_FOLDER} is read"
            )
        })?;
        let name = path.display();
        let file = fs::metadata(&path).map_err(|error| {
            format!(
                "secret {name}: {error}. Write the secret into this file, or correct the path in cluster.toml"
            )
        })?;
        if !file.is_file() || file.len() > BYTES_MAX {
            return Err(format!(
                "secret {name}: not a plain file of at most {BYTES_MAX} bytes. Check that this is the right file"
            ));
        }
        if file.mode() & 0o077 != 0 {
            return Err(format!(
                "secret {name}: other users can read or change it. Run `chmod 0600 {name}`, and replace the secret"
            ));
        }
        Ok(path)
    }

    /// The content of a secret's file, without the byte order mark of some editors.
    fn content(self, secret: &SecretRef) -> Result<String, String> {
        let path = self.file(secret)?;
        let text = String::from_utf8(fs::read(&path).map_err(with_path(&path))?)
            .ok()
            .filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| format!("{secret} is not a text in UTF-8. Save it as UTF-8"))?;
        Ok(text.trim_start_matches('\u{feff}').to_owned())
    }

    /// The text of a secret, without the blank lines and spaces around it.
    ///
    /// # Errors
    /// The file is missing, is open to other users, or is not a text.
    pub fn read_text(self, secret: &SecretRef) -> Result<String, String> {
        Ok(self.content(secret)?.trim().to_owned())
    }

    /// The variables in the file `environment` of a repository.
    ///
    /// # Errors
    /// A line cannot be read, or contradicts cluster.toml.
    pub fn read_variables(self, repository: &Repository) -> Result<Vec<(String, String)>, String> {
        let Some(secret) = &repository.environment_file else { return Ok(Vec::new()) };
        let written = parser::parse_variables(&self.content(secret)?);
        let kept = written.and_then(|written| {
            overrides::filter_variables(written, repository, &|other| self.read_text(other))
        });
        kept.map_err(|fault| format!("{secret}, {fault}"))
    }

    /// The URL in the file of a webhook.
    ///
    /// # Errors
    /// The file does not have exactly one URL.
    pub fn read_webhook_url(self, secret: &SecretRef) -> Result<String, String> {
        parser::parse_url(&self.content(secret)?).ok_or_else(|| {
            format!(
                "{secret} does not contain one URL that begins with https:// or http://. Write only the URL into it, without a name before it"
            )
        })
    }
}

/// The text of a secret.
pub(crate) fn read_text(secret: &SecretRef) -> Result<String, String> {
    SecretFiles::CURRENT.read_text(secret)
}

/// The variables for the tool of a repository. None of them changes the place or the password that cluster.toml names.
pub(crate) fn read_variables(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let mut variables = SecretFiles::CURRENT.read_variables(repository)?;
    variables.extend(
        overrides::variables_to_clear(repository).iter().map(|name| ((*name).to_owned(), String::new())),
    );
    Ok(variables)
}

/// The file of a secret, which only root may read.
pub(crate) fn checked_path(secret: &SecretRef) -> Result<PathBuf, String> {
    SecretFiles::CURRENT.file(secret)
}

/// The file in which an administrator keeps a secret. systemd's copy of a credential is only as old as the agent's last start.
pub(crate) fn original_path(secret: &SecretRef) -> PathBuf {
    match secret {
        SecretRef::File(path) => path.clone(),
        SecretRef::SystemdCredential(name) => Path::new(CREDENTIALS_FOLDER).join(name),
    }
}
