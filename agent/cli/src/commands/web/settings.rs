//! Changes `web.toml` line by line, so that comments and other settings stay.

use palisade_config::quote_toml;

use super::{BROKER_CA_PATH, BROKER_PASSWORD_PATH, Options};

const LISTEN: &str = "0.0.0.0:9754";
const TELEMETRY: &str = "[telemetry]";

/// The text of the settings, with the lines of the old one that no option replaces.
pub(super) fn apply_options(before: Option<&str>, options: &Options) -> String {
    // A JSON string is a TOML string too.
    let mut lines: Vec<String> = before.unwrap_or_default().lines().map(str::to_owned).collect();
    let listen = options
        .listen
        .map(|address| address.to_string())
        .or_else(|| before.is_none().then(|| LISTEN.to_owned()));
    if let Some(listen) = listen {
        set(&mut lines, 0, "listen", &quote_toml(&listen));
    }
    if let Some(broker) = &options.broker {
        let is_head = |line: &String| line.replace([' ', '\t'], "").starts_with(TELEMETRY);
        let head = lines.iter().position(is_head).unwrap_or_else(|| {
            lines.push(TELEMETRY.to_owned());
            lines.len() - 1
        });
        let user = options.broker_user.as_deref();
        for (key, value) in [
            ("password", user.map(|_| format!("{{ file = {} }}", quote_toml(BROKER_PASSWORD_PATH)))),
            ("username", user.map(quote_toml)),
            ("ca", options.broker_ca.as_ref().map(|_| quote_toml(BROKER_CA_PATH))),
            ("broker", Some(quote_toml(broker))),
        ] {
            value.iter().for_each(|value| set(&mut lines, head + 1, key, value));
        }
    }
    lines.join("\n") + "\n"
}

/// Sets a key of the table whose lines begin at `first`.
fn set(lines: &mut Vec<String>, first: usize, key: &str, value: &str) {
    let mut table = lines.iter_mut().skip(first).take_while(|line| !line.trim_start().starts_with('['));
    match table.find(|line| line.split('=').next().map(str::trim) == Some(key)) {
        Some(line) => *line = format!("{key} = {value}"),
        None => lines.insert(first, format!("{key} = {value}")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use palisade_config::WebSettings;

    use super::*;

    #[test]
    fn a_later_run_changes_only_what_it_names() {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let fleet = "# ours\r\nlisten=\"10.0.0.1:443\"\r\n[telemetry]\r\nbroker = \"mqtt://old\"\r\nusername = \"page\"\r\npassword = { file = \"/p\" }\r\n";
        for (before, line, listen, broker) in [
            (None, "web", "0.0.0.0:9754", None),
            (None, "web --broker mqtts://new --broker-ca /x", "0.0.0.0:9754", Some("mqtts://new:8883")),
            (Some(fleet), "web", "10.0.0.1:443", Some("mqtt://old:1883")),
            (Some(fleet), "web --listen [::]:1", "[::]:1", Some("mqtt://old:1883")),
            (
                Some(fleet),
                "web --broker mqtt://new --broker-user a\"b --broker-password-file /x",
                "10.0.0.1:443",
                Some("mqtt://new:1883"),
            ),
        ] {
            let text = apply_options(before, &Line::parse_from(line.split(' ')).options);
            let web = WebSettings::parse(&text, line).unwrap_or_else(|error| panic!("{error}"));
            let found = web.telemetry.map(|telemetry| telemetry.broker.to_string());
            assert_eq!((&*web.listen.to_string(), found.as_deref()), (listen, broker), "{line}");
            assert_eq!([text.contains("# ours"), text.contains("username")], [before.is_some(); 2], "{text}");
        }
    }
}
