//! Changes the PostgreSQL cluster of a workload.

use super::{ConfigEditor, field};
use crate::quote_toml;

impl ConfigEditor<'_> {
    /// Sets the `postgres` part of `workload` to another cluster, such as `17/main`, and keeps its other
    /// settings.
    pub fn set_database(&mut self, workload: &str, cluster: &str) {
        let Some(table) = self.table_named("workload", workload) else { return };
        let parts = field(table, "parts").and_then(|parts| parts.get_ref().as_array());
        let part = parts.into_iter().flatten().chain([table]).find_map(|part| field(part, "postgres"));
        let Some(part) = part else { return };
        // In the shorthand form, the part's value is the cluster itself.
        let span = field(part, "cluster").unwrap_or(part).span();
        self.changes.push((span, quote_toml(cluster)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cluster_changes_in_every_toml_syntax() {
        for part in [
            "postgres = \"15/main\" # the shop\n",
            "postgres = { cluster = \"15/main\", synchronous_strict = true }\n",
            "parts = [{ address = \"10.0.0.50/24\" }, { postgres = \"15/main\" }]\n",
            "[[workload.parts]]\n[workload.parts.postgres]\ncluster = \"15/main\"\n",
        ] {
            let other = "[[workload]]\nname = \"wiki\"\npostgres = \"15/wiki\"\n";
            let text = format!("{other}[[workload]]\nname = \"shop\"\n{part}");
            let mut edit = ConfigEditor::parse(&text).unwrap();
            edit.set_database("shop", "17/main");
            assert_eq!(edit.edited_text(), text.replace("15/main", "17/main"));
        }
    }
}
