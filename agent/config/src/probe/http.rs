//! The probe kind `http`, which checks that a URL answers with a 2xx status.

use core::fmt;
use std::net::{IpAddr, SocketAddr};

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// The longest path of a URL.
const URL_PATH_MAX: usize = 512;
/// The longest host name, and the longest label in it (RFC 1035, 2.3.4).
const NAME_MAX: usize = 253;
const LABEL_MAX: usize = 63;

/// Checks a URL of the form `http[s]://SERVER[:PORT]/PATH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http {
    /// Whether the URL begins with `https`.
    pub is_tls: bool,
    /// The server to connect to.
    pub server: HttpServer,
    /// The path of the request, from the first slash.
    pub path: String,
}

/// The server of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpServer {
    /// A numeric address.
    Address(SocketAddr),
    /// A host name in lower case, and a port.
    Name(String, u16),
}

impl fmt::Display for HttpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl Http {
    /// Returns the value of the `Host` header. As in a browser, the default port is omitted after a host
    /// name.
    #[must_use]
    pub fn authority(&self) -> String {
        match &self.server {
            HttpServer::Name(name, port) if *port == default_port(self.is_tls) => name.clone(),
            HttpServer::Name(..) | HttpServer::Address(_) => self.server.to_string(),
        }
    }

    /// Returns the server's address if a request needs neither DNS nor TLS.
    #[must_use]
    pub fn plain_address(&self) -> Option<SocketAddr> {
        match self.server {
            HttpServer::Address(address) if !self.is_tls => Some(address),
            HttpServer::Address(_) | HttpServer::Name(..) => None,
        }
    }
}

impl ProbeDefinition for Http {
    const NAME: &'static str = "http";
    const CHECK_SETTING: Option<&'static str> = Some("url");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("url", "http:// or https:// URL", "\"http://127.0.0.1:8080/healthz\"")
            .with_description("must return a 2xx status. The certificate is not checked")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let url: SpannedText = context.required_setting("url")?;
        parse_url(url.get_ref()).ok_or_else(|| {
            let written = url.get_ref().trim();
            let message = format!("`{}` is not a valid URL for a probe", printable(written));
            let (scheme, rest) = written.split_once("://").unwrap_or(("http", written));
            let corrected = format!("{}://{rest}", scheme.to_ascii_lowercase());
            let help = if parse_url(&corrected).is_some() {
                format!("write \"{}\"", printable(&corrected))
            } else {
                "write a URL such as \"http://127.0.0.1:8080/healthz\", without user or password".to_owned()
            };
            context.error(url.span(), message, help)
        })
    }

    fn digest_text(&self) -> String {
        let Self { is_tls, server, path } = self;
        let name = if *is_tls { "Https" } else { "Http" };
        format!("{name}(HttpProbe {{ address: {server}, path: {} }})", digest::format_string(path))
    }
}

fn default_port(is_tls: bool) -> u16 {
    if is_tls { 443 } else { 80 }
}

fn parse_url(url: &str) -> Option<Http> {
    let (is_tls, rest) = match url.split_once("://")? {
        ("http", rest) => (false, rest),
        ("https", rest) => (true, rest),
        _ => return None,
    };
    let (authority, path) = rest.split_at_checked(rest.find('/').unwrap_or(rest.len()))?;
    let path = if path.is_empty() { "/" } else { path };
    if path.len() > URL_PATH_MAX || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    Some(Http { is_tls, server: parse_server(authority, default_port(is_tls))?, path: path.to_owned() })
}

fn parse_server(authority: &str, default_port: u16) -> Option<HttpServer> {
    let without_port =
        || authority.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| (ip, default_port).into());
    if let Ok(address) = authority.parse().or_else(|_| without_port()) {
        return Some(HttpServer::Address(address));
    }

    let (name, port) = match authority.split_once(':') {
        Some((name, port)) => (name, port.parse().ok().filter(|port| *port > 0)?),
        None => (authority, default_port),
    };
    let is_valid_label = |label: &str| {
        (1..=LABEL_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let mut labels = name.strip_suffix('.').unwrap_or(name).rsplit('.');
    // A name whose last label is numeric is a mistyped IP address, such as `10.0.0.300`.
    let is_valid_name =
        labels.clone().all(is_valid_label) && !labels.next()?.bytes().all(|byte| byte.is_ascii_digit());
    if !is_valid_name || name.len() > NAME_MAX {
        return None;
    }
    Some(HttpServer::Name(name.to_ascii_lowercase(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_server_is_parsed_as_host_name_or_ip_address() {
        for (url, server, authority) in [
            ("https://Shop.example.org/x", "shop.example.org:443", "shop.example.org"),
            ("http://localhost:8080", "localhost:8080", "localhost:8080"),
            ("http://shop.lan.:443/", "shop.lan.:443", "shop.lan.:443"),
            ("https://10.0.0.50", "10.0.0.50:443", "10.0.0.50:443"),
            ("https://[fd00::1]:8443/", "[fd00::1]:8443", "[fd00::1]:8443"),
        ] {
            let http = parse_url(url).unwrap();
            assert_eq!((http.server.to_string().as_str(), http.authority().as_str()), (server, authority));
        }
        for server in
            ["", "10.0.0", "10.0.0.300", "u:p@shop", "shop:0", "shop:x", "a..b", "-a", "sh op", "shop?x"]
        {
            assert_eq!(parse_url(&format!("https://{server}/")), None, "{server}");
        }
        assert_eq!(parse_url("ftp://shop/"), None);
    }
}
