//! Builds the links between pages.
//!
//! All links are relative, because a reverse proxy may serve the web UI under a path prefix that this server
//! does not know.

use axum::http::{Method, Uri};

/// The location of the page that a browser has requested.
#[derive(Clone)]
pub(crate) struct PageAddress {
    /// The relative path from this page to the start page, such as `../`.
    root: String,
    /// The path to redirect to after a login. Always starts with a slash.
    pub(super) path_after_login: String,
}

impl PageAddress {
    pub(crate) fn from_request(method: &Method, uri: &Uri) -> Self {
        let depth = uri.path().matches('/').count().saturating_sub(1);
        let requested_path = if uri.path() == "/login" {
            let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
            query.find(|(name, _)| name == "next").map(|(_, value)| value.into_owned())
        } else if method == Method::GET {
            uri.path_and_query().map(ToString::to_string)
        } else {
            None
        };
        Self {
            root: if depth == 0 { "./".to_owned() } else { "../".repeat(depth) },
            path_after_login: requested_path
                .filter(|path| is_safe_redirect_target(path))
                .unwrap_or_else(|| "/".to_owned()),
        }
    }

    /// Returns the relative URL of `path`, which starts with a slash. The URL never points to another server.
    pub(super) fn link_to(&self, path: &str) -> String {
        format!("{}{}", self.root, path.trim_start_matches('/'))
    }
}

/// Whether `path` is valid in a `Location` header, and cannot lead outside of a reverse proxy's path prefix.
fn is_safe_redirect_target(path: &str) -> bool {
    path.starts_with('/')
        && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
        && !path.contains("..")
}

/// Encodes a name for use in a URL's path or query.
pub(super) fn url_encode(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes()).collect()
}
