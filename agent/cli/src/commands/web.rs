//! `palisade web`: sets up the page and the HTTP API on this machine.

mod files;
mod settings;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use files::SettingsFolder;
use palisade_client::tokens::TokenRole;
use palisade_config::WebSettings;
use palisade_os::destroy::{KnownContent, OwnershipCheck as _};
use palisade_web::SETTINGS_PATH;
use palisade_web::certificate::{self, CERTIFICATE_PATH, KEY_PATH, TlsIdentity};
use zeroize::Zeroizing;

use crate::command::{CommandError, CommandResult, io_error, print};
use crate::this_host;

commands! {
    Token(token),
    Tokens(tokens),
    Revoke(revoke),
    Off(off),
}

const BROKER_CA_PATH: &str = "/etc/palisade/web/broker-ca.pem";
const BROKER_PASSWORD_PATH: &str = "/etc/palisade/web/broker.pass";
/// The name of the first token.
const FIRST: &str = "viewer";

/// Set up the web UI and the HTTP API on this machine, and start them.
///
/// The first run makes a certificate and a token that can only read, and prints the address of the web UI. A later run changes only what its
/// options name. On a host of a cluster, the web UI shows this cluster. With --broker, it shows all clusters that report to that broker.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = examples!("web", "web token anna --role operate"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The address and port to listen on. At first, it is 0.0.0.0:9754.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Make a new self-signed certificate for the name and the addresses of this machine, and for the names of the previous one.
    #[arg(long)]
    new_certificate: bool,
    /// Make a new self-signed certificate that also has this name or address. May be repeated.
    #[arg(long)]
    name: Vec<String>,
    /// Make a new self-signed certificate without this name or address. May be repeated.
    #[arg(long, value_name = "NAME")]
    remove_name: Vec<String>,
    /// Use a copy of this certificate in PEM format, with those that lead to its CA. The file may also have the key.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["new_certificate", "name", "remove_name"])]
    certificate: Option<PathBuf>,
    /// The private key of --certificate, if it has a file of its own.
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

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.as_ref().map_or_else(|| set_up(options), Command::run)
}

/// If the page does not work with the new files, the previous ones come back.
fn set_up(options: &Options) -> CommandResult {
    let folder = SettingsFolder::open()?;
    let before = Path::new(SETTINGS_PATH)
        .exists()
        .then(|| palisade_os::config_file::read_text(Path::new(SETTINGS_PATH)));
    let text = settings::apply_options(before.transpose().map_err(CommandError::usage)?.as_deref(), options);
    let web =
        WebSettings::parse(&text, SETTINGS_PATH).map_err(|error| CommandError::usage(error.to_string()))?;
    is_free(web.listen)?;
    let mut names = vec![this_host::host_name()?];
    names.extend(this_host::addresses_with_networks()?.iter().map(|(address, _)| address.to_string()));
    names.extend(
        Some(web.listen.ip()).filter(|address| !address.is_unspecified()).map(|address| address.to_string()),
    );
    let identity = identity(options, &names)?;
    let broker_ca = options.broker_ca.as_deref().map(read).transpose()?;
    let password = options.broker_password_file.as_deref().map(read).transpose()?;
    let tokens = folder.read_tokens()?;

    let mut new: Vec<(&str, &[u8])> = vec![(SETTINGS_PATH, text.as_bytes())];
    new.extend(identity.iter().flat_map(|TlsIdentity { certificate, key }| {
        [(KEY_PATH, &***key), (CERTIFICATE_PATH, &**certificate)]
    }));
    new.extend(broker_ca.as_ref().map(|ca| (BROKER_CA_PATH, ca.as_slice())));
    new.extend(password.as_ref().map(|password| (BROKER_PASSWORD_PATH, password.as_slice())));
    let is_started = start_with(&folder, &new, options.broker.is_some())?;
    if tokens.tokens.is_empty() {
        token::create(&folder, FIRST, TokenRole::View, token::DEFAULT_VALIDITY)?;
        print("For a token that may also give commands, run `palisade web token NAME --role operate`\n");
    }
    let hosts = if web.listen.ip().is_unspecified() { names } else { vec![web.listen.ip().to_string()] };
    for host in hosts {
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        print(&format!("address: https://{host}:{}/\n", web.listen.port()));
    }
    let fingerprint = certificate::fingerprint(&read(Path::new(CERTIFICATE_PATH))?).unwrap_or_default();
    print(&format!(
        "If the browser does not trust the certificate, compare its SHA-256 fingerprint with this one:\n{fingerprint}\n"
    ));
    if !is_started {
        print("This machine has no systemd, so start `palisade-web` by your service manager\n");
    }
    Ok(ExitCode::SUCCESS)
}

/// The page itself may be using the port that it has had so far.
fn is_free(listen: SocketAddr) -> Result<(), CommandError> {
    let is_its_own = || {
        palisade_web::load_settings()
            .is_ok_and(|web| web.is_some_and(|web| web.listen.port() == listen.port()))
    };
    match TcpListener::bind(listen) {
        Err(error) if error.kind() != ErrorKind::AddrInUse || !is_its_own() => Err(CommandError::usage(
            format!("the web UI cannot listen on {listen}: {error}. Choose another address with --listen"),
        )),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Writes these files, and starts the page. False: this machine has no systemd.
fn start_with(
    folder: &SettingsFolder,
    new: &[(&str, &[u8])],
    needs_broker: bool,
) -> Result<bool, CommandError> {
    let write = |path: &str, content: &[u8]| match [KEY_PATH, BROKER_PASSWORD_PATH].contains(&path) {
        true => folder.write_secret(path, content),
        false => folder.write(path, content),
    };
    let old = new
        .iter()
        .map(|(path, _)| Ok((*path, Path::new(path).exists().then(|| read(Path::new(path))).transpose()?)));
    let old = old.collect::<Result<Vec<_>, CommandError>>()?;
    let is_written = KnownContent(|present: &[u8]| new.iter().any(|(_, content)| *content == present));
    let mut is_restarted = false;
    let written = new.iter().try_for_each(|(path, content)| write(path, content));
    let started = written.and_then(|()| files::check_web_settings(needs_broker)).and_then(|()| {
        is_restarted = true;
        Ok(files::systemctl(&["restart"])? && files::systemctl(&["enable"])?)
    });
    let Err(failure) = started else { return started };
    for (path, content) in old {
        match content {
            Some(content) => write(path, &content)?,
            None => drop(is_written.remove(path.as_ref())),
        }
    }
    if is_restarted {
        // The first failure is the one to report.
        drop(files::systemctl(&[if Path::new(SETTINGS_PATH).exists() { "restart" } else { "stop" }]));
    }
    Err(CommandError { message: format!("{}. The previous settings stay", failure.message), ..failure })
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    std::fs::read(path).map(Zeroizing::new).map_err(|error| io_error(path.display(), &error))
}

/// The new certificate. `None`: the present one stays.
fn identity(options: &Options, own_names: &[String]) -> Result<Option<TlsIdentity>, CommandError> {
    if let Some(certificate) = &options.certificate {
        let key = options.key.as_ref().unwrap_or(certificate);
        let files = if key == certificate {
            key.display().to_string()
        } else {
            format!("{} and {}", certificate.display(), key.display())
        };
        return TlsIdentity::import(&read(certificate)?, &read(key)?)
            .map(Some)
            .map_err(|why| CommandError::usage(format!("{files}: {why}")));
    }
    let present =
        Path::new(CERTIFICATE_PATH).exists().then(|| read(Path::new(CERTIFICATE_PATH))).transpose()?;
    if present.is_some()
        && !options.new_certificate
        && options.name.is_empty()
        && options.remove_name.is_empty()
    {
        return Ok(None);
    }
    let earlier = match present.map(|pem| certificate::self_signed_names(&pem)) {
        Some(None) if !options.new_certificate => {
            return Err(CommandError::usage(
                "the web UI has your own certificate. To replace it by a self-signed one, add --new-certificate",
            ));
        }
        earlier => earlier.flatten().unwrap_or_default(),
    };
    let mut names: Vec<String> = Vec::new();
    for name in [own_names, &earlier, &options.name].concat() {
        if !names.iter().chain(&options.remove_name).any(|known| known.eq_ignore_ascii_case(&name)) {
            names.push(name);
        }
    }
    TlsIdentity::self_signed(&names).map(Some).map_err(CommandError::usage)
}
