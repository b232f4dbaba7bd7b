//! The program `palisade-web`: the page and the HTTP API, for one cluster by the agent's socket, or for many by the telemetry broker.
//!
//! It runs without privileges, and no other program waits for it. It cannot give an order by itself: the agent checks the operator's token or
//! signature again.
//!
//! A `report_source` puts what hosts report into `clusters`. `view`, `incidents` and `history` say what that means, and `page` and `api` show it. Each request
//! passes `server` and `middleware` first.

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

/// The settings.
pub const SETTINGS_PATH: &str = "/etc/palisade/web/web.toml";
/// The user that the program runs as.
pub const USER: &str = "palisade-web";
/// The option with which the program only finds out whether it could serve.
pub const CHECK_OPTION: &str = "--check";
/// Its exit status if only the login to the broker has failed.
pub const EXIT_NO_BROKER: u8 = 3;
const NOT_SET_UP: &str = "the web UI is not set up. Run `palisade web`";

/// The data that all requests share. No lock is held while another one is taken, or while a task waits.
struct App {
    source: ReportSource,
    pacer: PollPacer,
    clusters: Mutex<ClusterStore>,
    orders: Mutex<OrderStore>,
    authenticator: Mutex<Authenticator>,
    error_counts: Mutex<RequestErrorCounts>,
}

impl App {
    fn new(source: ReportSource, tokens: PathBuf, kept: &Path) -> Arc<Self> {
        let access = Mutex::new(Authenticator::new(tokens, kept));
        Arc::new(Self {
            source,
            pacer: PollPacer::default(),
            clusters: Mutex::default(),
            orders: Mutex::new(OrderStore::load(kept)),
            authenticator: access,
            error_counts: Mutex::default(),
        })
    }
}

/// 128 random bits, as hexadecimal digits.
fn random_id() -> Result<String, RequestError> {
    let mut bytes = [0; 16];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| RequestErrorKind::Unavailable.with_detail("the kernel gives no random numbers"))?;
    Ok(hex::encode(bytes))
}

/// The time in UTC that begins with the digits `YYYYMMDDhhmmss`.
fn parse_compact_time(digits: &str) -> Option<std::time::SystemTime> {
    let [year, month, day, hour, minute, second] =
        [0..4, 4..6, 6..8, 8..10, 10..12, 12..14].map(|part| digits.get(part).unwrap_or_default());
    humantime::parse_rfc3339(&format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z")).ok()
}

/// Serves until the process is ended.
#[must_use]
pub fn main() -> ExitCode {
    let options: Vec<_> = std::env::args_os().skip(1).collect();
    if !options.is_empty() && options != [CHECK_OPTION] {
        eprintln!(
            "palisade-web: the only option is {CHECK_OPTION}. To set the web UI up, run `palisade web`"
        );
        return ExitCode::from(2);
    }
    tracing_subscriber::fmt().without_time().with_target(false).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(|error| error.to_string()).and_then(|runtime| match options.is_empty() {
        true => runtime.block_on(serve()),
        false => runtime.block_on(check()),
    });
    ended.unwrap_or_else(|why| {
        eprintln!("palisade-web: {why}");
        ExitCode::FAILURE
    })
}

async fn serve() -> Result<ExitCode, String> {
    let WebSettings { listen, telemetry, .. } = load_settings()?.ok_or(NOT_SET_UP)?;
    let listener = TcpListener::bind(listen).await.map_err(|error| {
        format!(
            "cannot listen on {listen}: {error}. To choose another address, run `palisade web` with --listen"
        )
    })?;
    give_up_root()?;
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
    Err("the server has ended unexpectedly".to_owned())
}

/// Reads all that a start reads, as the same user, and logs in to the broker.
async fn check() -> Result<ExitCode, String> {
    give_up_root()?;
    let WebSettings { telemetry, .. } = load_settings()?.ok_or(NOT_SET_UP)?;
    certificate::load()?;
    let (_, ReportReader::Broker(broker, _)) =
        ReportSource::new(telemetry.as_ref(), Path::new(palisade_client::AGENT_SOCKET))?
    else {
        return Ok(ExitCode::SUCCESS);
    };
    // The connection has a time limit of its own.
    let Err(why) = broker.test_login().await else { return Ok(ExitCode::SUCCESS) };
    eprintln!("palisade-web: cannot log in to the broker {}: {why}", broker.broker);
    Ok(ExitCode::from(EXIT_NO_BROKER))
}

/// The settings. `None`: the page is not set up.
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

/// The user that the program runs as.
///
/// # Errors
/// This machine has no such user.
pub fn service_user() -> Result<User, String> {
    User::from_name(USER).ok().flatten().ok_or_else(|| {
        format!(
            "the user {USER} does not exist. The packages of Palisade create it. Without a package, run `useradd --system --user-group --groups palisade {USER}`"
        )
    })
}

/// The unit starts the program as its user. Another service manager may start it as root.
fn give_up_root() -> Result<(), String> {
    if unistd::geteuid().is_root() {
        let user = service_user()?;
        let name = CString::new(USER).map_err(|error| error.to_string())?;
        storage::create_folders(&user);
        unistd::initgroups(&name, user.gid)
            .and_then(|()| unistd::setgid(user.gid))
            .and_then(|()| unistd::setuid(user.uid))
            .map_err(|error| format!("cannot become the user {USER}: {error}"))?;
    }
    // A change of the user resets this.
    palisade_os::disable_core_dumps();
    Ok(())
}
