//! Applies the options of `palisade web` to `web.toml`. The file is edited line by line, so that comments and
//! other settings are preserved.

use palisade_config::quote_toml;

use super::{BROKER_CA_PATH, BROKER_PASSWORD_PATH, Options};

const DEFAULT_LISTEN_ADDRESS: &str = "0.0.0.0:9754";
const TELEMETRY_HEADER: &str = "[telemetry]";

/// Returns the new text of the file. `current_text` is `None` if the file does not exist yet.
pub(super) fn apply_options(current_text: Option<&str>, options: &Options) -> String {
    let mut lines: Vec<String> = current_text.unwrap_or_default().lines().map(str::to_owned).collect();
    let listen = match options.listen {
        Some(address) => Some(address.to_string()),
        None if current_text.is_none() => Some(DEFAULT_LISTEN_ADDRESS.to_owned()),
        None => None,
    };
    if let Some(listen) = listen {
        set_key(&mut lines, 0, "listen", &quote_toml(&listen));
    }

    if let Some(broker) = &options.broker {
        let is_header = |line: &String| line.replace([' ', '\t'], "").starts_with(TELEMETRY_HEADER);
        let header_index = lines.iter().position(is_header).unwrap_or_else(|| {
            lines.push(TELEMETRY_HEADER.to_owned());
            lines.len() - 1
        });
        let user = options.broker_user.as_deref();
        // The keys are listed in reverse order, because each new key is inserted above the previous one.
        for (key, value) in [
            ("password", user.map(|_| format!("{{ file = {} }}", quote_toml(BROKER_PASSWORD_PATH)))),
            ("username", user.map(quote_toml)),
            ("ca", options.broker_ca.as_ref().map(|_| quote_toml(BROKER_CA_PATH))),
            ("broker", Some(quote_toml(broker))),
        ] {
            if let Some(value) = value {
                set_key(&mut lines, header_index + 1, key, &value);
            }
        }
    }
    lines.join("\n") + "\n"
}

/// Sets a key in the table whose first line has the index `table_start`. A new key is inserted at the top of
/// the table.
fn set_key(lines: &mut Vec<String>, table_start: usize, key: &str, value: &str) {
    let mut table = lines.iter_mut().skip(table_start).take_while(|line| !line.trim_start().starts_with('['));
    match table.find(|line| line.split('=').next().map(str::trim) == Some(key)) {
        Some(line) => *line = format!("{key} = {value}"),
        None => lines.insert(table_start, format!("{key} = {value}")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use palisade_config::WebSettings;

    use super::*;

    #[test]
    fn only_the_given_options_are_changed() {
        #[derive(Parser)]
        struct TestCommandLine {
            #[command(flatten)]
            options: Options,
        }
        let with_broker = "# ours\r\nlisten=\"10.0.0.1:443\"\r\n[telemetry]\r\nbroker = \"mqtt://old\"\r\nusername = \"page\"\r\npassword = { file = \"/p\" }\r\n";
        for (current_text, line, listen, broker) in [
            (None, "web", "0.0.0.0:9754", None),
            (None, "web --broker mqtts://new --broker-ca /x", "0.0.0.0:9754", Some("mqtts://new:8883")),
            (Some(with_broker), "web", "10.0.0.1:443", Some("mqtt://old:1883")),
            (Some(with_broker), "web --listen [::]:1", "[::]:1", Some("mqtt://old:1883")),
            (
                Some(with_broker),
                "web --broker mqtt://new --broker-user a\"b --broker-password-file /x",
                "10.0.0.1:443",
                Some("mqtt://new:1883"),
            ),
        ] {
            let text = apply_options(current_text, &TestCommandLine::parse_from(line.split(' ')).options);
            let web = WebSettings::parse(&text, line).unwrap_or_else(|error| panic!("{error}"));
            let found = web.telemetry.map(|telemetry| telemetry.broker.to_string());
            assert_eq!((&*web.listen.to_string(), found.as_deref()), (listen, broker), "{line}");
            assert_eq!(
                [text.contains("# ours"), text.contains("username")],
                [current_text.is_some(); 2],
                "{text}"
            );
        }
    }
}
