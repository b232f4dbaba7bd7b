//! SAFE-6: the part of a file with settings that may leave the host. Nothing guesses what a secret looks like: a text stays only if its setting
//! is known to be harmless.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The settings whose texts are names, paths, addresses, times, sizes or choices.
const HARMLESS: &str = "address addresses affinity after_off after_power_failure agent alias announce anti_affinity at auth auth_protocol \
    backend backup bandwidth beside boot_timeout boot_wait broker broker_round_trip budget_window ca cause certificate client clients_on cluster \
    cold_off_wait container credential days deadline device disks docker domain drain drbd drift engine events every except exclude failback failback_days \
    failback_hours fence_delay fences file folder format from full_every grace guid heartbeat hosts hours identity initiator interface iqn job join_timeout \
    keys kind kinds known_hosts l1 l2 l3 l4 lease level libvirt links listen loss luns mac machine mail margin max_loss memory min_off_time mode model move name \
    ocf on on_failure on_quorum_loss order_deadline other_site passwords path paths podman port postgres power_down_within power_from power_timeout \
    preferred_site priv_protocol privilege process profile project proof proofs prove provider push_by qmp quarantine_window reads_from reboot recovery \
    rejoin_hold repeat replication replication_address repository resource restart_hold restore runtime serial server server_address site slow \
    smtp socket spool ssh start_after start_timeout stop_timeout storage storage_timeout suspect system systemd target tcp timeout tls_name to two_operators \
    undrain unit ups uri user username uuid within workload xml";
/// Of these, only the server is harmless.
const URLS: [&str; 4] = ["url", "http", "proxy", "web_url"];
/// A user chooses the names in these tables.
const FREE_TABLES: [&str; 3] = ["options", "headers", "secrets"];

/// A file, and the places in it that are not known to be harmless.
#[derive(Debug)]
pub struct RedactedConfig<'a> {
    text: &'a str,
    values: Vec<Range<usize>>,
    comments: Vec<Range<usize>>,
}

impl<'a> RedactedConfig<'a> {
    /// `None`: the text is not TOML.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let (mut found, mut quoted) = (Self { text, values: Vec::new(), comments: Vec::new() }, Vec::new());
        found.take_table(DeTable::parse(text).ok()?.get_ref(), false, &mut quoted);
        quoted.sort_by_key(|place| place.start);
        let mut from = 0;
        for place in quoted.into_iter().chain(std::iter::once(text.len()..text.len())) {
            for line in text.get(from..place.start).unwrap_or_default().split_inclusive('\n') {
                found.comments.extend(line.find('#').map(|at| from + at + 1..from + line.trim_end().len()));
                from += line.len();
            }
            from = from.max(place.end);
        }
        Some(found)
    }

    fn take_table(&mut self, table: &DeTable<'_>, is_free: bool, quoted: &mut Vec<Range<usize>>) {
        for (name, value) in table {
            quoted.push(name.span());
            let is_place = ["file", "credential"].contains(&name.get_ref().as_ref());
            // As a step of a plan, these name a workload. As a list, they are a command.
            let is_step = ["start", "stop"].contains(&name.get_ref().as_ref())
                && value.get_ref().as_str().is_some_and(|text| !text.contains(' '));
            let name = if is_step { "workload" } else { name.get_ref() };
            self.take(if is_free && !is_place { "" } else { name }, value, quoted);
        }
    }

    fn take(&mut self, name: &str, value: &Spanned<DeValue<'_>>, quoted: &mut Vec<Range<usize>>) {
        let is_path = |text: &str| text.starts_with('/') && !text.contains([' ', '=']);
        match value.get_ref() {
            DeValue::Table(table) => self.take_table(table, FREE_TABLES.contains(&name), quoted),
            DeValue::Array(list) => {
                for (at, item) in list.iter().enumerate() {
                    // The program of a command.
                    let is_program = at == 0 && item.get_ref().as_str().is_some_and(is_path);
                    self.take(if is_program { "path" } else { name }, item, quoted);
                }
            }
            DeValue::String(text) => {
                let place = value.span();
                quoted.push(place.clone());
                let written = self.text.get(place.clone()).unwrap_or_default();
                let marks = if written.starts_with("\"\"\"") || written.starts_with("'''") { 3 } else { 1 };
                let inner = written.get(marks..written.len() - marks).unwrap_or_default();
                self.values.push(place.start + marks + harmless_bytes(name, text, inner)..place.end - marks);
                self.values.pop_if(|place| place.start == place.end);
            }
            DeValue::Integer(_) | DeValue::Float(_) if name.is_empty() || crate::is_secret_name(name) => {
                self.values.push(value.span())
            }
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {}
        }
    }

    /// The texts of the settings that are withheld, each with whether it is the path of a URL.
    pub fn redacted_values(&self) -> impl Iterator<Item = (&'a str, bool)> {
        self.values.iter().filter_map(|place| {
            Some((self.text.get(place.clone())?, self.text.get(..place.start)?.ends_with('/')))
        })
    }

    /// The file for people.
    #[must_use]
    pub fn display_text(&self) -> String {
        self.replaced(|_| "[withheld]".to_owned())
    }

    /// The file with as many bytes as before, for a recording. Digits are valid in a URL and in a template.
    #[must_use]
    pub fn blanked_text(&self) -> String {
        self.replaced(|bytes| "1".repeat(bytes))
    }

    fn replaced(&self, filling: impl Fn(usize) -> String) -> String {
        let mut places: Vec<&Range<usize>> =
            self.values.iter().chain(&self.comments).filter(|place| !place.is_empty()).collect();
        places.sort_by_key(|place| place.start);
        let (mut text, mut from) = (String::new(), 0);
        for place in places {
            text += self.text.get(from..place.start).unwrap_or_default();
            text += &filling(place.len());
            from = place.end;
        }
        text + self.text.get(from..).unwrap_or_default()
    }
}

/// How much of a setting's `text` may be shown. `written` is that text as the file has it.
fn harmless_bytes(name: &str, text: &str, written: &str) -> usize {
    // A login in a URL, or the settings of a connection.
    let login = text.split_once("//").and_then(|(_, rest)| rest.split_once('@'));
    let has_more = text.contains(['=', '?'])
        || login.is_some_and(|(login, _)| login.contains(':') || !text.contains("ssh://"));
    if URLS.contains(&name) && !text.contains('@') && text == written {
        let server = text.find("://").map_or(0, |at| at + 3);
        return text
            .get(server..)
            .and_then(|rest| rest.find(['/', '?']))
            .map_or(text.len(), |at| server + at + 1);
    }
    if HARMLESS.split(' ').any(|known| known == name) && !has_more { written.len() } else { 0 }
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
            let found = RedactedConfig::parse(line).unwrap();
            assert_eq!((found.display_text().as_str(), found.blanked_text().len()), (shown, line.len()));
        }
        assert!(RedactedConfig::parse("password = geheim").is_none());
    }
}
