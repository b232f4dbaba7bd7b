//! Reads the passwords and logins of backup repositories and webhooks.
//!
//! Secrets reach a tool through a file or its environment, and never through its arguments (SAFE-6).
//! `palisade check config` reads them with the same code as the jobs.

mod overrides;
mod parser;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palisade_config::{Repository, SecretRef};

use crate::with_path;

/// Where systemd looks for the credential of a service.
pub(crate) const CREDENTIALS_FOLDER: &str = "/etc/credstore";
/// The folders in which the running agent's credentials are visible. The first is for jobs in
/// palisade-job@.service, and the second for commands that root runs.
const AGENT_CREDENTIAL_FOLDERS: [&str; 2] =
    ["/run/palisade/credentials", "/run/credentials/palisade.service"];
/// SAFE-12: the size of a secret is bounded. A login for object storage with its certificate takes a tenth of
/// this.
const MAX_SECRET_BYTES: u64 = 64 * 1024;

/// Reads the files of secrets. The wrapped function maps a configured path to the file that is actually read,
/// so that `palisade push` can check a new file before it replaces the current one.
#[derive(Clone, Copy)]
pub struct SecretFiles(pub fn(&Path) -> PathBuf);

impl SecretFiles {
    /// Reads the files at their configured paths.
    pub const CURRENT: Self = Self(Path::to_path_buf);

    /// Returns the path of a secret's file, or `None` if this host does not have the credential now.
    #[must_use]
    pub fn path(self, secret: &SecretRef) -> Option<PathBuf> {
        match secret {
            SecretRef::File(path) => Some(self.0(path)),
            SecretRef::SystemdCredential(name) => {
                let service_folder = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
                let folders = service_folder.into_iter().chain(
                    AGENT_CREDENTIAL_FOLDERS.into_iter().chain([CREDENTIALS_FOLDER]).map(PathBuf::from),
                );
                folders.map(|folder| folder.join(name)).find(|path| path.exists())
            }
        }
    }

    /// Returns the path of a secret's file, after checking that only its owner can access it.
    fn checked_path(self, secret: &SecretRef) -> Result<PathBuf, String> {
        let path = self.path(secret).ok_or_else(|| {
            format!(
                "{secret} is missing on this host. Add it with LoadCredential= using `systemctl edit palisade`, then run `systemctl restart palisade`. While the agent is stopped, only {CREDENTIALS_FOLDER} is read"
            )
        })?;
        let name = path.display();
        let metadata = fs::metadata(&path).map_err(|error| {
            format!(
                "secret {name}: {error}. Write the secret into this file, or correct the path in cluster.toml"
            )
        })?;
        if !metadata.is_file() || metadata.len() > MAX_SECRET_BYTES {
            return Err(format!(
                "secret {name}: not a regular file of at most {MAX_SECRET_BYTES} bytes. Check that this is the right file"
            ));
        }
        if metadata.mode() & 0o077 != 0 {
            return Err(format!(
                "secret {name}: other users can read or change it. Run `chmod 0600 {name}`, and replace the secret"
            ));
        }
        Ok(path)
    }

    /// Reads a secret's file, and strips the byte order mark that some editors add.
    fn read_content(self, secret: &SecretRef) -> Result<String, String> {
        let path = self.checked_path(secret)?;
        let text = String::from_utf8(fs::read(&path).map_err(with_path(&path))?)
            .ok()
            .filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| format!("{secret} is not UTF-8 text. Save it as UTF-8"))?;
        Ok(text.trim_start_matches('\u{feff}').to_owned())
    }

    /// Reads a secret, without surrounding whitespace.
    ///
    /// # Errors
    /// The file is missing, is open to other users, or is not a text.
    pub fn read_text(self, secret: &SecretRef) -> Result<String, String> {
        Ok(self.read_content(secret)?.trim().to_owned())
    }

    /// Reads the variables in a repository's `environment` file.
    ///
    /// # Errors
    /// A line cannot be read, or contradicts cluster.toml.
    pub fn read_variables(self, repository: &Repository) -> Result<Vec<(String, String)>, String> {
        let Some(secret) = &repository.environment_file else { return Ok(Vec::new()) };
        let parsed = parser::parse_variables(&self.read_content(secret)?);
        let filtered = parsed.and_then(|parsed| {
            overrides::filter_variables(parsed, repository, &|other| self.read_text(other))
        });
        filtered.map_err(|error| format!("{secret}, {error}"))
    }

    /// Reads the URL in a webhook's file.
    ///
    /// # Errors
    /// The file does not have exactly one URL.
    pub fn read_webhook_url(self, secret: &SecretRef) -> Result<String, String> {
        parser::parse_url(&self.read_content(secret)?).ok_or_else(|| {
            format!(
                "{secret} does not contain one URL that begins with https:// or http://. Write only the URL into it, without a name before it"
            )
        })
    }
}

pub(crate) fn read_text(secret: &SecretRef) -> Result<String, String> {
    SecretFiles::CURRENT.read_text(secret)
}

/// Returns the environment for a repository's backup tool. No variable in it can change the location or
/// password set in cluster.toml.
pub(crate) fn read_variables(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let mut variables = SecretFiles::CURRENT.read_variables(repository)?;
    variables.extend(
        overrides::variables_to_clear(repository).iter().map(|name| ((*name).to_owned(), String::new())),
    );
    Ok(variables)
}

/// Returns the path of a secret's file, after checking that only its owner can access it.
pub(crate) fn checked_path(secret: &SecretRef) -> Result<PathBuf, String> {
    SecretFiles::CURRENT.checked_path(secret)
}

/// Returns the file in which an administrator keeps a secret. systemd's copy of a credential cannot show the
/// secret's age, because it is created each time the agent starts.
pub(crate) fn original_path(secret: &SecretRef) -> PathBuf {
    match secret {
        SecretRef::File(path) => path.clone(),
        SecretRef::SystemdCredential(name) => Path::new(CREDENTIALS_FOLDER).join(name),
    }
}
