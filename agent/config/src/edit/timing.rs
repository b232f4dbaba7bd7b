//! Changes the table `[timing]`.

use super::ConfigEditor;

impl ConfigEditor<'_> {
    /// Adds `independent_links = false` after `fence_delay`. Does nothing if `fence_delay` is absent, because
    /// the new setting would then have no effect. The file must not have `independent_links` yet.
    pub fn mark_links_dependent(&mut self) {
        let Some(timing) = self.root.get("timing") else { return };
        let Some(table) = timing.get_ref().as_table() else { return };
        let Some((key, delay)) = table.get_key_value("fence_delay") else { return };
        let change = if self.is_inline(timing) {
            let end = delay.span().end;
            (end..end, ", independent_links = false".to_owned())
        } else {
            // Copy the text before the key, which is `timing.` if the file uses dotted keys instead of a
            // header.
            let prefix =
                self.text.get(self.line_start(key.span().start)..key.span().start).unwrap_or_default();
            let end = self.line_end(delay.span().end);
            let ends_line = self.text.get(..end).is_some_and(|before| before.ends_with('\n'));
            let line_break = if ends_line { "" } else { "\n" };
            let comment = "# Set to true if the hosts stay connected when any one switch fails.";
            (end..end, format!("{line_break}{prefix}independent_links = false {comment}\n"))
        };
        self.changes.push(change);
    }
}
