//! Changes the PostgreSQL cluster of a workload.

use super::{ConfigEditor, field};
use crate::quote_toml;

impl ConfigEditor<'_> {
    /// Lets the part `postgres` of a workload name another cluster, such as `17/main`. Its other settings stay.
    pub fn set_database(&mut self, workload: &str, cluster: &str) {
        let Some(table) = self.table_named("workload", workload) else { return };
        let parts = field(table, "parts").and_then(|parts| parts.get_ref().as_array());
        let part = parts.into_iter().flatten().chain([table]).find_map(|part| field(part, "postgres"));
        let place = part.map(|part| field(part, "cluster").unwrap_or(part).span());
        self.changes.extend(place.map(|place| (place, quote_toml(cluster))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cluster_changes_however_the_part_is_written() {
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
