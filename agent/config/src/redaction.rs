//! Redacts a configuration file, so that it can leave the host in a support bundle or a recording (SAFE-6).
//!
//! Users sometimes write secrets into command arguments, URLs or comments. Instead of guessing what a secret
//! looks like, this module keeps a string only if its setting is on a list of harmless ones, and redacts
//! every comment.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The settings whose strings are names, paths, addresses, times, sizes or choices.
const HARMLESS_SETTINGS: &str = "address addresses affinity after_off after_power_failure agent alias announce anti_affinity at auth auth_protocol \
    backend backup bandwidth beside boot_timeout boot_wait broker broker_round_trip budget_window ca cause certificate client clients_on cluster \
    cold_off_wait container credential days deadline device disks docker domain drain drbd drift engine events every except exclude failback failback_days \
    failback_hours fence_delay fences file folder format from full_every grace guid heartbeat hosts hours identity initiator interface iqn job join_timeout \
    keys kind kinds known_hosts l1 l2 l3 l4 lease level libvirt links listen loss luns mac machine mail margin max_loss memory min_off_time mode model move name \
    ocf on on_failure on_quorum_loss order_deadline other_site passwords path paths podman port postgres power_down_within power_from power_timeout \
    preferred_site priv_protocol privilege process profile project proof proofs prove provider push_by qmp quarantine_window reads_from reboot recovery \
    rejoin_hold repeat replication replication_address repository resource restart_hold restore runtime serial server server_address site slow \
    smtp socket spool ssh start_after start_timeout stop_timeout storage storage_timeout suspect system systemd target tcp timeout tls_name to two_operators \
    undrain unit ups uri user username uuid within workload xml";
/// The settings that are URLs, of which only the scheme and the server are harmless.
const URL_SETTINGS: [&str; 4] = ["url", "http", "proxy", "web_url"];
/// The tables whose keys the user chooses, so that a key says nothing about its value.
const FREE_FORM_TABLES: [&str; 3] = ["options", "headers", "secrets"];

/// The text of a file, with the byte ranges that have to be redacted.
#[derive(Debug)]
pub struct RedactedConfig<'a> {
    text: &'a str,
    values: Vec<Range<usize>>,
    comments: Vec<Range<usize>>,
}

impl<'a> RedactedConfig<'a> {
    /// Returns `None` if the text is not valid TOML.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut config = Self { text, values: Vec::new(), comments: Vec::new() };
        let mut literals = Vec::new();
        config.visit_table(DeTable::parse(text).ok()?.get_ref(), false, &mut literals);
        config.find_comments(literals);
        Some(config)
    }

    /// Records the comments. `literals` are the ranges of keys and strings, within which `#` is an ordinary
    /// character.
    fn find_comments(&mut self, mut literals: Vec<Range<usize>>) {
        literals.sort_by_key(|span| span.start);
        literals.push(self.text.len()..self.text.len());
        let mut position = 0;
        for literal in literals {
            for line in self.text.get(position..literal.start).unwrap_or_default().split_inclusive('\n') {
                if let Some(hash) = line.find('#') {
                    self.comments.push(position + hash + 1..position + line.trim_end().len());
                }
                position += line.len();
            }
            position = position.max(literal.end);
        }
    }

    fn visit_table(
        &mut self,
        table: &DeTable<'_>,
        has_user_chosen_keys: bool,
        literals: &mut Vec<Range<usize>>,
    ) {
        for (name, value) in table {
            literals.push(name.span());
            let is_secret_location = ["file", "credential"].contains(&name.get_ref().as_ref());
            // In a step of a plan, `start` and `stop` name a workload. In a part, they are commands.
            let is_plan_step = ["start", "stop"].contains(&name.get_ref().as_ref())
                && value.get_ref().as_str().is_some_and(|text| !text.contains(' '));
            let name = if is_plan_step { "workload" } else { name.get_ref() };
            // A user-chosen key is treated like an unknown setting, whose value is redacted.
            self.visit_value(
                if has_user_chosen_keys && !is_secret_location { "" } else { name },
                value,
                literals,
            );
        }
    }

    fn visit_value(&mut self, name: &str, value: &Spanned<DeValue<'_>>, literals: &mut Vec<Range<usize>>) {
        let is_path = |text: &str| text.starts_with('/') && !text.contains([' ', '=']);
        match value.get_ref() {
            DeValue::Table(table) => self.visit_table(table, FREE_FORM_TABLES.contains(&name), literals),
            DeValue::Array(list) => {
                for (index, item) in list.iter().enumerate() {
                    // The first word of a command is a path, and only its arguments are redacted.
                    let is_program = index == 0 && item.get_ref().as_str().is_some_and(is_path);
                    self.visit_value(if is_program { "path" } else { name }, item, literals);
                }
            }
            DeValue::String(text) => {
                let span = value.span();
                literals.push(span.clone());
                let written = self.text.get(span.clone()).unwrap_or_default();
                let quote_len =
                    if written.starts_with("\"\"\"") || written.starts_with("'''") { 3 } else { 1 };
                let inner = written.get(quote_len..written.len() - quote_len).unwrap_or_default();
                let redacted =
                    span.start + quote_len + harmless_prefix_len(name, text, inner)..span.end - quote_len;
                if redacted.start != redacted.end {
                    self.values.push(redacted);
                }
            }
            DeValue::Integer(_) | DeValue::Float(_) if name.is_empty() || crate::is_secret_name(name) => {
                self.values.push(value.span())
            }
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {}
        }
    }

    /// Returns each redacted value, and whether it is the path of a URL.
    pub fn redacted_values(&self) -> impl Iterator<Item = (&'a str, bool)> {
        self.values.iter().filter_map(|span| {
            Some((self.text.get(span.clone())?, self.text.get(..span.start)?.ends_with('/')))
        })
    }

    /// Returns the text with a placeholder for each redacted range.
    #[must_use]
    pub fn display_text(&self) -> String {
        self.replace_redacted(|_| "[withheld]".to_owned())
    }

    /// Returns the text with each redacted byte replaced by a digit, for a recording. Digits keep URLs and
    /// templates valid, and all offsets stay the same.
    #[must_use]
    pub fn blanked_text(&self) -> String {
        self.replace_redacted(|bytes| "1".repeat(bytes))
    }

    fn replace_redacted(&self, replacement: impl Fn(usize) -> String) -> String {
        let mut spans: Vec<&Range<usize>> =
            self.values.iter().chain(&self.comments).filter(|span| !span.is_empty()).collect();
        spans.sort_by_key(|span| span.start);
        let mut text = String::new();
        let mut position = 0;
        for span in spans {
            text += self.text.get(position..span.start).unwrap_or_default();
            text += &replacement(span.len());
            position = span.end;
        }
        text + self.text.get(position..).unwrap_or_default()
    }
}

/// Returns the length of the prefix of a string that may be shown. `text` is the value of the setting `name`,
/// and `written` is its source text, in which escapes are not resolved.
fn harmless_prefix_len(name: &str, text: &str, written: &str) -> usize {
    // These are signs of a login in a URL, a query, or a connection string.
    let login = text.split_once("//").and_then(|(_, rest)| rest.split_once('@'));
    let may_have_credentials = text.contains(['=', '?'])
        || login.is_some_and(|(login, _)| login.contains(':') || !text.contains("ssh://"));
    if URL_SETTINGS.contains(&name) && !text.contains('@') && text == written {
        let server = text.find("://").map_or(0, |offset| offset + 3);
        return text
            .get(server..)
            .and_then(|rest| rest.find(['/', '?']))
            .map_or(text.len(), |offset| server + offset + 1);
    }
    if HARMLESS_SETTINGS.split(' ').any(|known| known == name) && !may_have_credentials {
        written.len()
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_6_only_what_is_known_to_be_harmless_is_shown() {
        for (line, shown) in [
            ("name = \"a#b\" # admin / geheim\r\n#geheim", "name = \"a#b\" #[withheld]\r\n#[withheld]"),
            (
                "before = ['/bin/sh', '-c', \"dump -pgeheim\"]",
                "before = ['/bin/sh', '[withheld]', \"[withheld]\"]",
            ),
            (
                "steps = [{ stop = 'db' }, { run = ['/bin/x', 'geheim'] }]",
                "steps = [{ stop = 'db' }, { run = ['/bin/x', '[withheld]'] }]",
            ),
            ("command = { stop = ['/bin/x', 'geheim'] }", "command = { stop = ['/bin/x', '[withheld]'] }"),
            ("webhook = { url = 'https://h:1/T1/geheim' }", "webhook = { url = 'https://h:1/[withheld]' }"),
            ("repository = 'rest:https://u:geheim@h/r'", "repository = '[withheld]'"),
            ("repository = 'sftp:u@h:/r'", "repository = 'sftp:u@h:/r'"),
            ("check = { postgres = 'host=h password=geheim' }", "check = { postgres = '[withheld]' }"),
            (
                "headers = { name = 'geheim', B = { file = '/t' } }",
                "headers = { name = '[withheld]', B = { file = '/t' } }",
            ),
            (
                "template = '''\n# geheim'''\npassword = 1234\nid = 1",
                "template = '''[withheld]'''\npassword = [withheld]\nid = 1",
            ),
            ("a_later_setting = 'geheim'", "a_later_setting = '[withheld]'"),
        ] {
            let config = RedactedConfig::parse(line).unwrap();
            assert_eq!((config.display_text().as_str(), config.blanked_text().len()), (shown, line.len()));
        }
        assert!(RedactedConfig::parse("password = geheim").is_none());
    }
}
