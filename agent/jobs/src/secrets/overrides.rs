//! Filters the variables in a repository's `environment` file.
//!
//! Only cluster.toml may decide where backups go, how they are encrypted and when they are deleted. A
//! variable that contradicts it is rejected with an explanation, and one that merely repeats it is accepted.
//! This module does no I/O, except through the function that reads other secrets.

use palisade_config::{Repository, SecretRef};

use super::parser::{EnvironmentVariable, LineError};

/// Reads the text of a secret.
type SecretReader<'a> = &'a dyn Fn(&SecretRef) -> Result<String, String>;

/// pgBackRest's repository options that may appear more than once.
const REPEATABLE_OPTIONS: [&str; 2] = ["storage-tag", "sftp-known-host"];
const NO_BACKUP_WAS_MADE: &str = "The tool rejects both together, so no backup was made with this line";

enum VariableAction {
    Keep,
    /// Palisade gives the tool the same value itself.
    Omit,
    /// Pass this address, which may include a login, as restic's repository.
    SetRepository(String),
}

/// Returns the variables to pass to the backup tool.
pub(super) fn filter_variables(
    variables: Vec<EnvironmentVariable>,
    repository: &Repository,
    read_secret: SecretReader<'_>,
) -> Result<Vec<(String, String)>, LineError> {
    let mut kept = Vec::new();
    for EnvironmentVariable { line, name, value } in variables {
        let action = match repository.tool {
            "restic" => check_restic_variable(&name, &value, repository, read_secret),
            "pgbackrest" => check_pgbackrest_option(&name, &value, repository, &kept, read_secret),
            _ => Ok(VariableAction::Keep),
        };
        match action.map_err(|reason| LineError { line, reason })? {
            VariableAction::Keep => kept.push((name, value)),
            VariableAction::Omit => {}
            VariableAction::SetRepository(address) => kept.push(("RESTIC_REPOSITORY".to_owned(), address)),
        }
    }
    Ok(kept)
}

/// Returns the variables that must be empty for the tool. An administrator who runs a restore may have set
/// them in the shell for another repository.
pub(super) fn variables_to_clear(repository: &Repository) -> &'static [&'static str] {
    if repository.tool == "restic" { &["RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD_COMMAND"] } else { &[] }
}

fn check_restic_variable(
    name: &str,
    value: &str,
    repository: &Repository,
    read_secret: SecretReader<'_>,
) -> Result<VariableAction, String> {
    let location = &repository.configured_location;
    let is_password = |text: &str| {
        repository.password.as_ref().map(read_secret).is_some_and(|password| password.as_deref() == Ok(text))
    };
    let file_has_password = |path: &str| {
        let file = SecretRef::File(path.into());
        repository.password.as_ref() == Some(&file) || read_secret(&file).is_ok_and(|text| is_password(&text))
    };
    let password_mismatch = format!("`{name}` does not match the `password` in cluster.toml");

    match name {
        "RESTIC_REPOSITORY" if without_login(value) == without_login(location) => {
            Ok(VariableAction::SetRepository(repository.address_from_location(value)))
        }
        "RESTIC_REPOSITORY" => {
            let other_location = redact_address(value);
            Err(format!(
                "`{name}` points to a different location than the `repository` in cluster.toml, {location}. Backups that were made with this line are in {other_location}. To keep using that location, set `repository` to it. To use {location}, remove the line, and create a missing repository with `palisade backup run NAME --init`"
            ))
        }
        "RESTIC_REPOSITORY_FILE" => {
            let address = read_secret(&SecretRef::File(value.into()))?;
            if without_login(&address) != without_login(location) {
                return Err(format!(
                    "the file in `{name}` points to a different location than the `repository` in cluster.toml, {location}. {NO_BACKUP_WAS_MADE}. Remove the line, or correct `repository`"
                ));
            }
            Ok(VariableAction::SetRepository(repository.address_from_location(&address)))
        }
        "RESTIC_PASSWORD" if is_password(value) => Ok(VariableAction::Omit),
        "RESTIC_PASSWORD" => Err(format!(
            "{password_mismatch}. restic ignored this line, so the backups are encrypted with `password`. Remove the line"
        )),
        "RESTIC_PASSWORD_FILE" if file_has_password(value) => Ok(VariableAction::Omit),
        "RESTIC_PASSWORD_FILE" => {
            // SAFE-6: a value that is not a path may be the password itself.
            let file = if value.starts_with('/') { value } else { "the file named on this line" };
            Err(format!(
                "{password_mismatch}. Backups that were made with this line are encrypted with the password in {file}. Keep that file. Set `password` to it, and remove the line"
            ))
        }
        "RESTIC_PASSWORD_COMMAND" => match value.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["cat" | "/bin/cat" | "/usr/bin/cat", path] if file_has_password(path) => {
                Ok(VariableAction::Omit)
            }
            _ => Err(format!(
                "`{name}` cannot replace the `password` in cluster.toml. {NO_BACKUP_WAS_MADE}. Write the password into the file that `password` names, and remove the line"
            )),
        },
        _ => Ok(VariableAction::Keep),
    }
}

/// Removes the login from the address of a restic repository, so that addresses can be compared. An `sftp`
/// user is kept, because relative paths start in that user's home directory.
fn without_login(address: &str) -> String {
    let address = address.strip_prefix("local:").unwrap_or(address).trim_end_matches('/');
    let Some((scheme, rest)) = address.split_once("://").filter(|(scheme, _)| *scheme != "sftp") else {
        return address.to_owned();
    };
    let login_end = rest.split('/').next().and_then(|server| server.rfind('@'));
    format!("{scheme}://{}", login_end.and_then(|index| rest.get(index + 1..)).unwrap_or(rest))
}

/// SAFE-6: returns an address that is safe to show, however the login is written in it. An address with
/// options is hidden entirely, because rclone accepts keys as options.
fn redact_address(address: &str) -> String {
    let is_plain = |text: &str| {
        !text.is_empty()
            && !text.contains(|character: char| "=?,".contains(character) || character.is_control())
    };
    let redacted = match (address.split_once("://"), address.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, server))) if !scheme.contains('@') => format!("{scheme}://{server}"),
        (_, Some((login, _))) if !login.starts_with('/') && login.matches(':').count() > 1 => String::new(),
        (_, Some(_) | None) => address.to_owned(),
    };
    if is_plain(&redacted) { redacted } else { "the location given on that line".to_owned() }
}

fn check_pgbackrest_option(
    name: &str,
    value: &str,
    repository: &Repository,
    earlier_variables: &[(String, String)],
    read_secret: SecretReader<'_>,
) -> Result<VariableAction, String> {
    let option = repository_option_name(name)
        .ok_or("the file may contain only repository options, such as `repo1-s3-key=...`")?;

    if let Some(SettingComparison { setting, agrees }) =
        compare_with_setting(&option, value, repository, read_secret)?
    {
        if agrees {
            return Ok(VariableAction::Omit);
        }
        return Err(format!(
            "`{name}` contradicts the `{setting}` in cluster.toml. {NO_BACKUP_WAS_MADE}. Remove the line, and correct `{setting}` if the line is right"
        ));
    }
    if option.starts_with("host") {
        return Err(format!(
            "`{name}` is not supported, because only the repository's host could then make the backups. Use a shared directory or object storage"
        ));
    }
    if option.starts_with("retention") {
        return Err(format!(
            "with `{name}`, pgBackRest would delete backups or their WAL by itself. Remove the line, and set `keep` in cluster.toml"
        ));
    }
    if REPEATABLE_OPTIONS.contains(&option.as_str()) {
        return Ok(VariableAction::Keep);
    }

    let duplicate = earlier_variables
        .iter()
        .find(|(earlier_name, _)| repository_option_name(earlier_name).as_ref() == Some(&option));
    match duplicate {
        None => Ok(VariableAction::Keep),
        Some((_, earlier_value)) if earlier_value == value => Ok(VariableAction::Omit),
        Some((earlier_name, _)) => Err(format!(
            "`{name}` and `{earlier_name}` above it are the same option, because the whole file is for one repository. Remove one of them. `second` can have its own `environment`"
        )),
    }
}

/// How a pgBackRest option relates to the setting in cluster.toml that covers the same thing.
struct SettingComparison {
    setting: &'static str,
    agrees: bool,
}

/// Compares a pgBackRest option with cluster.toml. Returns `None` if no setting there covers `option`.
fn compare_with_setting(
    option: &str,
    value: &str,
    repository: &Repository,
    read_secret: SecretReader<'_>,
) -> Result<Option<SettingComparison>, String> {
    let location = repository.location.as_str();
    let (storage_type, path) = match location.split_once(':') {
        Some(type_and_path) if repository.local_directory().is_none() => type_and_path,
        Some(_) | None => ("posix", location),
    };
    let (setting, agrees) = match (option, &repository.password) {
        ("type", _) => ("repository", value == storage_type),
        ("path", _) => ("repository", value.trim_end_matches('/') == path.trim_end_matches('/')),
        ("cipher-type", Some(_)) => ("password", value == "aes-256-cbc"),
        ("cipher-pass", Some(password)) => {
            ("password", read_secret(password)?.lines().next().map(str::trim) == Some(value))
        }
        _ => return Ok(None),
    };
    Ok(Some(SettingComparison { setting, agrees }))
}

/// Normalises both `repo1-s3-key` and `PGBACKREST_REPO1_S3_KEY` to `s3-key`. Returns `None` for anything but
/// a repository option.
fn repository_option_name(name: &str) -> Option<String> {
    let normalized = name.to_lowercase().replace('_', "-");
    let rest = normalized.trim_start_matches("pgbackrest-").strip_prefix("repo")?;
    rest.trim_start_matches(|letter: char| letter.is_ascii_digit()).strip_prefix('-').map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use palisade_config::Cluster;

    use super::*;

    /// Returns the names of the variables that are kept, or the error message.
    fn filter_outcome(tool: &str, file: &str) -> String {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\npostgres = \"15/main\"\n\
             [[backup]]\nname = \"db\"\nworkload = \"db\"\n{tool}\n"
        );
        let cluster = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{error}"));
        let read_secret = |secret: &SecretRef| match secret.to_string().as_str() {
            "file /own" | "file /copy" => Ok("hunter2".to_owned()),
            "file /address" => Ok("rest:https://u:hunter2@b.lan/shop".to_owned()),
            _ => Ok("hunter1".to_owned()),
        };
        let variables = super::super::parser::parse_variables(file).unwrap();
        match filter_variables(variables, &cluster.backups[0].repositories[0], &read_secret) {
            Ok(kept) => {
                format!("kept: {}.", kept.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(" "))
            }
            Err(error) => error.to_string(),
        }
    }

    #[track_caller]
    fn assert_outcomes(tool: &str, files: &[(&str, &str)]) {
        for (file, expected_text) in files {
            let outcome = filter_outcome(tool, file);
            assert!(outcome.contains(expected_text) && !outcome.contains("hunter"), "{file}: {outcome}");
        }
    }

    #[test]
    fn login_applies_to_the_repository_of_each_guest() {
        let cluster = crate::backup::testing::cluster(
            "[[workload]]\nid = 1\nname = \"erp\"\nhosts = [\"a\"]\nlibvirt = { domain = \"erp\" }\n\
             [[backup]]\nname = \"guests\"\nguests = true\nrestic = { repository = \"rest:https://b.lan/vms\", password = { file = \"/p\" } }",
        );
        let address = |path: &str| ("RESTIC_REPOSITORY".to_owned(), format!("rest:https://u:p@b.lan/{path}"));
        for line in ["RESTIC_REPOSITORY=rest:https://u:p@b.lan/vms/", "RESTIC_REPOSITORY_FILE=/address"] {
            let variables = super::super::parser::parse_variables(line).unwrap();
            let kept =
                filter_variables(variables, &cluster.backups[0].repositories[0], &|_| Ok(address("vms").1));
            assert_eq!(kept.ok(), Some(vec![address("vms/erp")]), "{line}");
        }
    }

    #[test]
    fn restic_variables_cannot_override_cluster_toml() {
        assert_outcomes(
            "restic = { repository = \"rest:https://b.lan/shop\", paths = [\"/srv\"], password = { file = \"/own\" } }",
            &[
                ("RESTIC_REPOSITORY=rest:https://u:hunter2@b.lan/shop/\nA=b", "kept: RESTIC_REPOSITORY A."),
                ("RESTIC_REPOSITORY_FILE=/address", "kept: RESTIC_REPOSITORY."),
                (
                    "RESTIC_PASSWORD=hunter2\nRESTIC_PASSWORD_FILE=/copy\nRESTIC_PASSWORD_COMMAND=cat /own",
                    "kept: .",
                ),
                (
                    "A=b\nRESTIC_REPOSITORY=/mnt/old",
                    "line 2: `RESTIC_REPOSITORY` points to a different location",
                ),
                ("RESTIC_REPOSITORY=sftp:u@b.lan:/old", "are in sftp:u@b.lan:/old. "),
                ("RESTIC_REPOSITORY=rest:https://u:hunter2@b.lan/old", "are in rest:https://b.lan/old. "),
                ("RESTIC_REPOSITORY=rest:https://u:hunter/2@b.lan/shop", "points to a different location"),
                ("RESTIC_REPOSITORY=rest:u:hunter2@b.lan/shop", "the location given on that line"),
                (
                    "RESTIC_REPOSITORY=rclone::s3,secret_access_key=hunter2:b",
                    "the location given on that line",
                ),
                ("RESTIC_REPOSITORY_FILE=/other", "points to a different location"),
                ("RESTIC_PASSWORD=hunter1", "the backups are encrypted with `password`"),
                ("RESTIC_PASSWORD_FILE=/old", "encrypted with the password in /old. "),
                ("RESTIC_PASSWORD_FILE=hunter1", "does not match the `password`"),
                ("RESTIC_PASSWORD_COMMAND=echo hunter2", "cannot replace the `password`"),
            ],
        );
    }

    #[test]
    fn pgbackrest_options_cannot_override_cluster_toml() {
        assert_outcomes(
            "pgbackrest = { repository = \"s3:/shop\", password = { file = \"/own\" } }",
            &[
                (
                    "repo1-type=s3\nrepo1-path=/shop/\nrepo1-cipher-pass=hunter2\nrepo1-s3-key=k",
                    "kept: repo1-s3-key.",
                ),
                (
                    "repo1-storage-tag=a=b\nrepo1-storage-tag=c=d",
                    "kept: repo1-storage-tag repo1-storage-tag.",
                ),
                ("PGBACKREST_REPO1_PATH=/old", "contradicts the `repository`"),
                ("repo2-type=posix", "contradicts the `repository`"),
                ("repo1-cipher-pass=hunter1", "contradicts the `password`"),
                ("repo1-cipher-type=none", "contradicts the `password`"),
                ("repo1-retention-diff=1", "set `keep`"),
                ("repo1-host=b.lan", "only the repository's host"),
                ("pg1-path=/x", "contain only repository options"),
                ("repo1-s3-key=hunter1\nrepo2-s3-key=hunter2", "are the same option"),
            ],
        );
        assert_outcomes(
            "pgbackrest = { repository = \"/mnt/shop\" }",
            &[(
                "repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=x",
                "kept: repo1-cipher-type repo1-cipher-pass.",
            )],
        );
    }
}
