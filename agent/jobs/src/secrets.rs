//! The passwords and logins of repositories and webhooks. They reach a tool by a file or by its environment, never by its arguments (SAFE-6).

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use palisade_core::config::{Repository, SecretRef};

use crate::at;

/// Where systemd looks for the credential of a service.
pub(crate) const CREDENTIALS: &str = "/etc/credstore";

/// The content of a secret's file, without the byte order mark of some editors.
pub(crate) fn text(secret: &SecretRef) -> Result<String, String> {
    let path = file(secret)?;
    Ok(fs::read_to_string(&path).map_err(at(&path))?.trim_start_matches('\u{feff}').to_owned())
}

/// The variables in the file `environment` of a repository.
pub(crate) fn variables(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let Some(secret) = &repository.environment else { return Ok(Vec::new()) };
    // The line may hold a secret, so the message has its number alone.
    parse(&text(secret)?).map_err(|line| format!("{secret}, line {line}: write this line as NAME=VALUE"))
}

fn parse(text: &str) -> Result<Vec<(String, String)>, usize> {
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let variable = |(number, line): (usize, &str)| {
        let (name, value) = line.trim_start_matches("export ").split_once('=').ok_or(number)?;
        let value = value.trim();
        let unquoted =
            ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        Ok((name.trim().to_owned(), unquoted.unwrap_or(value).to_owned()))
    };
    lines.map(variable).collect()
}

/// The file of a secret, which only root may read.
pub(crate) fn file(secret: &SecretRef) -> Result<PathBuf, String> {
    let path = match secret {
        SecretRef::File(path) => path.clone(),
        SecretRef::Credential(name) => {
            let dir =
                std::env::var_os("CREDENTIALS_DIRECTORY").map_or_else(|| CREDENTIALS.into(), PathBuf::from);
            dir.join(name)
        }
    };
    let name = path.display();
    let file = fs::metadata(&path).map_err(|error| {
        format!(
            "secret {name}: {error}. Write the secret into this file, or correct the path in cluster.toml"
        )
    })?;
    if file.mode() & 0o077 != 0 {
        return Err(format!(
            "secret {name}: other users can read or change it. Run `chmod 0600 {name}`, and replace the secret"
        ));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_as_people_write_them() {
        for text in ["A=b=c", "# login\r\n\r\n A = b=c \r\n", "export A='b=c'", "A=\"b=c\""] {
            assert_eq!(parse(text), Ok(vec![("A".to_owned(), "b=c".to_owned())]), "{text}");
        }
        assert_eq!(parse("A=b\nhunter2"), Err(2));
    }
}
