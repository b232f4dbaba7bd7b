//! Keeps a file `environment` from changing where backups go, how they are encrypted and when they are deleted: cluster.toml alone says
//! that. A line that only repeats cluster.toml is harmless. Pure, apart from the function that reads other secrets.

use palisade_config::{Repository, SecretRef};

use super::parser::{EnvironmentVariable, LineError};

/// Reads the text of a secret.
type Read<'a> = &'a dyn Fn(&SecretRef) -> Result<String, String>;

/// The options of a repository of pgBackRest that may be written several times.
const LISTS: [&str; 2] = ["storage-tag", "sftp-known-host"];
const NEVER_RAN: &str = "The tool rejects both together, so no backup was made with this line";

/// What becomes of a line.
enum Use {
    Keep,
    /// Palisade gives the tool the same value itself.
    Omit,
    /// The address of restic's repository, which may have a login.
    Address(String),
}

/// The variables that the tool gets.
pub(super) fn filter_variables(
    written: Vec<EnvironmentVariable>,
    repository: &Repository,
    read: Read<'_>,
) -> Result<Vec<(String, String)>, LineError> {
    let mut kept = Vec::new();
    for EnvironmentVariable { line, name, value } in written {
        let judged = match repository.tool {
            "restic" => of_restic(&name, &value, repository, read),
            "pgbackrest" => of_pgbackrest(&name, &value, repository, &kept, read),
            _ => Ok(Use::Keep),
        };
        match judged.map_err(|why| LineError { line, reason: why })? {
            Use::Keep => kept.push((name, value)),
            Use::Omit => {}
            Use::Address(address) => kept.push(("RESTIC_REPOSITORY".to_owned(), address)),
        }
    }
    Ok(kept)
}

/// The variables that have to be empty for the tool. The shell of an administrator who restores may have them, for another repository.
pub(super) fn variables_to_clear(repository: &Repository) -> &'static [&'static str] {
    if repository.tool == "restic" { &["RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD_COMMAND"] } else { &[] }
}

fn of_restic(name: &str, value: &str, repository: &Repository, read: Read<'_>) -> Result<Use, String> {
    let place = &repository.configured_location;
    let is_password =
        |text: &str| repository.password.as_ref().map(read).is_some_and(|own| own.as_deref() == Ok(text));
    let has_password = |path: &str| {
        let file = SecretRef::File(path.into());
        repository.password.as_ref() == Some(&file) || read(&file).is_ok_and(|text| is_password(&text))
    };
    let other_password = format!("`{name}` does not give the `password` of cluster.toml");
    match name {
        "RESTIC_REPOSITORY" if without_login(value) == without_login(place) => {
            Ok(Use::Address(repository.address_from_location(value)))
        }
        "RESTIC_REPOSITORY" => {
            let other = shown(value);
            Err(format!(
                "`{name}` names another place than the `repository` of cluster.toml, {place}. Backups that were made with this line are in {other}. To go on there, write that address as `repository`. To use {place}, remove the line, and create a missing repository with `palisade backup run NAME --init`"
            ))
        }
        "RESTIC_REPOSITORY_FILE" => {
            let address = read(&SecretRef::File(value.into()))?;
            (without_login(&address) == without_login(place)).then(|| Use::Address(repository.address_from_location(&address))).ok_or_else(|| {
                format!(
                    "the file in `{name}` names another place than the `repository` of cluster.toml, {place}. {NEVER_RAN}. Remove the line, or correct `repository`"
                )
            })
        }
        "RESTIC_PASSWORD" if is_password(value) => Ok(Use::Omit),
        "RESTIC_PASSWORD" => Err(format!(
            "{other_password}. restic has ignored this line, so the backups are encrypted with `password`. Remove the line"
        )),
        "RESTIC_PASSWORD_FILE" if has_password(value) => Ok(Use::Omit),
        "RESTIC_PASSWORD_FILE" => {
            // SAFE-6: a value that is not a path may be the password itself.
            let file = if value.starts_with('/') { value } else { "the file of this line" };
            Err(format!(
                "{other_password}. Backups that were made with this line are encrypted with the password in {file}. Keep that file. Name it as `password`, and remove the line"
            ))
        }
        "RESTIC_PASSWORD_COMMAND" => match value.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["cat" | "/bin/cat" | "/usr/bin/cat", path] if has_password(path) => Ok(Use::Omit),
            _ => Err(format!(
                "`{name}` cannot replace the `password` of cluster.toml. {NEVER_RAN}. Write the password into the file that `password` names, and remove the line"
            )),
        },
        _ => Ok(Use::Keep),
    }
}

/// The address of a repository of restic, in one spelling. The user of `sftp` stays, because it decides where a relative path lies.
fn without_login(address: &str) -> String {
    let address = address.strip_prefix("local:").unwrap_or(address).trim_end_matches('/');
    let Some((scheme, rest)) = address.split_once("://").filter(|(scheme, _)| *scheme != "sftp") else {
        return address.to_owned();
    };
    let login = rest.split('/').next().and_then(|server| server.rfind('@'));
    format!("{scheme}://{}", login.and_then(|at| rest.get(at + 1..)).unwrap_or(rest))
}

/// SAFE-6: an address without a login, however that is written. rclone takes keys as options within the address.
fn shown(address: &str) -> String {
    let is_plain = |text: &str| {
        !text.is_empty() && !text.contains(|char: char| "=?,".contains(char) || char.is_control())
    };
    let shown = match (address.split_once("://"), address.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, server))) if !scheme.contains('@') => format!("{scheme}://{server}"),
        (_, Some((login, _))) if !login.starts_with('/') && login.matches(':').count() > 1 => String::new(),
        (_, Some(_) | None) => address.to_owned(),
    };
    if is_plain(&shown) { shown } else { "the place that the line names".to_owned() }
}

fn of_pgbackrest(
    name: &str,
    value: &str,
    repository: &Repository,
    earlier: &[(String, String)],
    read: Read<'_>,
) -> Result<Use, String> {
    let own =
        option(name).ok_or("the file may only have options of the repository, such as `repo1-s3-key=...`")?;
    let place = &repository.location;
    let (kind, path) =
        place.split_once(':').filter(|_| repository.local_directory().is_none()).unwrap_or(("posix", place));
    let is_same = match (own.as_str(), &repository.password) {
        ("type", _) => Some((value == kind, "repository")),
        ("path", _) => Some((value.trim_end_matches('/') == path.trim_end_matches('/'), "repository")),
        ("cipher-type", Some(_)) => Some((value == "aes-256-cbc", "password")),
        ("cipher-pass", Some(password)) => {
            Some((read(password)?.lines().next().map(str::trim) == Some(value), "password"))
        }
        _ => None,
    };
    let is_twice =
        |(other, _): &&(String, String)| option(other).as_ref() == Some(&own) && !LISTS.contains(&&*own);
    match (is_same, earlier.iter().find(is_twice)) {
        (Some((true, _)), _) => Ok(Use::Omit),
        (Some((false, setting)), _) => Err(format!(
            "`{name}` contradicts the `{setting}` of cluster.toml. {NEVER_RAN}. Remove the line, and correct `{setting}` if the line is right"
        )),
        _ if own.starts_with("host") => Err(format!(
            "`{name}` is not possible, because only the repository's host could then make the backups. Use a shared directory or object storage"
        )),
        _ if own.starts_with("retention") => Err(format!(
            "with `{name}`, pgBackRest would delete backups or their log by itself. Remove the line, and write `keep` in cluster.toml"
        )),
        (None, Some((_, before))) if before == value => Ok(Use::Omit),
        (None, Some((other, _))) => Err(format!(
            "`{name}` and `{other}` above it are the same option, because the whole file is for one repository. Remove one of them. `second` can have its own `environment`"
        )),
        (None, None) => Ok(Use::Keep),
    }
}

/// `repo1-s3-key` and `PGBACKREST_REPO1_S3_KEY` are both `s3-key`. `None`: not an option of a repository.
fn option(name: &str) -> Option<String> {
    let plain = name.to_lowercase().replace('_', "-");
    let rest = plain.trim_start_matches("pgbackrest-").strip_prefix("repo")?;
    rest.trim_start_matches(|letter: char| letter.is_ascii_digit()).strip_prefix('-').map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use palisade_config::Cluster;

    use super::*;

    /// The variables that remain of a file, or the message.
    fn judged(tool: &str, file: &str) -> String {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\npostgres = \"15/main\"\n\
             [[backup]]\nname = \"db\"\nworkload = \"db\"\n{tool}\n"
        );
        let cluster = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{error}"));
        let read = |secret: &SecretRef| match secret.to_string().as_str() {
            "file /own" | "file /copy" => Ok("hunter2".to_owned()),
            "file /address" => Ok("rest:https://u:hunter2@b.lan/shop".to_owned()),
            _ => Ok("hunter1".to_owned()),
        };
        let written = super::super::parser::parse_variables(file).unwrap();
        match filter_variables(written, &cluster.backups[0].repositories[0], &read) {
            Ok(kept) => {
                format!("kept: {}.", kept.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(" "))
            }
            Err(fault) => fault.to_string(),
        }
    }

    #[track_caller]
    fn assert_judged(tool: &str, files: &[(&str, &str)]) {
        for (file, part) in files {
            let said = judged(tool, file);
            assert!(said.contains(part) && !said.contains("hunter"), "{file}: {said}");
        }
    }

    #[test]
    fn a_login_counts_for_the_repository_of_each_guest() {
        let cluster = crate::backup::testing::cluster(
            "[[workload]]\nid = 1\nname = \"erp\"\nhosts = [\"a\"]\nlibvirt = { domain = \"erp\" }\n\
             [[backup]]\nname = \"guests\"\nguests = true\nrestic = { repository = \"rest:https://b.lan/vms\", password = { file = \"/p\" } }",
        );
        let address = |path: &str| ("RESTIC_REPOSITORY".to_owned(), format!("rest:https://u:p@b.lan/{path}"));
        for line in ["RESTIC_REPOSITORY=rest:https://u:p@b.lan/vms/", "RESTIC_REPOSITORY_FILE=/address"] {
            let written = super::super::parser::parse_variables(line).unwrap();
            let kept =
                filter_variables(written, &cluster.backups[0].repositories[0], &|_| Ok(address("vms").1));
            assert_eq!(kept.ok(), Some(vec![address("vms/erp")]), "{line}");
        }
    }

    #[test]
    fn no_variable_changes_the_repository_or_the_password_of_restic() {
        assert_judged(
            "restic = { repository = \"rest:https://b.lan/shop\", paths = [\"/srv\"], password = { file = \"/own\" } }",
            &[
                ("RESTIC_REPOSITORY=rest:https://u:hunter2@b.lan/shop/\nA=b", "kept: RESTIC_REPOSITORY A."),
                ("RESTIC_REPOSITORY_FILE=/address", "kept: RESTIC_REPOSITORY."),
                (
                    "RESTIC_PASSWORD=hunter2\nRESTIC_PASSWORD_FILE=/copy\nRESTIC_PASSWORD_COMMAND=cat /own",
                    "kept: .",
                ),
                ("A=b\nRESTIC_REPOSITORY=/mnt/old", "line 2: `RESTIC_REPOSITORY` names another place"),
                ("RESTIC_REPOSITORY=sftp:u@b.lan:/old", "are in sftp:u@b.lan:/old. "),
                ("RESTIC_REPOSITORY=rest:https://u:hunter2@b.lan/old", "are in rest:https://b.lan/old. "),
                ("RESTIC_REPOSITORY=rest:https://u:hunter/2@b.lan/shop", "names another place"),
                ("RESTIC_REPOSITORY=rest:u:hunter2@b.lan/shop", "the place that the line names"),
                ("RESTIC_REPOSITORY=rclone::s3,secret_access_key=hunter2:b", "the place that the line names"),
                ("RESTIC_REPOSITORY_FILE=/other", "names another place"),
                ("RESTIC_PASSWORD=hunter1", "the backups are encrypted with `password`"),
                ("RESTIC_PASSWORD_FILE=/old", "encrypted with the password in /old. "),
                ("RESTIC_PASSWORD_FILE=hunter1", "does not give the `password`"),
                ("RESTIC_PASSWORD_COMMAND=echo hunter2", "cannot replace the `password`"),
            ],
        );
    }

    #[test]
    fn no_option_changes_the_repository_the_password_or_the_retention_of_pgbackrest() {
        assert_judged(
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
                ("repo1-retention-diff=1", "write `keep`"),
                ("repo1-host=b.lan", "only the repository's host"),
                ("pg1-path=/x", "only have options of the repository"),
                ("repo1-s3-key=hunter1\nrepo2-s3-key=hunter2", "are the same option"),
            ],
        );
        assert_judged(
            "pgbackrest = { repository = \"/mnt/shop\" }",
            &[(
                "repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=x",
                "kept: repo1-cipher-type repo1-cipher-pass.",
            )],
        );
    }
}
