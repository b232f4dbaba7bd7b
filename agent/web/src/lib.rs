//! `palisade-web`, the server for Palisade's web UI and HTTP API.
//!
//! The server shows either one cluster, by polling the local agent's socket, or a *fleet* of many clusters,
//! by subscribing to the telemetry broker. It runs without privileges, and no other part of Palisade depends
//! on it. The server only forwards *orders* (commands such as "drain this host"). The agent authorises each
//! one by checking the operator's token or signature.
//!
//! `report_source` stores the hosts' reports in `clusters`. `view`, `incidents` and `history` interpret them,
//! and `page` and `api` present the results. Each request first passes through `server` and `middleware`.

mod access;
mod api;
pub mod certificate;
mod clusters;
mod history;
mod host_load;
mod host_report;
mod incidents;
mod middleware;
mod offered_orders;
mod orders;
mod page;
pub mod printable;
mod protection;
mod records;
mod report_source;
mod request_error;
mod restore;
mod server;
mod sessions;
mod storage;
#[cfg(test)]
mod tests;
mod view;

use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use nix::unistd::{self, User};
use palisade_client::tokens;
use palisade_config::WebSettings;
use palisade_os::config_file;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::TcpListener;

use access::Authenticator;
use clusters::ClusterStore;
use orders::OrderStore;
use report_source::pacer::PollPacer;
use report_source::{ReportReader, ReportSource};
use request_error::{RequestError, RequestErrorCounts, RequestErrorKind};

/// The path of the server's settings file.
pub const SETTINGS_PATH: &str = "/etc/palisade/web/web.toml";
/// The user that the program runs as.
pub const USER: &str = "palisade-web";
/// The command-line option that only checks whether the server could start.
pub const CHECK_OPTION: &str = "--check";
/// The exit status of [`CHECK_OPTION`] if everything works except the login to the broker.
pub const EXIT_NO_BROKER: u8 = 3;
const NOT_SET_UP_MESSAGE: &str = "the web UI is not set up. Run `palisade web`";

/// The state that all requests share. Never hold two of these locks at once, or hold one across an `await`.
struct App {
    source: ReportSource,
    pacer: PollPacer,
    clusters: Mutex<ClusterStore>,
    orders: Mutex<OrderStore>,
    authenticator: Mutex<Authenticator>,
    error_counts: Mutex<RequestErrorCounts>,
}

impl App {
    fn new(source: ReportSource, token_file: PathBuf, runtime_dir: &Path) -> Arc<Self> {
        let authenticator = Mutex::new(Authenticator::new(token_file, runtime_dir));
        Arc::new(Self {
            source,
            pacer: PollPacer::default(),
            clusters: Mutex::default(),
            orders: Mutex::new(OrderStore::load(runtime_dir)),
            authenticator,
            error_counts: Mutex::default(),
        })
    }
}

/// Returns 128 random bits as hexadecimal digits.
fn random_id() -> Result<String, RequestError> {
    let mut bytes = [0; 16];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| {
        RequestErrorKind::Unavailable.with_detail("cannot get random numbers from the kernel")
    })?;
    Ok(hex::encode(bytes))
}

/// Parses a UTC time from a string that starts with `YYYYMMDDhhmmss`.
fn parse_compact_time(digits: &str) -> Option<std::time::SystemTime> {
    let [year, month, day, hour, minute, second] =
        [0..4, 4..6, 6..8, 8..10, 10..12, 12..14].map(|range| digits.get(range).unwrap_or_default());
    humantime::parse_rfc3339(&format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z")).ok()
}

/// The entry point of `palisade-web`. Serves requests until the process is terminated.
pub fn main() -> ExitCode {
    let options: Vec<_> = std::env::args_os().skip(1).collect();
    if !options.is_empty() && options != [CHECK_OPTION] {
        eprintln!(
            "palisade-web: the only option is {CHECK_OPTION}. To set up the web UI, run `palisade web`"
        );
        return ExitCode::from(2);
    }
    tracing_subscriber::fmt().without_time().with_target(false).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) if options.is_empty() => runtime.block_on(serve()),
        Ok(runtime) => runtime.block_on(check()),
        Err(error) => Err(error.to_string()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("palisade-web: {error}");
        ExitCode::FAILURE
    })
}

async fn serve() -> Result<ExitCode, String> {
    let WebSettings { listen, telemetry, .. } = load_settings()?.ok_or(NOT_SET_UP_MESSAGE)?;
    let listener = TcpListener::bind(listen).await.map_err(|error| {
        format!(
            "cannot listen on {listen}: {error}. To choose another address, run `palisade web` with --listen"
        )
    })?;
    drop_privileges()?;
    let tls = certificate::load()?;
    let (source, reader) = ReportSource::new(telemetry.as_ref(), Path::new(palisade_client::AGENT_SOCKET))?;
    // The program also runs without systemd, so a failure does not matter.
    drop(sd_notify::notify(&[sd_notify::NotifyState::Ready]));
    tracing::info!("listening on {listen}");
    let app = App::new(source, PathBuf::from(tokens::TOKENS_FILE), Path::new(storage::RUNTIME_DIR));
    tokio::select! {
        () = reader.run(Arc::clone(&app)) => {}
        () = orders::track_orders(&app) => {}
        () = server::serve(listener, tls, Arc::clone(&app)) => {}
    }
    Err("the server stopped unexpectedly".to_owned())
}

/// Checks that the server could start: reads the same files as the same user, and logs in to the broker.
async fn check() -> Result<ExitCode, String> {
    drop_privileges()?;
    let WebSettings { telemetry, .. } = load_settings()?.ok_or(NOT_SET_UP_MESSAGE)?;
    certificate::load()?;
    let (_, ReportReader::Broker(broker, _)) =
        ReportSource::new(telemetry.as_ref(), Path::new(palisade_client::AGENT_SOCKET))?
    else {
        return Ok(ExitCode::SUCCESS);
    };
    // `test_login` has its own timeout.
    let Err(error) = broker.test_login().await else { return Ok(ExitCode::SUCCESS) };
    eprintln!("palisade-web: cannot log in to the broker {}: {error}", broker.broker);
    Ok(ExitCode::from(EXIT_NO_BROKER))
}

/// Loads the settings. Returns `None` if the web UI has not been set up.
///
/// # Errors
/// The file cannot be read, or is not valid.
pub fn load_settings() -> Result<Option<WebSettings>, String> {
    if Path::new(SETTINGS_PATH).try_exists().is_ok_and(|exists| !exists) {
        return Ok(None);
    }
    let text = config_file::read_text(Path::new(SETTINGS_PATH))?;
    WebSettings::parse(&text, SETTINGS_PATH).map(Some).map_err(|error| error.to_string())
}

/// Looks up the user that the server runs as.
///
/// # Errors
/// This machine has no such user.
pub fn service_user() -> Result<User, String> {
    User::from_name(USER).ok().flatten().ok_or_else(|| {
        format!(
            "the user {USER} does not exist. The Palisade packages create it. If you installed Palisade without a package, run `useradd --system --user-group --groups palisade {USER}`"
        )
    })
}

/// Switches to the service user if the process runs as root, and disables core dumps. systemd already starts
/// the server as the service user, but another service manager may not.
fn drop_privileges() -> Result<(), String> {
    if unistd::geteuid().is_root() {
        let user = service_user()?;
        let name = CString::new(USER).map_err(|error| error.to_string())?;
        storage::create_directories(&user);
        unistd::initgroups(&name, user.gid)
            .and_then(|()| unistd::setgid(user.gid))
            .and_then(|()| unistd::setuid(user.uid))
            .map_err(|error| format!("cannot switch to the user {USER}: {error}"))?;
    }
    // This must come last, because changing the user resets the process's dumpable flag.
    palisade_os::disable_core_dumps();
    Ok(())
}
