//! Adds the backup of all virtual machines.

use super::{ConfigEditor, table_end};
use crate::quote_toml;

impl ConfigEditor<'_> {
    /// Adds a nightly `[[backup]]` with `guests = true`. `password` and `environment` are the paths of the
    /// files with these secrets.
    pub fn add_guest_backup(
        &mut self,
        repository: &str,
        password: &str,
        environment: Option<&str>,
        except: &[String],
    ) {
        let mut table = "[[backup]]\nname = \"guests\"\nguests = true\n".to_owned();
        if !except.is_empty() {
            table += &format!(
                "except = [{}]\n",
                except.iter().map(|name| quote_toml(name)).collect::<Vec<_>>().join(", ")
            );
        }
        let environment =
            environment.map(|file| format!(", environment = {{ file = {} }}", quote_toml(file)));
        table += &format!(
            "restic = {{ repository = {}, password = {{ file = {} }}{} }}\n",
            quote_toml(repository),
            quote_toml(password),
            environment.unwrap_or_default()
        );
        table += "at = \"02:00\"\nkeep = { daily = 7, weekly = 4, monthly = 6 }\n";
        let end = self.tables("backup").iter().map(table_end).max().unwrap_or(self.text.len());
        self.insert_below(end, &table);
    }
}
