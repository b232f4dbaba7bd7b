//! The probe kind `postgres`, which checks that a PostgreSQL database accepts new connections and writes.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// Connects to a database, and performs a test write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Postgres {
    /// The connection string or URI for `psql`.
    pub connection: String,
}

impl ProbeDefinition for Postgres {
    const NAME: &'static str = "postgres";
    const CHECK_SETTING: Option<&'static str> = Some("connection");
    const SETTINGS: &'static [Setting] = &[Setting::required(
        "connection",
        "text",
        "\"host=127.0.0.1 dbname=shop user=check\"",
    )
    .with_description(
        "a `psql` connection string. The role needs no privileges. Its password can be in /root/.pgpass",
    )];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let connection = context.required_setting::<SpannedText>("connection")?;
        let text = connection.get_ref();
        // `psql` treats a string without `=` or `://` as a database name, and one that starts with a hyphen
        // as an option.
        let is_database_name = !text.contains('=') && !text.contains("://");
        if is_database_name || text.starts_with('-') {
            let message = format!("`{}` is not a valid connection string", printable(text));
            let help = "write it as `psql` accepts it, such as \"host=127.0.0.1 dbname=shop user=check\"";
            return Err(context.error(connection.span(), message, help));
        }
        if has_password(text) {
            // SAFE-6: every user can read the configuration, and the arguments of `psql`.
            let help = "remove the password here, and put it in /root/.pgpass on each host. Also change the password, because others may have read it";
            let message = "the PostgreSQL connection string contains a password";
            context.defer_error(context.error(connection.span(), message, help).without_excerpt());
        }
        Ok(Self { connection: text.clone() })
    }

    fn digest_text(&self) -> String {
        let Self { connection } = self;
        digest::format_struct("Postgres", &[("connection", digest::format_string(connection))])
    }
}

/// Whether a connection string contains a password, either as `user:password@` in a URI, or as a parameter.
fn has_password(connection: &str) -> bool {
    let login = connection.split_once("://").and_then(|(_, rest)| rest.split('/').next()?.rsplit_once('@'));
    if login.is_some_and(|(login, _)| login.contains(':')) {
        return true;
    }
    connection
        .match_indices('=')
        .filter_map(|(index, _)| connection.get(..index)?.trim_end().rsplit([' ', '\t', '?', '&']).next())
        .any(|parameter| ["password", "sslpassword"].contains(&parameter))
}
