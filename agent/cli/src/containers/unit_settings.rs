//! Finds settings that a systemd unit passes to Compose. The agent runs Compose directly, so such a setting
//! would be lost when the cluster takes the project over.

use std::path::Path;

/// These variables choose the files or the services of a project.
const COMPOSE_VARIABLES: [&str; 3] = ["COMPOSE_FILE", "COMPOSE_PROFILES", "COMPOSE_ENV_FILES"];

/// Describes the first setting in `unit_text` that affects the project in `folder`. `project_text` is the
/// content of the project's Compose files, which shows the variables that the project uses.
pub(super) fn first_lost_setting(unit_text: &str, folder: &Path, project_text: &str) -> Option<String> {
    let is_default_env_file = |path: &str| folder.join(path.trim_start_matches('-')) == folder.join(".env");
    for line in unit_text.replace("\\\n", " ").lines() {
        let Some((key, value)) = line.split_once('=') else { continue };
        let words: Vec<&str> = value.split_whitespace().map(|word| word.trim_matches(['"', '\''])).collect();
        match key.trim() {
            "Environment" => {
                let mut names = words.iter().filter_map(|word| Some(word.split_once('=')?.0));
                if let Some(name) =
                    names.find(|name| COMPOSE_VARIABLES.contains(name) || has_word(project_text, name))
                {
                    return Some(format!("the variable {name}"));
                }
            }
            "EnvironmentFile" if !words.iter().all(|path| is_default_env_file(path)) => {
                return Some(format!("the variables in {}", value.trim()));
            }
            "ExecStart" => {
                let arguments: Vec<&str> = words.iter().flat_map(|word| word.splitn(2, '=')).collect();
                for pair in arguments.windows(2) {
                    match pair {
                        ["--profile", profile] => return Some(format!("the profile {profile}")),
                        ["--env-file", path] if !is_default_env_file(path) => {
                            return Some(format!("the variables in {path}"));
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    None
}

fn has_word(text: &str, word: &str) -> bool {
    !word.is_empty()
        && text
            .split(|character: char| !character.is_ascii_alphanumeric() && character != '_')
            .any(|other| other == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_affect_the_project_are_reported() {
        for (unit, expected) in [
            ("Environment=TZ=UTC \"SITE=/site/prod\"", Some("the variable SITE")),
            ("Environment=COMPOSE_PROFILES=full", Some("the variable COMPOSE_PROFILES")),
            ("Environment=COMPOSE_HTTP_TIMEOUT=300 SIT=1", None),
            ("#Environment=SITE=/site/prod", None),
            ("EnvironmentFile=-/opt/wiki/.env", None),
            ("EnvironmentFile=/etc/default/wiki", Some("the variables in /etc/default/wiki")),
            ("ExecStart=/usr/bin/docker compose --env-file .env up -d", None),
            (
                "ExecStart=/usr/bin/docker compose --env-file=prod.env up -d",
                Some("the variables in prod.env"),
            ),
            ("ExecStart=/usr/bin/docker compose \\\n  --profile full up -d", Some("the profile full")),
        ] {
            let lost =
                first_lost_setting(unit, Path::new("/opt/wiki"), "volumes: [ '${SITE:-/site}:/data' ]");
            assert_eq!(lost.as_deref(), expected, "{unit}");
        }
    }
}
