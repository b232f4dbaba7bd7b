//! Lists audit log records without interpreting them, one per line, with relative timestamps.

use palisade_client::duration::decimal_seconds;
use palisade_journal::JournalLine;
use palisade_journal::incident::selection::JournalExcerpt;

/// A gap of this length between two records starts a new group.
const GROUP_GAP_MS: u64 = 60_000;

/// Renders the records in groups. Each group has a heading with the time and host, and each line shows the
/// time since the group's first record.
pub(crate) fn render(excerpt: &JournalExcerpt) -> String {
    let mut text = String::new();
    if excerpt.omitted_count > 0 {
        text.push_str(&format!("({} older records are not shown)\n", excerpt.omitted_count));
    }
    let mut group_start: Option<&JournalLine> = None;
    let mut previous: Option<&JournalLine> = None;
    for entry in &excerpt.entries {
        let continues_group = previous.is_some_and(|previous| {
            previous.host == entry.host
                && previous.boot_ms <= entry.boot_ms
                && entry.boot_ms - previous.boot_ms < GROUP_GAP_MS
        });
        let first = match group_start {
            Some(first) if continues_group => first,
            Some(_) | None => {
                let gap = if text.is_empty() { "" } else { "\n" };
                text.push_str(&format!("{gap}{} on host {}\n", entry.time, entry.host));
                entry
            }
        };
        group_start = Some(first);
        previous = Some(entry);
        let elapsed_ms = entry.boot_ms.saturating_sub(first.boot_ms);
        let offset = format!("+{} s", decimal_seconds(elapsed_ms));
        text.push_str(&format!("{offset:>12}  {}\n", entry.describe()));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(number: u64, boot_ms: u64, text: &str) -> JournalLine {
        JournalLine {
            number,
            time: format!("2026-11-20T14:00:00.{number:03}Z"),
            boot_ms,
            host: "a".into(),
            incarnation: "0123456789abcdef".into(),
            event: json!({ "kind": text }),
        }
    }

    #[test]
    fn long_gap_or_reboot_starts_a_new_group() {
        let entries = vec![
            entry(1, 5_000, "one"),
            entry(2, 6_234, "two"),
            entry(3, 70_000, "three"),
            entry(4, 9, "boot"),
        ];
        assert_eq!(
            render(&JournalExcerpt { entries, omitted_count: 3 })
                .trim_start_matches("(3 older records are not shown)\n"),
            "\n2026-11-20T14:00:00.001Z on host a
    +0.000 s  one
    +1.234 s  two

2026-11-20T14:00:00.003Z on host a
    +0.000 s  three

2026-11-20T14:00:00.004Z on host a
    +0.000 s  boot
"
        );
    }
}
