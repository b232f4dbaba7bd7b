//! Removes the workload of a virtual machine, or its setting `xml`.

use std::ops::Range;

use super::{ConfigEditor, field, text_of};

impl ConfigEditor<'_> {
    /// Removes a workload's table.
    pub fn remove_workload(&mut self, workload: &str) {
        let spans = self.item_removal_spans(self.tables("workload"), |table| {
            text_of(field(table, "name")) == Some(workload)
        });
        self.changes.extend(spans.into_iter().map(|span| (span, String::new())));
    }

    /// Removes `xml` from the part `libvirt` that has this domain.
    pub fn remove_xml(&mut self, workload: &str, domain: &str) {
        if let Some(span) = self.xml_removal_span(workload, domain) {
            self.changes.push((span, String::new()));
        }
    }

    fn xml_removal_span(&self, workload: &str, domain: &str) -> Option<Range<usize>> {
        let table = self.table_named("workload", workload)?;
        let parts = field(table, "parts").and_then(|parts| parts.get_ref().as_array());
        let mut guests = parts.into_iter().flatten().chain([table]).filter_map(|part| field(part, "libvirt"));
        let guest = guests
            .find(|guest| field(guest, "domain").and_then(|name| name.get_ref().as_str()) == Some(domain));
        self.setting_removal_span(guest?, "xml")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_xml_is_removed_in_every_toml_syntax() {
        for (before, after) in [
            (
                "libvirt = { domain = \"vm\", xml = \"/x\" } # kept\n",
                "libvirt = { domain = \"vm\" } # kept\n",
            ),
            (
                "parts = [{ libvirt = { xml = \"/x\", domain = \"vm\" } }]\n",
                "parts = [{ libvirt = { domain = \"vm\" } }]\n",
            ),
            ("[workload.libvirt]\nxml = \"/x\"\ndomain = \"vm\"\n", "[workload.libvirt]\ndomain = \"vm\"\n"),
            ("libvirt.domain = \"vm\"\r\nlibvirt.xml = \"/x\"\r\n", "libvirt.domain = \"vm\"\r\n"),
        ] {
            let text = format!("[[workload]]\nname = \"shop\"\n{before}");
            let mut edit = ConfigEditor::parse(&text).unwrap();
            edit.remove_xml("shop", "vm");
            assert_eq!(edit.edited_text(), text.replace(before, after));
        }
    }
}
