//! Turns a cluster with two sites into one without sites.

use super::{ConfigEditor, TomlValue, field, list_items, text_of};

impl ConfigEditor<'_> {
    /// Removes the parts that exist only at `removed_site`, and every setting that needs two sites. The
    /// site's hosts must be removed separately, with [`ConfigEditor::remove_hosts`].
    pub fn remove_sites(&mut self, removed_site: &str) {
        let is_at_removed_site = |table: &TomlValue<'_>| text_of(field(table, "site")) == Some(removed_site);
        let mut spans = Vec::new();
        for (table, key) in [("cluster", "preferred_site"), ("fencing", "power_from")] {
            spans.extend(self.root.get(table).and_then(|table| self.setting_removal_span(table, key)));
        }

        // The hosts and parts that remain lose their setting `site`.
        let mut remaining_tables: Vec<&TomlValue<'_>> = self.tables("host").iter().collect();
        for workload in self.tables("workload") {
            let parts = list_items(field(workload, "parts"));
            spans.extend(self.item_removal_spans(parts, is_at_removed_site));
            spans.extend(
                ["replication", "other_site"]
                    .iter()
                    .filter_map(|key| self.setting_removal_span(workload, key)),
            );
            remaining_tables.extend(parts);
        }
        remaining_tables.retain(|table| !is_at_removed_site(table));
        spans.extend(
            remaining_tables.into_iter().filter_map(|table| self.setting_removal_span(table, "site")),
        );

        if let Some(drills) = self.root.get("drills") {
            let kinds = list_items(field(drills, "kinds"));
            let is_site_drill = |kind: &TomlValue<'_>| text_of(Some(kind)) == Some("site");
            if !kinds.is_empty() && kinds.iter().all(is_site_drill) {
                // An empty list would be invalid.
                spans.extend(self.setting_removal_span(drills, "kinds"));
            } else {
                spans.extend(self.item_removal_spans(kinds, is_site_drill));
            }
        }

        self.changes.extend(spans.into_iter().map(|span| (span, String::new())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_settings_are_removed_in_every_toml_syntax() {
        let host = |id: u8, name: &str, site: &str| {
            format!("[[host]]\nid = {id}\nname = \"{name}\"\n{site}\n[[device]]\nfences = \"{name}\"\n\n")
        };
        let north = "site = \"north\"\n";
        let south = "site = \"south\" # here\n";
        let hosts = host(0, "a", south) + &host(1, "b", north) + &host(2, "c", north);
        let retired = |id, name| {
            format!("# The id {id} belonged to host {name}. Do not give this id to another host.\n\n")
        };
        let remaining_hosts = host(0, "a", "") + &retired(1, "b") + &retired(2, "c");
        for (before, after) in [
            ("[cluster]\nname = \"x\"\npreferred_site = \"north\"\n", "[cluster]\nname = \"x\"\n"),
            ("[fencing]\npower_from = \"site\"\n", "[fencing]\n"),
            ("[drills]\nkinds = [\"site\", \"link\"]\n", "[drills]\nkinds = [\"link\"]\n"),
            ("[drills]\nkinds = [\"site\"]\n", "[drills]\n"),
            (
                "[[workload]]\nhosts = [\"a\", \"b\", \"c\"]\nreplication = \"async\"\n",
                "[[workload]]\nhosts = [\"a\"]\n",
            ),
            (
                "[[workload]]\nhosts = [\"c\", \"b\", \"a\"]\nother_site = \"auto\"\n",
                "[[workload]]\nhosts = [\"a\"]\n",
            ),
            (
                "[[workload]]\nparts = [{ site = \"south\", address = \"s\" }, { site = \"north\", address = \"n\" }]\n",
                "[[workload]]\nparts = [{ address = \"s\" }]\n",
            ),
            (
                "[[workload]]\nparts = [\n  { address = \"n\", site = \"north\" },\n  { address = \"s\", site = \"south\" },\n]\n",
                "[[workload]]\nparts = [\n  { address = \"s\" },\n]\n",
            ),
            (
                "[[workload]]\n[[workload.parts]]\nsite = \"north\"\naddress = \"n\"\n[[workload.parts]]\nsite = \"south\"\naddress = \"s\"\n",
                "[[workload]]\n[[workload.parts]]\naddress = \"s\"\n",
            ),
        ] {
            for newline in ["\n", "\r\n"] {
                let text = format!("{hosts}{before}").replace('\n', newline);
                let mut edit = ConfigEditor::parse(&text).unwrap();
                edit.remove_hosts(&["b", "c"]);
                edit.remove_sites("north");
                assert_eq!(edit.edited_text(), format!("{remaining_hosts}{after}").replace('\n', newline));
                assert!(
                    ConfigEditor::parse(&edit.edited_text()).unwrap().has_removed_host("c")
                        && !edit.has_removed_host("c")
                );
            }
        }
    }
}
