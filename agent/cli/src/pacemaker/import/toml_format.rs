//! Values as `cluster.toml` has them. Pure.

use palisade_config::quote_toml;

pub(super) fn format_list(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(|text| quote_toml(text)).collect::<Vec<_>>().join(", "))
}

/// A table on one line, of values that are written already.
pub(super) fn inline_table(settings: &[(&str, String)]) -> String {
    let bare = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
    };
    let setting = |(name, value): &(&str, String)| {
        if bare(name) { format!("{name} = {value}") } else { format!("{} = {value}", quote_toml(name)) }
    };
    format!("{{ {} }}", settings.iter().map(setting).collect::<Vec<_>>().join(", "))
}

/// A time in its largest whole unit, and at most the longest that a setting may be. `None`: no time at all.
pub(super) fn format_duration(ms: u64) -> Option<String> {
    const DAY_MS: u64 = 24 * 3_600_000;
    let ms = ms.min(DAY_MS);
    let text = match ms {
        0 => return None,
        _ if ms.is_multiple_of(60_000) => format!("{}min", ms / 60_000),
        _ if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
        _ => format!("{ms}ms"),
    };
    Some(quote_toml(&text))
}

/// A name with the letters that names in `cluster.toml` may have.
pub(super) fn sanitize_name(text: &str) -> String {
    const LABEL_MAX: usize = 64;
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
    text.chars().map(|letter| if allowed(letter) { letter } else { '-' }).take(LABEL_MAX).collect()
}

/// Text for a comment, which it cannot end.
pub(super) fn sanitize_comment(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).collect()
}
