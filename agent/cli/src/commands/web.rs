//! `palisade web`: sets up and starts the web UI and the HTTP API on this machine.
//!
//! The server is a separate program, `palisade-web`. This command writes its settings, its TLS certificate
//! and its first access token. If the server does not work with the new files, the previous files are
//! restored.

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
const FIRST_TOKEN_NAME: &str = "viewer";

/// Set up and start the web UI and the HTTP API on this machine.
///
/// The first run creates a certificate and a read-only token, and prints the address of the web UI. Later
/// runs change only the options that you give. On a cluster host, the web UI shows that cluster. With
/// --broker, it shows all clusters that report to that broker.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = examples!("web", "web token anna --role operate"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The address and port to listen on. Initially 0.0.0.0:9754.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Create a new self-signed certificate for this machine's name and addresses, and the names in the
    /// previous certificate.
    #[arg(long)]
    new_certificate: bool,
    /// Create a new self-signed certificate that includes this name or address. May be repeated.
    #[arg(long)]
    name: Vec<String>,
    /// Create a new self-signed certificate without this name or address. May be repeated.
    #[arg(long, value_name = "NAME")]
    remove_name: Vec<String>,
    /// Install this PEM certificate with its chain. The file may also contain the key.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["new_certificate", "name", "remove_name"])]
    certificate: Option<PathBuf>,
    /// The private key for --certificate, if it is in a separate file.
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
    match &options.command {
        Some(command) => command.run(),
        None => set_up(options),
    }
}

fn set_up(options: &Options) -> CommandResult {
    let folder = SettingsFolder::open()?;
    let settings_text = settings::apply_options(read_current_settings()?.as_deref(), options);
    let settings = WebSettings::parse(&settings_text, SETTINGS_PATH)
        .map_err(|error| CommandError::usage(error.to_string()))?;
    check_can_listen(settings.listen)?;

    let own_names = own_names_and_addresses(settings.listen)?;
    let identity = new_tls_identity(options, &own_names)?;
    let broker_ca = options.broker_ca.as_deref().map(read_file).transpose()?;
    let password = options.broker_password_file.as_deref().map(read_file).transpose()?;
    let tokens = folder.read_tokens()?;

    let mut new_files: Vec<(&str, &[u8])> = vec![(SETTINGS_PATH, settings_text.as_bytes())];
    if let Some(TlsIdentity { certificate, key }) = &identity {
        new_files.push((KEY_PATH, key));
        new_files.push((CERTIFICATE_PATH, certificate));
    }
    if let Some(ca) = &broker_ca {
        new_files.push((BROKER_CA_PATH, ca));
    }
    if let Some(password) = &password {
        new_files.push((BROKER_PASSWORD_PATH, password));
    }
    let is_started = install_and_restart(&folder, &new_files, options.broker.is_some())?;

    if tokens.tokens.is_empty() {
        token::create(&folder, FIRST_TOKEN_NAME, TokenRole::View, token::DEFAULT_VALIDITY)?;
        print("For a token that can also run commands, run `palisade web token NAME --role operate`\n");
    }
    print_connection_details(settings.listen, own_names)?;
    if !is_started {
        print("This machine has no systemd, so start `palisade-web` with your service manager\n");
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the text of the settings file, or `None` before the first setup.
fn read_current_settings() -> Result<Option<String>, CommandError> {
    let path = Path::new(SETTINGS_PATH);
    if !path.exists() {
        return Ok(None);
    }
    palisade_os::config_file::read_text(path).map(Some).map_err(CommandError::usage)
}

/// Returns the host name and the addresses under which browsers may reach this machine.
fn own_names_and_addresses(listen: SocketAddr) -> Result<Vec<String>, CommandError> {
    let mut names = vec![this_host::host_name()?];
    names.extend(this_host::addresses_with_networks()?.iter().map(|(address, _)| address.to_string()));
    if !listen.ip().is_unspecified() {
        names.push(listen.ip().to_string());
    }
    Ok(names)
}

/// Prints the URLs of the web UI and the fingerprint of its certificate.
fn print_connection_details(listen: SocketAddr, own_names: Vec<String>) -> Result<(), CommandError> {
    let hosts = if listen.ip().is_unspecified() { own_names } else { vec![listen.ip().to_string()] };
    for host in hosts {
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        print(&format!("address: https://{host}:{}/\n", listen.port()));
    }
    let fingerprint = certificate::fingerprint(&read_file(Path::new(CERTIFICATE_PATH))?).unwrap_or_default();
    print(&format!(
        "If the browser does not trust the certificate, compare its SHA-256 fingerprint with this one:\n{fingerprint}\n"
    ));
    Ok(())
}

/// Fails if the server could not bind to `listen`. A port that is in use is accepted if it is the currently
/// configured port, because the process that holds it is then probably the running server.
fn check_can_listen(listen: SocketAddr) -> Result<(), CommandError> {
    let Err(error) = TcpListener::bind(listen) else { return Ok(()) };
    if error.kind() == ErrorKind::AddrInUse
        && let Ok(Some(current)) = palisade_web::load_settings()
        && current.listen.port() == listen.port()
    {
        return Ok(());
    }
    Err(CommandError::usage(format!(
        "the web UI cannot listen on {listen}: {error}. Choose another address with --listen"
    )))
}

/// Writes the new files and restarts the server, or restores the previous files if that fails. Returns false
/// if the server was not started because this machine has no systemd.
fn install_and_restart(
    folder: &SettingsFolder,
    new_files: &[(&str, &[u8])],
    needs_broker: bool,
) -> Result<bool, CommandError> {
    let write = |path: &str, content: &[u8]| {
        let is_secret = [KEY_PATH, BROKER_PASSWORD_PATH].contains(&path);
        if is_secret { folder.write_secret(path, content) } else { folder.write(path, content) }
    };
    let mut old_files = Vec::new();
    for (path, _) in new_files {
        old_files.push((*path, read_if_exists(Path::new(path))?));
    }
    let has_new_content =
        KnownContent(|present: &[u8]| new_files.iter().any(|(_, content)| *content == present));

    let mut restart_attempted = false;
    let write_result = new_files.iter().try_for_each(|(path, content)| write(path, content));
    let start_result = write_result.and_then(|()| files::check_web_settings(needs_broker)).and_then(|()| {
        restart_attempted = true;
        Ok(files::systemctl(&["restart"])? && files::systemctl(&["enable"])?)
    });
    let Err(error) = start_result else { return start_result };

    // Roll back. A file that did not exist before is deleted only if it still has content that we wrote.
    for (path, content) in old_files {
        match content {
            Some(content) => write(path, &content)?,
            None => drop(has_new_content.remove(path.as_ref())),
        }
    }
    if restart_attempted {
        // An error is ignored here, so that the original failure is the one that is reported.
        drop(files::systemctl(&[if Path::new(SETTINGS_PATH).exists() { "restart" } else { "stop" }]));
    }
    Err(CommandError { message: format!("{}. The previous settings were kept", error.message), ..error })
}

fn read_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    std::fs::read(path).map(Zeroizing::new).map_err(|error| io_error(path.display(), &error))
}

fn read_if_exists(path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, CommandError> {
    if path.exists() { read_file(path).map(Some) } else { Ok(None) }
}

/// Imports or generates the certificate and key that the options ask for. Returns `None` if the current
/// certificate stays.
fn new_tls_identity(options: &Options, own_names: &[String]) -> Result<Option<TlsIdentity>, CommandError> {
    if let Some(certificate) = &options.certificate {
        let key = options.key.as_ref().unwrap_or(certificate);
        let file_names = if key == certificate {
            key.display().to_string()
        } else {
            format!("{} and {}", certificate.display(), key.display())
        };
        return TlsIdentity::import(&read_file(certificate)?, &read_file(key)?)
            .map(Some)
            .map_err(|error| CommandError::usage(format!("{file_names}: {error}")));
    }

    let current_certificate = read_if_exists(Path::new(CERTIFICATE_PATH))?;
    let changes_names = !options.name.is_empty() || !options.remove_name.is_empty();
    if current_certificate.is_some() && !options.new_certificate && !changes_names {
        return Ok(None);
    }

    let mut previous_names = Vec::new();
    if let Some(pem) = current_certificate {
        match certificate::self_signed_names(&pem) {
            Some(names) => previous_names = names,
            None if options.new_certificate => {}
            None => {
                return Err(CommandError::usage(
                    "the web UI uses your own certificate. To replace it with a self-signed one, add --new-certificate",
                ));
            }
        }
    }
    let mut names: Vec<String> = Vec::new();
    for name in [own_names, &previous_names, &options.name].concat() {
        if !names.iter().chain(&options.remove_name).any(|known| known.eq_ignore_ascii_case(&name)) {
            names.push(name);
        }
    }
    TlsIdentity::self_signed(&names).map(Some).map_err(CommandError::usage)
}
