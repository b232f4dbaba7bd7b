//! `palisade web`: sets up the page and the HTTP API on this machine.

mod files;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::tokens::Role;
use palisade_core::config::Web;
use palisade_web::SETTINGS;
use palisade_web::certificate::{self, CERTIFICATE, Identity, KEY};
use zeroize::Zeroizing;

use crate::command::{Ended, Failure, failed, print};
use crate::this_host;
use files::Folder;

commands! {
    Token(token),
    Tokens(tokens),
    Revoke(revoke),
    Off(off),
}

const LISTEN: &str = "0.0.0.0:9754";
const BROKER_CA: &str = "/etc/palisade/web/broker-ca.pem";
const BROKER_PASSWORD: &str = "/etc/palisade/web/broker.pass";
/// The name of the first token.
const FIRST: &str = "viewer";

/// Set up the page and the HTTP API on this machine, and start them.
///
/// The first run makes a certificate and a token that can only read, and prints the address of the page. A later run changes only what its
/// options name. On a host of a cluster, the page shows this cluster. With --broker, it shows all clusters that report to that broker.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The address and port to listen on. At first, it is 0.0.0.0:9754.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Make a new self-signed certificate for the name and the addresses of this machine.
    #[arg(long)]
    new_certificate: bool,
    /// Make a new self-signed certificate that also has this name or address. May be repeated.
    #[arg(long)]
    name: Vec<String>,
    /// Use a copy of this certificate in PEM format, followed by those that lead to its CA.
    #[arg(long, value_name = "FILE", requires = "key", conflicts_with_all = ["new_certificate", "name"])]
    certificate: Option<PathBuf>,
    /// The private key of --certificate.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Show all clusters that report to this MQTT broker, such as mqtts://broker.lan.
    #[arg(long, value_name = "ADDRESS")]
    broker: Option<String>,
    /// The CA that signed the broker's certificate.
    #[arg(long, value_name = "FILE", requires = "broker")]
    broker_ca: Option<PathBuf>,
    /// The user name for the broker.
    #[arg(long, value_name = "NAME", requires_all = ["broker", "broker_password_file"])]
    broker_user: Option<String>,
    /// A file with the password for the broker.
    #[arg(long, value_name = "FILE", requires = "broker_user")]
    broker_password_file: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.as_ref().map_or_else(|| set_up(options), Command::run)
}

/// Everything is read and checked before anything is written.
fn set_up(options: &Options) -> Ended {
    let folder = Folder::open()?;
    let before = Path::new(SETTINGS).exists().then(|| palisade_os::config_file::read(Path::new(SETTINGS)));
    let text = settings(before.transpose().map_err(Failure::usage)?.as_deref(), options);
    let web = Web::parse(&text, SETTINGS).map_err(|error| Failure::usage(error.to_string()))?;
    let mut names = vec![this_host::host_name()?];
    names.extend(this_host::addresses()?.iter().map(|(address, _)| address.to_string()));
    names.extend(
        Some(web.listen.ip()).filter(|address| !address.is_unspecified()).map(|address| address.to_string()),
    );
    let identity = identity(options, &names)?;
    let broker_ca = options.broker_ca.as_deref().map(read).transpose()?;
    let password = options.broker_password_file.as_deref().map(read).transpose()?;
    let tokens = folder.tokens()?;

    if let Some(Identity { certificate, key }) = &identity {
        folder.write_secret(KEY, key)?;
        folder.write(CERTIFICATE, certificate)?;
    }
    broker_ca.map_or(Ok(()), |ca| folder.write(BROKER_CA, &ca))?;
    password.map_or(Ok(()), |password| folder.write_secret(BROKER_PASSWORD, &password))?;
    folder.write(SETTINGS, text.as_bytes())?;
    if tokens.tokens.is_empty() {
        token::make(&folder, FIRST, Role::View, token::VALID)?;
        print("For a token that may also give orders, run `palisade web token NAME --role operate`\n");
    }
    let is_started = files::systemctl(&["enable"])? && files::systemctl(&["restart"])?;
    let hosts = if web.listen.ip().is_unspecified() { names } else { vec![web.listen.ip().to_string()] };
    for host in hosts {
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        print(&format!("address: https://{host}:{}/\n", web.listen.port()));
    }
    let fingerprint = certificate::fingerprint(&read(Path::new(CERTIFICATE))?).unwrap_or_default();
    print(&format!(
        "If the browser does not trust the certificate, compare its SHA-256 fingerprint with this one:\n{fingerprint}\n"
    ));
    if !is_started {
        print("This machine has no systemd, so start `palisade-web` by your service manager\n");
    }
    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    std::fs::read(path).map(Zeroizing::new).map_err(|error| failed(path.display(), &error))
}

/// The new certificate. `None`: the present one stays.
fn identity(options: &Options, own_names: &[String]) -> Result<Option<Identity>, Failure> {
    if let (Some(certificate), Some(key)) = (&options.certificate, &options.key) {
        let identity = Identity { certificate: read(certificate)?.to_vec(), key: read(key)? };
        let files = format!("{} and {}", certificate.display(), key.display());
        identity.server().map_err(|why| Failure::usage(format!("{files}: {why}")))?;
        return Ok(Some(identity));
    }
    let is_wanted = options.new_certificate || !options.name.is_empty() || !Path::new(CERTIFICATE).exists();
    is_wanted
        .then(|| Identity::self_signed(&[own_names, &options.name].concat()))
        .transpose()
        .map_err(Failure::usage)
}

/// The text of the settings, with the lines of the old one that no option replaces.
fn settings(before: Option<&str>, options: &Options) -> String {
    // A JSON string is a TOML string too.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let mut lines: Vec<String> = before.unwrap_or_default().lines().map(str::to_owned).collect();
    let listen = options
        .listen
        .map(|address| address.to_string())
        .or_else(|| before.is_none().then(|| LISTEN.to_owned()));
    if let Some(listen) = listen {
        lines.retain(|line| line.split('=').next().map(str::trim) != Some("listen"));
        lines.insert(0, format!("listen = {}", quoted(&listen)));
    }
    if let Some(broker) = &options.broker {
        lines
            .truncate(lines.iter().position(|line| line.trim_start().starts_with('[')).unwrap_or(usize::MAX));
        lines.extend(["[telemetry]".to_owned(), format!("broker = {}", quoted(broker))]);
        lines.extend(options.broker_ca.as_ref().map(|_| format!("ca = {}", quoted(BROKER_CA))));
        if let Some(user) = &options.broker_user {
            lines.push(format!("username = {}", quoted(user)));
            lines.push(format!("password = {{ file = {} }}", quoted(BROKER_PASSWORD)));
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn a_later_run_changes_only_what_it_names() {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let fleet = "# ours\r\nlisten=\"10.0.0.1:443\"\r\n[telemetry]\r\nbroker = \"mqtt://old\"\r\n";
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
            let text = settings(before, &Line::parse_from(line.split(' ')).options);
            let web = Web::parse(&text, line).unwrap_or_else(|error| panic!("{error}"));
            let found = web.telemetry.map(|telemetry| telemetry.broker.to_string());
            assert_eq!((&*web.listen.to_string(), found.as_deref()), (listen, broker), "{line}");
            assert_eq!(text.contains("# ours"), before.is_some());
        }
    }
}
