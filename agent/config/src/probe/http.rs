//! `http`: an HTTP resource answers with 2xx.

use std::net::{IpAddr, SocketAddr};

use super::{At, ConfigError, Kind, Setting, digest};
use crate::source::{Text, shown};

/// The longest path of a URL.
const URL_PATH_MAX: usize = 512;

/// `http://ADDRESS[:PORT]/PATH`, with a numeric address, answers with 2xx.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http {
    /// Where.
    pub address: SocketAddr,
    /// The path of the request, from the first slash.
    pub path: String,
}

impl Kind for Http {
    const NAME: &'static str = "http";
    const CHECK: Option<&'static str> = Some("url");
    const SETTINGS: &'static [Setting] =
        &[Setting::needed("url", "http:// URL", "\"http://127.0.0.1:8080/healthz\"")
            .means("the URL that must answer with a status of 2xx")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let url: Text = at.needed("url")?;
        read(url.get_ref()).ok_or_else(|| {
            let written = url.get_ref().trim();
            let what = format!("`{}` is not a valid URL for a probe", shown(written));
            let (scheme, rest) = written.split_once("://").unwrap_or(("http", written));
            let plain = format!("http://{rest}");
            let help = if scheme.eq_ignore_ascii_case("https") {
                "a probe cannot use https. Write an http:// URL of the service, or use `tcp` to see whether its port accepts connections, or `command` with a program such as curl".to_owned()
            } else if scheme.eq_ignore_ascii_case("http") && read(&plain).is_some() {
                format!("write \"{}\"", shown(&plain))
            } else {
                "write a URL such as \"http://127.0.0.1:8080/healthz\", with a numeric address and without user or password".to_owned()
            };
            at.error(url.span(), what, help)
        })
    }

    fn digest(&self) -> String {
        let Self { address, path } = self;
        format!("Http(HttpProbe {{ address: {address}, path: {} }})", digest::text(path))
    }
}

fn read(url: &str) -> Option<Http> {
    let rest = url.strip_prefix("http://")?;
    let (authority, path) = rest.split_at_checked(rest.find('/').unwrap_or(rest.len()))?;
    let path = if path.is_empty() { "/" } else { path };
    let address = authority
        .parse()
        .or_else(|_| authority.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| (ip, 80).into()));
    let is_sound = path.len() <= URL_PATH_MAX && path.bytes().all(|byte| byte.is_ascii_graphic());
    is_sound.then_some(Http { address: address.ok()?, path: path.to_owned() })
}
