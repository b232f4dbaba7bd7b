//! Links between the pages. All of them are relative, because a proxy may serve the page under a path that this server never sees.

use axum::http::{Method, Uri};

/// The address that a browser has asked for.
#[derive(Clone)]
pub(crate) struct PageAddress {
    /// The way from there to the first page.
    root: String,
    /// The page to which a login leads. It begins with a slash.
    pub(super) path_after_login: String,
}

impl PageAddress {
    pub(crate) fn from_request(method: &Method, uri: &Uri) -> Self {
        let depth = uri.path().matches('/').count().saturating_sub(1);
        let wanted = match uri.path() {
            "/login" => {
                let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
                query.find_map(|(name, value)| (name == "next").then(|| value.into_owned()))
            }
            _ => uri.path_and_query().filter(|_| method == Method::GET).map(ToString::to_string),
        };
        // It becomes a header, and must not leave the path of a proxy.
        let is_own = |path: &String| {
            path.starts_with('/')
                && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
                && !path.contains("..")
        };
        Self {
            root: if depth == 0 { "./".to_owned() } else { "../".repeat(depth) },
            path_after_login: wanted.filter(is_own).unwrap_or_else(|| "/".to_owned()),
        }
    }

    /// A link to `path`, which begins with a slash. It never names another server.
    pub(super) fn link_to(&self, path: &str) -> String {
        format!("{}{}", self.root, path.trim_start_matches('/'))
    }
}

/// A name as a part of a path or a query.
pub(super) fn url_encode(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes()).collect()
}
