//! Changes the hosts of a `cluster.toml` as text, so that its comments, its order and its spelling stay. It does not check what the changes
//! mean: the new text is parsed as any other file.

mod backup;
mod database;
mod guest;
mod site;
mod timing;

use core::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::quote_toml;

/// The comment that keeps the id of a removed host from being given to another one begins with this.
const RETIRED: &str = "# The id ";

/// A value of the file, with its place.
type TomlValue<'a> = Spanned<DeValue<'a>>;

/// The text of a configuration, with the changes so far.
#[derive(Debug)]
pub struct ConfigEditor<'a> {
    text: &'a str,
    root: DeTable<'a>,
    /// Parts of the text, each with the text that takes its place.
    changes: Vec<(Range<usize>, String)>,
}

impl<'a> ConfigEditor<'a> {
    /// `None`: the text is not valid TOML.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Some(Self { text, root: DeTable::parse(text).ok()?.into_inner(), changes: Vec::new() })
    }

    /// The lowest id that no host has or had. If none is left, one that a removed host had.
    #[must_use]
    pub fn free_host_id(&self) -> Option<u8> {
        let number = |host: &TomlValue<'_>| field(host, "id")?.get_ref().as_integer()?.as_str().parse().ok();
        let present: Vec<u8> = self.tables("host").iter().filter_map(number).collect();
        let retired = self.text.lines().filter_map(|line| line.trim().strip_prefix(RETIRED));
        let retired: Vec<u8> = retired.filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect();
        let free = |id: &u8| !present.contains(id);
        (0..32).find(|id| free(id) && !retired.contains(id)).or_else(|| (0..32).find(free))
    }

    /// Adds the `[[host]]` and the `[[device]]` of a new host where the file has those of the others: together, or hosts and devices apart.
    pub fn add_host(&mut self, host: &str, device: &str) {
        let end = |kind| self.tables(kind).iter().map(table_end).max();
        let (hosts, devices) = (end("host").unwrap_or(self.text.len()), end("device"));
        let first_device = self.tables("device").first().map(|device| device.span().start);
        match devices {
            Some(devices) if self.tables("host").len() > 1 && first_device > Some(hosts) => {
                self.insert_below(hosts, host);
                self.insert_below(devices, device);
            }
            Some(_) | None => {
                self.insert_below(hosts.max(devices.unwrap_or(0)), &format!("{host}\n{device}"))
            }
        }
    }

    /// Lets a workload run on this host too, which becomes the last choice.
    pub fn allow_on_host(&mut self, workload: &str, host: &str) {
        let hosts = self.table_named("workload", workload).and_then(|workload| field(workload, "hosts"));
        let change = hosts.map(|hosts| self.with_item(hosts, &quote_toml(host))).unwrap_or_default();
        self.changes.extend(change);
    }

    /// Whether a host of this name was removed from the file.
    #[must_use]
    pub fn has_removed_host(&self, name: &str) -> bool {
        let mut retired = self.text.lines().filter(|line| line.trim().starts_with(RETIRED));
        retired.any(|line| line.contains(&format!(" belonged to host {name}. ")))
    }

    /// Removes hosts, their fence devices, and their names from all lists of hosts. A comment keeps each id from being used again.
    pub fn remove_hosts(&mut self, names: &[&str]) {
        let is_one = |value: Option<&TomlValue<'_>>| text_of(value).is_some_and(|name| names.contains(&name));
        let mut changes = Vec::new();
        let goes = |host: &TomlValue<'_>| is_one(field(host, "name"));
        for (host, lines) in self.places(self.tables("host"), goes) {
            let id = field(host, "id").and_then(|id| self.text.get(id.span())).unwrap_or_default();
            let name = text_of(field(host, "name")).unwrap_or_default();
            let note =
                format!("{RETIRED}{id} belonged to host {name}. Do not give this id to another host.\n");
            // A comment would swallow the rest of the line.
            changes.push((lines, if self.is_inline(host) { String::new() } else { note }));
        }
        let mut gone =
            self.item_removal_spans(self.tables("device"), |device| is_one(field(device, "fences")));
        // A probe that no host runs is not valid.
        let is_unused = |probe: &TomlValue<'_>| {
            field(probe, "on").is_some_and(|on| list_items(Some(on)).iter().all(|host| is_one(Some(host))))
        };
        gone.extend(self.item_removal_spans(self.tables("probe"), is_unused));
        let probes = self.tables("probe").iter().filter(|probe| !is_unused(probe));
        let lists = probes.map(|probe| field(probe, "on"));
        for list in self.tables("workload").iter().map(|workload| field(workload, "hosts")).chain(lists) {
            gone.extend(self.item_removal_spans(list_items(list), |host| is_one(Some(host))));
        }
        changes.extend(gone.into_iter().map(|place| (place, String::new())));
        self.changes.extend(changes);
    }

    /// Adds a workload with a new id. `rest` are the lines of its table after its id.
    pub fn add_workload(&mut self, rest: &str) {
        let number =
            |table: &TomlValue<'_>| field(table, "id")?.get_ref().as_integer()?.as_str().parse().ok();
        let present: Vec<u8> = self.tables("workload").iter().filter_map(number).collect();
        let id = (1..=u8::MAX).find(|id| !present.contains(id)).unwrap_or_default();
        let end = self.tables("workload").iter().map(table_end).max().unwrap_or(self.text.len());
        self.insert_below(end, &format!("[[workload]]\nid = {id}\n{rest}"));
    }

    /// Turns the part of a workload that has this setting with this text, such as `systemd = "db.service"`, into another one. False: there is
    /// no such part, or it is not written in one place.
    pub fn replace_part(&mut self, workload: &str, old: (&str, &str), new: &str) -> bool {
        let Some(table) = self.table_named("workload", workload) else { return false };
        let parts = field(table, "parts").and_then(|parts| parts.get_ref().as_array());
        let parts = parts.map(|parts| parts.iter().as_slice()).unwrap_or_default();
        let place = parts.iter().chain([table]).find_map(|part| {
            let (key, value) = part.get_ref().as_table()?.get_key_value(old.0)?;
            let place = key.span().start..value.span().end;
            let written = self.text.get(place.clone())?;
            // A table with a header of its own has its settings elsewhere.
            let is_whole = written.split_once('=')?.0.trim() == old.0;
            (is_whole && has_text(value, old.1)).then_some(place)
        });
        self.changes.extend(place.clone().map(|place| (place, new.to_owned())));
        place.is_some()
    }

    /// Gives a workload one more part, as its last one. `only` is the setting of its part if it has no list `parts`, such as `systemd`. Call
    /// this before [`ConfigEditor::replace_part`]. False: the parts are not written in one place.
    pub fn add_part(&mut self, workload: &str, only: &str, new: &str) -> bool {
        let Some(table) = self.table_named("workload", workload) else { return false };
        let is_whole = |(key, value): &(&Spanned<_>, &TomlValue<'_>)| {
            self.text.get(key.span().end..value.span().start).is_some_and(|between| between.trim() == "=")
        };
        let written = |key: &str| table.get_ref().as_table()?.get_key_value(key).filter(is_whole);
        let changes = match (written("parts"), written(only)) {
            (Some((_, parts)), _) => self.with_item(parts, &format!("{{ {new} }}")),
            (None, Some((key, value))) => {
                let (start, end) = (key.span().start, value.span().end);
                vec![(start..start, "parts = [ { ".to_owned()), (end..end, format!(" }}, {{ {new} }} ]"))]
            }
            (None, None) => return false,
        };
        self.changes.extend(changes);
        true
    }

    /// Gives a setting of the table with this name another value, which is written as in the file.
    pub fn set_value(&mut self, kind: &str, name: &str, key: &str, value: &str) {
        let Some(table) = self.table_named(kind, name) else { return };
        let change = match field(table, key) {
            Some(old) if self.text.get(old.span()) == Some(value) => return,
            Some(old) => (old.span(), value.to_owned()),
            None => {
                let at = field(table, "name").map_or(table.span().end, |name| name.span().end);
                let (at, line) = if self.is_inline(table) {
                    (at, format!(", {key} = {value}"))
                } else {
                    (self.line_end(at), format!("{key} = {value}\n"))
                };
                (at..at, line)
            }
        };
        self.changes.push(change);
    }

    /// Gives `keys` of the table `[cluster]` or `[witness]` another value, which is written as in the file.
    pub fn set_keys(&mut self, table: &str, value: &str) {
        if let Some(old) = self.root.get(table).and_then(|table| field(table, "keys")) {
            self.changes.push((old.span(), value.to_owned()));
        }
    }

    /// Sets `revision` of `[cluster]`.
    pub fn set_revision(&mut self, revision: u32) {
        let Some(cluster) = self.root.get("cluster") else { return };
        let name = cluster.get_ref().as_table().and_then(|table| table.get_key_value("name"));
        let change = match (field(cluster, "revision"), name) {
            (Some(old), _) => (old.span(), revision.to_string()),
            (None, Some((_, name))) if self.is_inline(cluster) => {
                (name.span().end..name.span().end, format!(", revision = {revision}"))
            }
            (None, Some((key, name))) => {
                // It is `cluster.` if the table has no header.
                let before = self.text.get(self.line_start(key.span().start)..key.span().start);
                let (before, at) = (before.unwrap_or_default(), self.line_end(name.span().end));
                let why = "# A host that has missed a change has a lower one, and cannot join.";
                (at..at, format!("{before}revision = {revision} {why}\n"))
            }
            (None, None) => return,
        };
        self.changes.push(change);
    }

    /// The new text.
    #[must_use]
    pub fn edited_text(&self) -> String {
        self.changed(0..self.text.len())
    }

    /// The changed lines: those that go with a `-`, the new ones with a `+`.
    #[must_use]
    pub fn diff(&self) -> String {
        let mut places: Vec<Range<usize>> = Vec::new();
        let mut ranges: Vec<&Range<usize>> = self.changes.iter().map(|(range, _)| range).collect();
        ranges.sort_by_key(|range| range.start);
        for range in ranges {
            let lines = self.line_start(range.start)..self.line_end(range.end);
            match places.last_mut() {
                Some(last) if lines.start < last.end => last.end = last.end.max(lines.end),
                Some(_) | None => places.push(lines),
            }
        }
        let mut shown = String::new();
        for place in places {
            let new = self.changed(place.clone());
            let (mut old, mut new): (Vec<&str>, Vec<&str>) =
                (self.text.get(place).unwrap_or_default().lines().collect(), new.lines().collect());
            while old.last().is_some() && old.last() == new.last() {
                old.pop();
                new.pop();
            }
            let same = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
            let signed = |sign: char, lines: &[&str]| {
                lines
                    .iter()
                    .skip(same)
                    .map(|line| format!("{sign} {line}").trim_end().to_owned() + "\n")
                    .collect::<String>()
            };
            shown += &(signed('-', &old) + &signed('+', &new));
        }
        shown
    }

    /// This part of the text with its changes.
    fn changed(&self, part: Range<usize>) -> String {
        let mut changes: Vec<_> = self
            .changes
            .iter()
            .filter(|(range, _)| part.start <= range.start && range.end <= part.end)
            .collect();
        changes.sort_by_key(|(range, _)| range.start);
        let (mut text, mut at) = (String::new(), part.start);
        for (range, new) in changes {
            text += self.text.get(at..range.start).unwrap_or_default();
            text += &if self.text.contains("\r\n") { new.replace('\n', "\r\n") } else { new.clone() };
            // Two tables that go may both take the blank line between them.
            at = at.max(range.end);
        }
        text + self.text.get(at..part.end).unwrap_or_default()
    }

    fn tables(&self, kind: &str) -> &[TomlValue<'a>] {
        list_items(self.root.get(kind))
    }

    fn table_named(&self, kind: &str, name: &str) -> Option<&TomlValue<'a>> {
        self.tables(kind)
            .iter()
            .find(|table| field(table, "name").and_then(|its| its.get_ref().as_str()) == Some(name))
    }

    fn is_inline(&self, table: &TomlValue<'_>) -> bool {
        self.text.get(table.span()).is_some_and(|text| text.starts_with('{'))
    }

    fn line_start(&self, at: usize) -> usize {
        self.text.get(..at).and_then(|before| before.rfind('\n')).map_or(0, |newline| newline + 1)
    }

    /// After the newline.
    fn line_end(&self, at: usize) -> usize {
        self.text
            .get(at..)
            .and_then(|rest| rest.find('\n'))
            .map_or(self.text.len(), |newline| at + newline + 1)
    }

    fn insert_below(&mut self, end: usize, tables: &str) {
        let at = self.line_end(end);
        let gap =
            if self.text.get(..at).is_some_and(|before| before.ends_with('\n')) { "\n" } else { "\n\n" };
        self.changes.push((at..at, format!("{gap}{}\n", tables.trim_end())));
    }

    /// The items of a list that go, each with its place. The items may be tables with headers.
    fn places<'v>(
        &self,
        list: &'v [TomlValue<'a>],
        goes: impl Fn(&TomlValue<'_>) -> bool,
    ) -> Vec<(&'v TomlValue<'a>, Range<usize>)> {
        let last_kept = list.iter().rposition(|item| !goes(item));
        let place = |(index, item): (usize, &'v TomlValue<'a>)| match self.has_header(item) {
            true => (item, self.whole(list, item)),
            false => (item, self.item(list, index, last_kept > Some(index))),
        };
        list.iter().enumerate().filter(|(_, item)| goes(item)).map(place).collect()
    }

    /// The text to delete for these items of a list.
    fn item_removal_spans(
        &self,
        list: &[TomlValue<'a>],
        goes: impl Fn(&TomlValue<'_>) -> bool,
    ) -> Vec<Range<usize>> {
        let with_gap = |(item, place)| if self.has_header(item) { self.without_gap(place) } else { place };
        self.places(list, goes).into_iter().map(with_gap).collect()
    }

    fn has_header(&self, item: &TomlValue<'_>) -> bool {
        item.get_ref().as_table().is_some() && !self.is_inline(item)
    }

    /// The text to delete for one setting of a table.
    fn setting_removal_span(&self, table: &TomlValue<'_>, key: &str) -> Option<Range<usize>> {
        let (key, value) = table.get_ref().as_table()?.get_key_value(key)?;
        let (start, end) = (key.span().start, value.span().end);
        let (before, after) =
            (self.text.get(..start).unwrap_or_default(), self.text.get(end..).unwrap_or_default());
        Some(match after.trim_start().strip_prefix(',') {
            _ if !self.is_inline(table) => self.line_start(start)..self.line_end(end),
            Some(rest) => start..self.text.len() - rest.trim_start().len(),
            None => before.trim_end().trim_end_matches(',').len()..end,
        })
    }

    /// The lines of a table, with the comment directly above it. Above the first of several tables, of which no other has a comment, the
    /// comment is about all of them, and stays.
    fn whole(&self, tables: &[TomlValue<'_>], table: &TomlValue<'_>) -> Range<usize> {
        let (header, commented) = (self.line_start(table.span().start), self.comment(table));
        let mut others = tables.iter().filter(|other| other.span() != table.span()).peekable();
        let is_first = others.peek().is_some_and(|other| other.span().start > header);
        let is_heading =
            is_first && others.all(|other| self.comment(other) == self.line_start(other.span().start));
        (if is_heading { header } else { commented })..self.line_end(table_end(table))
    }

    /// Where the comment directly above a table begins.
    fn comment(&self, table: &TomlValue<'_>) -> usize {
        let mut start = self.line_start(table.span().start);
        while start > 0 {
            let above = self.line_start(start - 1);
            let line = self.text.get(above..start).unwrap_or_default().trim_start();
            if !line.starts_with('#') || line.starts_with(RETIRED) {
                break;
            }
            start = above;
        }
        start
    }

    /// The lines with one of the blank lines around them.
    fn without_gap(&self, lines: Range<usize>) -> Range<usize> {
        let is_blank = |start: usize, end: usize| {
            start < end && self.text.get(start..end).is_some_and(|line| line.trim().is_empty())
        };
        let below = self.line_end(lines.end);
        let above = self.line_start(lines.start.saturating_sub(1));
        if is_blank(lines.end, below) {
            lines.start..below
        } else if is_blank(above, lines.start) {
            above..lines.end
        } else {
            lines
        }
    }

    /// One item of a list with its comma, and with its line if it has one for itself. `is_followed`: a later item stays.
    fn item(&self, items: &[TomlValue<'_>], index: usize, is_followed: bool) -> Range<usize> {
        let span = |index: usize| items.get(index).map(Spanned::span);
        let Some(item) = span(index) else { return 0..0 };
        let lines = self.line_start(item.start)..self.line_end(item.end);
        let before = self.text.get(lines.start..item.start).unwrap_or_default().trim();
        let after = self.text.get(item.end..lines.end).unwrap_or_default().trim();
        let after = after.strip_prefix(',').unwrap_or(after).trim();
        if before.is_empty() && (after.is_empty() || after.starts_with('#')) {
            return lines;
        }
        let previous = index.checked_sub(1).and_then(span);
        match (span(index + 1).filter(|_| is_followed), previous) {
            (Some(next), _) => item.start..next.start,
            (None, Some(previous)) => previous.end..item.end,
            (None, None) => item,
        }
    }

    /// The changes that add an item at the end of a list, in a line of its own if the last item has one.
    fn with_item(&self, list: &TomlValue<'_>, item: &str) -> Vec<(Range<usize>, String)> {
        let last = list.get_ref().as_array().and_then(|items| items.iter().last()).map(Spanned::span);
        let Some(last) = last else {
            let open = list.span().start + 1;
            return vec![(open..open, item.to_owned())];
        };
        let line = self.line_start(last.start);
        let indent = self.text.get(line..last.start).unwrap_or_default();
        let rest = self.text.get(last.end..list.span().end).unwrap_or_default();
        if !indent.trim().is_empty() || !rest.contains('\n') {
            return vec![(last.end..last.end, format!(", {item}"))];
        }
        let comma = if rest.trim_start().starts_with(',') { "" } else { "," };
        let below = self.line_end(last.end);
        vec![(last.end..last.end, comma.to_owned()), (below..below, format!("{indent}{item},\n"))]
    }
}

fn field<'v, 'a>(table: &'v TomlValue<'a>, key: &str) -> Option<&'v TomlValue<'a>> {
    table.get_ref().as_table()?.get(key)
}

fn list_items<'v, 'a>(list: Option<&'v TomlValue<'a>>) -> &'v [TomlValue<'a>] {
    let list = list.and_then(|list| list.get_ref().as_array());
    list.map(|list: &DeArray<'_>| list.iter().as_slice()).unwrap_or_default()
}

fn text_of<'v>(value: Option<&'v TomlValue<'_>>) -> Option<&'v str> {
    value?.get_ref().as_str()
}

/// Whether this is the text, or a table with it.
fn has_text(value: &TomlValue<'_>, text: &str) -> bool {
    let is_it = |value: &TomlValue<'_>| value.get_ref().as_str() == Some(text);
    is_it(value) || value.get_ref().as_table().is_some_and(|table| table.values().any(is_it))
}

/// The place after the last setting of a table, which has only its header as its span.
fn table_end(value: &TomlValue<'_>) -> usize {
    let inner = match value.get_ref() {
        DeValue::Table(table) => table.values().map(table_end).max(),
        DeValue::Array(items) => items.iter().map(table_end).max(),
        DeValue::String(_)
        | DeValue::Integer(_)
        | DeValue::Float(_)
        | DeValue::Boolean(_)
        | DeValue::Datetime(_) => None,
    };
    value.span().end.max(inner.unwrap_or(0))
}
