//! `postgres`: a PostgreSQL database accepts a new connection, and writes.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// A new connection can write something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Postgres {
    /// How `psql` connects.
    pub connection: String,
}

impl ProbeDefinition for Postgres {
    const NAME: &'static str = "postgres";
    const CHECK_SETTING: Option<&'static str> = Some("connection");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("connection", "text", "\"host=127.0.0.1 dbname=shop user=check\"").with_description(
            "how `psql` connects to the database. The role needs no rights, and its password can be in /root/.pgpass",
        )];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let connection = at.required_setting::<SpannedText>("connection")?;
        let written = connection.get_ref();
        // `psql` takes a text without `=` and `://` as the name of a database, and a text with a dash as an option.
        if !written.contains('=') && !written.contains("://") || written.starts_with('-') {
            let what = format!("`{}` does not say how to connect", printable(written));
            let help = "write it as `psql` accepts it, such as \"host=127.0.0.1 dbname=shop user=check\"";
            return Err(at.error(connection.span(), what, help));
        }
        if has_password(written) {
            // SAFE-6: every user can read the configuration, and the arguments of `psql`.
            let help = "remove the password here, and write it into /root/.pgpass on each host. Also change the password, because others may have read it";
            let what = "the connection to PostgreSQL contains a password";
            at.defer_error(at.error(connection.span(), what, help).without_excerpt());
        }
        Ok(Self { connection: written.clone() })
    }

    fn digest_text(&self) -> String {
        let Self { connection } = self;
        digest::format_struct("Postgres", &[("connection", digest::format_string(connection))])
    }
}

/// As `password=` or `sslpassword=`, or in the login of a URL. A user's name alone is not secret.
fn has_password(connection: &str) -> bool {
    let login = connection.split_once("://").and_then(|(_, rest)| rest.split('/').next()?.rsplit_once('@'));
    let is_its_name = |before: &str| {
        let name = before.trim_end().rsplit([' ', '\t', '?', '&']).next();
        name.is_some_and(|name| ["password", "sslpassword"].contains(&name))
    };
    let mut befores = connection.match_indices('=').filter_map(|(at, _)| connection.get(..at));
    login.is_some_and(|(login, _)| login.contains(':')) || befores.any(is_its_name)
}
