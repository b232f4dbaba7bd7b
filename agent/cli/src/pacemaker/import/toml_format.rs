//! Formats values in the TOML syntax of `cluster.toml`.

use palisade_config::quote_toml;

pub(super) fn format_list(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(|text| quote_toml(text)).collect::<Vec<_>>().join(", "))
}

/// Formats an inline table. The values must already be in TOML syntax.
pub(super) fn inline_table(settings: &[(&str, String)]) -> String {
    let is_bare_key = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
    };
    let setting = |(name, value): &(&str, String)| {
        if is_bare_key(name) {
            format!("{name} = {value}")
        } else {
            format!("{} = {value}", quote_toml(name))
        }
    };
    format!("{{ {} }}", settings.iter().map(setting).collect::<Vec<_>>().join(", "))
}

/// Formats a duration as a TOML string, in the largest unit that divides it, and capped at one day. Returns
/// `None` for zero.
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

/// Turns `text` into a valid name by replacing forbidden characters with `-` and truncating it.
pub(super) fn sanitize_name(text: &str) -> String {
    const LABEL_MAX: usize = 64;
    let allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    text.chars().map(|character| if allowed(character) { character } else { '-' }).take(LABEL_MAX).collect()
}

/// Removes control characters, so that `text` cannot break out of a TOML comment.
pub(super) fn sanitize_comment(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).collect()
}
