//! Edits the text of a `cluster.toml` in place, so that its comments, order and formatting are preserved.
//!
//! The editor parses the file once to find the byte ranges of its values, and collects replacements of such
//! ranges. Edits therefore do not see one another. The editor does not validate the result: callers parse the
//! new text like any other file.

mod backup;
mod database;
mod guest;
mod site;
mod timing;

use core::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::quote_toml;

/// The start of the comment that replaces a removed host, and that keeps its id from being reused.
const RETIRED_ID_COMMENT: &str = "# The id ";

/// A value of the file, with its byte range.
type TomlValue<'a> = Spanned<DeValue<'a>>;

/// The text of a configuration, with the changes so far.
#[derive(Debug)]
pub struct ConfigEditor<'a> {
    text: &'a str,
    root: DeTable<'a>,
    /// Byte ranges of the original text, each with its replacement.
    changes: Vec<(Range<usize>, String)>,
}

impl<'a> ConfigEditor<'a> {
    /// Returns `None` if the text is not valid TOML.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Some(Self { text, root: DeTable::parse(text).ok()?.into_inner(), changes: Vec::new() })
    }

    /// Returns the lowest host id that has never been used. If there is none, returns the id of a removed
    /// host.
    #[must_use]
    pub fn free_host_id(&self) -> Option<u8> {
        let used_ids = self.used_ids("host");
        let retired_ids: Vec<u8> = self
            .text
            .lines()
            .filter_map(|line| line.trim().strip_prefix(RETIRED_ID_COMMENT))
            .filter_map(|rest| rest.split(' ').next()?.parse().ok())
            .collect();
        let is_unused = |id: &u8| !used_ids.contains(id);
        (0..32).find(|id| is_unused(id) && !retired_ids.contains(id)).or_else(|| (0..32).find(is_unused))
    }

    /// Adds the `[[host]]` and `[[device]]` tables of a new host. Follows the layout of the file, which
    /// either lists all hosts before all devices, or keeps each host together with its device.
    pub fn add_host(&mut self, host: &str, device: &str) {
        let end_of_last = |kind| self.tables(kind).iter().map(table_end).max();
        let hosts_end = end_of_last("host").unwrap_or(self.text.len());
        let devices_end = end_of_last("device").unwrap_or(0);
        let devices_follow_hosts =
            self.tables("device").first().is_some_and(|device| device.span().start > hosts_end);
        if devices_follow_hosts && self.tables("host").len() > 1 {
            self.insert_below(hosts_end, host);
            self.insert_below(devices_end, device);
        } else {
            self.insert_below(hosts_end.max(devices_end), &format!("{host}\n{device}"));
        }
    }

    /// Appends `host` to the `hosts` of a workload, as its last choice.
    pub fn allow_on_host(&mut self, workload: &str, host: &str) {
        let Some(table) = self.table_named("workload", workload) else { return };
        let Some(hosts) = field(table, "hosts") else { return };
        let changes = self.changes_to_append(hosts, &quote_toml(host));
        self.changes.extend(changes);
    }

    /// Whether a host of this name was removed from the file.
    #[must_use]
    pub fn has_removed_host(&self, name: &str) -> bool {
        let mut retired = self.text.lines().filter(|line| line.trim().starts_with(RETIRED_ID_COMMENT));
        retired.any(|line| line.contains(&format!(" belonged to host {name}. ")))
    }

    /// Removes hosts, their fence devices, and their names from all lists of hosts. A comment keeps each id
    /// from being used again.
    pub fn remove_hosts(&mut self, names: &[&str]) {
        let is_removed_host =
            |value: Option<&TomlValue<'_>>| text_of(value).is_some_and(|name| names.contains(&name));

        let mut changes = Vec::new();
        for (host, span) in
            self.items_to_remove(self.tables("host"), |host| is_removed_host(field(host, "name")))
        {
            let id = field(host, "id").and_then(|id| self.text.get(id.span())).unwrap_or_default();
            let name = text_of(field(host, "name")).unwrap_or_default();
            let comment = format!(
                "{RETIRED_ID_COMMENT}{id} belonged to host {name}. Do not give this id to another host.\n"
            );
            // An inline table is not replaced by a comment, which would comment out the rest of the line.
            changes.push((span, if self.is_inline(host) { String::new() } else { comment }));
        }

        let mut deletions =
            self.item_removal_spans(self.tables("device"), |device| is_removed_host(field(device, "fences")));
        // A probe that runs on no host is invalid, so it is removed with its last host.
        let loses_all_hosts = |probe: &TomlValue<'_>| {
            field(probe, "on")
                .is_some_and(|hosts| list_items(Some(hosts)).iter().all(|host| is_removed_host(Some(host))))
        };
        deletions.extend(self.item_removal_spans(self.tables("probe"), loses_all_hosts));

        let workload_hosts = self.tables("workload").iter().map(|workload| field(workload, "hosts"));
        let remaining_probes = self.tables("probe").iter().filter(|probe| !loses_all_hosts(probe));
        let probe_hosts = remaining_probes.map(|probe| field(probe, "on"));
        for hosts in workload_hosts.chain(probe_hosts) {
            deletions.extend(self.item_removal_spans(list_items(hosts), |host| is_removed_host(Some(host))));
        }

        changes.extend(deletions.into_iter().map(|span| (span, String::new())));
        self.changes.extend(changes);
    }

    /// Adds a workload with an unused id. `settings` are the lines of its table after the id.
    pub fn add_workload(&mut self, settings: &str) {
        let used_ids = self.used_ids("workload");
        let id = (1..=u8::MAX).find(|id| !used_ids.contains(id)).unwrap_or_default();
        let end = self.tables("workload").iter().map(table_end).max().unwrap_or(self.text.len());
        self.insert_below(end, &format!("[[workload]]\nid = {id}\n{settings}"));
    }

    /// Replaces a part of a workload with `new`. `old` is the key and value that identify the part, such as
    /// `("systemd", "db.service")`. Returns false if there is no such part, or if it is not written as a
    /// single `key = value`.
    pub fn replace_part(&mut self, workload: &str, old: (&str, &str), new: &str) -> bool {
        let (old_key, old_value) = old;
        let Some(table) = self.table_named("workload", workload) else { return false };
        let span = list_items(field(table, "parts")).iter().chain([table]).find_map(|part| {
            let (key, value) = part.get_ref().as_table()?.get_key_value(old_key)?;
            let span = key.span().start..value.span().end;
            // If the part has a header of its own, its settings are outside this span.
            let is_assignment = self.text.get(span.clone())?.split_once('=')?.0.trim() == old_key;
            if is_assignment && has_text(value, old_value) { Some(span) } else { None }
        });
        let Some(span) = span else { return false };
        self.changes.push((span, new.to_owned()));
        true
    }

    /// Appends the part `new` to a workload. If the workload has no list `parts` yet, `sole_part_key` is the
    /// key of its only part, such as `systemd`. Returns false if the parts are not written as a single
    /// `key = value`.
    ///
    /// Call this before [`ConfigEditor::replace_part`].
    pub fn add_part(&mut self, workload: &str, sole_part_key: &str, new: &str) -> bool {
        let Some(table) = self.table_named("workload", workload) else { return false };
        let is_assignment = |(key, value): &(&Spanned<_>, &TomlValue<'_>)| {
            self.text.get(key.span().end..value.span().start).is_some_and(|between| between.trim() == "=")
        };
        let assignment_of = |key: &str| table.get_ref().as_table()?.get_key_value(key).filter(is_assignment);
        let changes = match (assignment_of("parts"), assignment_of(sole_part_key)) {
            (Some((_, parts)), _) => self.changes_to_append(parts, &format!("{{ {new} }}")),
            (None, Some((key, value))) => {
                let start = key.span().start;
                let end = value.span().end;
                vec![(start..start, "parts = [ { ".to_owned()), (end..end, format!(" }}, {{ {new} }} ]"))]
            }
            (None, None) => return false,
        };
        self.changes.extend(changes);
        true
    }

    /// Sets `key` in the `[[kind]]` table with this `name`. `value` is TOML text.
    pub fn set_value(&mut self, kind: &str, name: &str, key: &str, value: &str) {
        let Some(table) = self.table_named(kind, name) else { return };
        let change = match field(table, key) {
            Some(old) if self.text.get(old.span()) == Some(value) => return,
            Some(old) => (old.span(), value.to_owned()),
            None => {
                let name_end = field(table, "name").map_or(table.span().end, |name| name.span().end);
                if self.is_inline(table) {
                    (name_end..name_end, format!(", {key} = {value}"))
                } else {
                    let next_line = self.line_end(name_end);
                    (next_line..next_line, format!("{key} = {value}\n"))
                }
            }
        };
        self.changes.push(change);
    }

    /// Replaces `keys` of the table `[cluster]` or `[witness]`. `value` is TOML text.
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
                // If the table has no header, the key has the prefix `cluster.`, which the new key needs too.
                let prefix =
                    self.text.get(self.line_start(key.span().start)..key.span().start).unwrap_or_default();
                let next_line = self.line_end(name.span().end);
                let comment = "# A host that has missed a change has a lower revision, and cannot join.";
                (next_line..next_line, format!("{prefix}revision = {revision} {comment}\n"))
            }
            (None, None) => return,
        };
        self.changes.push(change);
    }

    /// Returns the text with all changes applied.
    #[must_use]
    pub fn edited_text(&self) -> String {
        self.apply_changes(0..self.text.len())
    }

    /// Returns the changed lines, with `-` before each old line and `+` before each new one.
    #[must_use]
    pub fn diff(&self) -> String {
        let mut diff = String::new();
        for hunk in self.hunks() {
            let edited = self.apply_changes(hunk.clone());
            let mut old_lines: Vec<&str> = self.text.get(hunk).unwrap_or_default().lines().collect();
            let mut new_lines: Vec<&str> = edited.lines().collect();
            while !old_lines.is_empty() && old_lines.last() == new_lines.last() {
                old_lines.pop();
                new_lines.pop();
            }
            let common_prefix = old_lines.iter().zip(&new_lines).take_while(|(old, new)| old == new).count();

            for (sign, lines) in [('-', old_lines), ('+', new_lines)] {
                for line in lines.iter().skip(common_prefix) {
                    diff += format!("{sign} {line}").trim_end();
                    diff += "\n";
                }
            }
        }
        diff
    }

    /// Returns the byte ranges of the lines that have changes, sorted and without overlaps.
    fn hunks(&self) -> Vec<Range<usize>> {
        let mut spans: Vec<&Range<usize>> = self.changes.iter().map(|(span, _)| span).collect();
        spans.sort_by_key(|span| span.start);
        let mut hunks: Vec<Range<usize>> = Vec::new();
        for span in spans {
            let lines = self.line_start(span.start)..self.line_end(span.end);
            match hunks.last_mut() {
                Some(last) if lines.start < last.end => last.end = last.end.max(lines.end),
                Some(_) | None => hunks.push(lines),
            }
        }
        hunks
    }

    /// Returns the text of `region` with the changes inside it applied.
    fn apply_changes(&self, region: Range<usize>) -> String {
        let mut changes: Vec<_> = self
            .changes
            .iter()
            .filter(|(span, _)| region.start <= span.start && span.end <= region.end)
            .collect();
        changes.sort_by_key(|(span, _)| span.start);
        let mut text = String::new();
        let mut position = region.start;
        for (span, replacement) in changes {
            text += self.text.get(position..span.start).unwrap_or_default();
            text += &if self.text.contains("\r\n") {
                replacement.replace('\n', "\r\n")
            } else {
                replacement.clone()
            };
            // Deletions can overlap: two removed tables may both include the blank line between them.
            position = position.max(span.end);
        }
        text + self.text.get(position..region.end).unwrap_or_default()
    }

    fn tables(&self, kind: &str) -> &[TomlValue<'a>] {
        list_items(self.root.get(kind))
    }

    fn used_ids(&self, kind: &str) -> Vec<u8> {
        let id_of = |table: &TomlValue<'_>| field(table, "id")?.get_ref().as_integer()?.as_str().parse().ok();
        self.tables(kind).iter().filter_map(id_of).collect()
    }

    fn table_named(&self, kind: &str, name: &str) -> Option<&TomlValue<'a>> {
        self.tables(kind).iter().find(|table| text_of(field(table, "name")) == Some(name))
    }

    fn is_inline(&self, table: &TomlValue<'_>) -> bool {
        self.text.get(table.span()).is_some_and(|text| text.starts_with('{'))
    }

    fn line_start(&self, offset: usize) -> usize {
        self.text.get(..offset).and_then(|before| before.rfind('\n')).map_or(0, |newline| newline + 1)
    }

    /// Returns the offset just after the next newline, or the end of the text.
    fn line_end(&self, offset: usize) -> usize {
        self.text
            .get(offset..)
            .and_then(|rest| rest.find('\n'))
            .map_or(self.text.len(), |newline| offset + newline + 1)
    }

    fn insert_below(&mut self, end: usize, tables: &str) {
        let offset = self.line_end(end);
        let gap =
            if self.text.get(..offset).is_some_and(|before| before.ends_with('\n')) { "\n" } else { "\n\n" };
        self.changes.push((offset..offset, format!("{gap}{}\n", tables.trim_end())));
    }

    /// Returns the items of `list` that `should_remove` selects, each with its byte range. The items may be
    /// tables with headers.
    fn items_to_remove<'v>(
        &self,
        list: &'v [TomlValue<'a>],
        should_remove: impl Fn(&TomlValue<'_>) -> bool,
    ) -> Vec<(&'v TomlValue<'a>, Range<usize>)> {
        let last_kept = list.iter().rposition(|item| !should_remove(item));
        let mut removed = Vec::new();
        for (index, item) in list.iter().enumerate().filter(|(_, item)| should_remove(item)) {
            let span = if self.has_header(item) {
                self.table_lines(list, item)
            } else {
                self.list_item_span(list, index, last_kept)
            };
            removed.push((item, span));
        }
        removed
    }

    /// Returns the byte ranges to delete in order to remove the selected items from `list`.
    fn item_removal_spans(
        &self,
        list: &[TomlValue<'a>],
        should_remove: impl Fn(&TomlValue<'_>) -> bool,
    ) -> Vec<Range<usize>> {
        let span_to_delete =
            |(item, span)| if self.has_header(item) { self.include_blank_line(span) } else { span };
        self.items_to_remove(list, should_remove).into_iter().map(span_to_delete).collect()
    }

    fn has_header(&self, item: &TomlValue<'_>) -> bool {
        item.get_ref().as_table().is_some() && !self.is_inline(item)
    }

    /// Returns the byte range to delete in order to remove `key` from `table`.
    fn setting_removal_span(&self, table: &TomlValue<'_>, key: &str) -> Option<Range<usize>> {
        let (key, value) = table.get_ref().as_table()?.get_key_value(key)?;
        let start = key.span().start;
        let end = value.span().end;
        if !self.is_inline(table) {
            return Some(self.line_start(start)..self.line_end(end));
        }

        // Delete the comma after the setting or, if there is none, the comma before it.
        let before = self.text.get(..start).unwrap_or_default();
        let after = self.text.get(end..).unwrap_or_default();
        Some(match after.trim_start().strip_prefix(',') {
            Some(rest) => start..self.text.len() - rest.trim_start().len(),
            None => before.trim_end().trim_end_matches(',').len()..end,
        })
    }

    /// Returns the lines of `table`, including the comment directly above it. If only the first of several
    /// `tables` has a comment, that comment is taken to be about all of them, and is left out.
    fn table_lines(&self, tables: &[TomlValue<'_>], table: &TomlValue<'_>) -> Range<usize> {
        let header_start = self.line_start(table.span().start);
        let mut others = tables.iter().filter(|other| other.span() != table.span()).peekable();
        let is_first = others.peek().is_some_and(|other| other.span().start > header_start);
        let is_comment_shared =
            is_first && others.all(|other| self.comment_start(other) == self.line_start(other.span().start));
        let start = if is_comment_shared { header_start } else { self.comment_start(table) };
        start..self.line_end(table_end(table))
    }

    /// Returns the start of the comment directly above `table`, or of its header if it has no comment.
    fn comment_start(&self, table: &TomlValue<'_>) -> usize {
        let mut start = self.line_start(table.span().start);
        while start > 0 {
            let above = self.line_start(start - 1);
            let line = self.text.get(above..start).unwrap_or_default().trim_start();
            if !line.starts_with('#') || line.starts_with(RETIRED_ID_COMMENT) {
                break;
            }
            start = above;
        }
        start
    }

    /// Extends `lines` by the blank line below them or, failing that, by the one above them.
    fn include_blank_line(&self, lines: Range<usize>) -> Range<usize> {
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

    /// Returns the byte range of one item of a list with its comma, or its whole line if the item is alone on
    /// it. `last_kept` is the index of the last item that stays in the list.
    fn list_item_span(
        &self,
        items: &[TomlValue<'_>],
        index: usize,
        last_kept: Option<usize>,
    ) -> Range<usize> {
        let span = |index: usize| items.get(index).map(Spanned::span);
        let Some(item) = span(index) else { return 0..0 };
        let lines = self.line_start(item.start)..self.line_end(item.end);
        let before = self.text.get(lines.start..item.start).unwrap_or_default().trim();
        let after = self.text.get(item.end..lines.end).unwrap_or_default().trim();
        let after = after.strip_prefix(',').unwrap_or(after).trim();
        if before.is_empty() && (after.is_empty() || after.starts_with('#')) {
            return lines;
        }
        if last_kept > Some(index)
            && let Some(next) = span(index + 1)
        {
            item.start..next.start
        } else if let Some(previous) = index.checked_sub(1).and_then(span) {
            previous.end..item.end
        } else {
            item
        }
    }

    /// Returns the changes that append `item` to `list`. The item gets a line of its own if the last item has
    /// one.
    fn changes_to_append(&self, list: &TomlValue<'_>, item: &str) -> Vec<(Range<usize>, String)> {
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

/// Whether `value` is the string `text`, or a table with that string as one of its values.
fn has_text(value: &TomlValue<'_>, text: &str) -> bool {
    let equals_text = |value: &TomlValue<'_>| value.get_ref().as_str() == Some(text);
    equals_text(value) || value.get_ref().as_table().is_some_and(|table| table.values().any(equals_text))
}

/// Returns the offset after the last setting of a table. The parser's span of a table covers only its header.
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
