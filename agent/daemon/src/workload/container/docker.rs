//! Docker, through the API on its socket. A request costs far less than a run of the `docker` command.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part::{Compose, ContainerEngine, ContainerSet};
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::super::parts::join_all;
use super::super::{ObservedState, STATUS_TIMEOUT};
use super::engine::{ContainerClient, ContainerEngineError, whole_seconds};
use super::inspection::Container;

pub(super) const SOCKET: &str = "/run/docker.sock";
/// This folder exists if the daemon has run since the host has booted.
const RUN_DIR: &str = "/run/docker";
/// The places of the daemon. The `docker` command proves nothing, because Podman can provide it too.
const DAEMONS: [&str; 4] =
    ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd", "/snap/docker"];
/// The description of a container has about 10 kB.
const RESPONSE_MAX: u64 = 1 << 20;

const NOT_MODIFIED: u16 = 304;
const NOT_FOUND: u16 = 404;

pub(super) struct DockerClient {
    pub(super) container_set: ContainerSet,
}

pub(super) fn is_installed() -> bool {
    Path::new(RUN_DIR).exists() || DAEMONS.iter().any(|path| Path::new(path).exists())
}

#[async_trait]
impl ContainerClient for DockerClient {
    fn state_if_not_installed(&self) -> Option<ObservedState> {
        if is_installed() { None } else { Some(ObservedState::Stopped) }
    }

    /// Docker holds the lock of a container while it starts it, and `inspect` waits for that lock. So no start is under way with a container
    /// that reads as stopped.
    async fn containers(&self, limit: Duration) -> Result<Vec<Container>, ContainerEngineError> {
        within(limit, async {
            match &self.container_set {
                ContainerSet::Single(_, name) => {
                    // Docker also finds a container whose id begins with this name.
                    Ok(inspect(name).await?.into_iter().filter(|found| found.name == *name).collect())
                }
                ContainerSet::Project(compose) => {
                    let mut containers = Vec::new();
                    for id in list(&compose.project).await? {
                        containers.extend(inspect(&id).await?);
                    }
                    Ok(containers)
                }
            }
        })
        .await
    }

    async fn start(&self, container: &Container, limit: Duration) -> Result<(), ContainerEngineError> {
        let path = format!("/containers/{}/start", container.id);
        within(limit, request("POST", &path, "")).await?.success("start", &container.name).map(drop)
    }

    async fn stop(
        &self,
        containers: &[&Container],
        grace: Option<Duration>,
        limit: Duration,
    ) -> Result<(), ContainerEngineError> {
        let query = grace.map(|grace| format!("?t={}", whole_seconds(grace))).unwrap_or_default();
        let stops = containers.iter().map(|container| stop(container, &query)).collect::<Vec<_>>();
        within(limit, async { join_all(stops.into_iter()).await.into_iter().collect() }).await
    }

    async fn can_change_restart_policy(&self) -> Result<bool, ContainerEngineError> {
        Ok(true)
    }

    async fn remove_restart_policy(&self, container: &Container) -> Result<(), ContainerEngineError> {
        let path = format!("/containers/{}/update", container.id);
        let response =
            within(STATUS_TIMEOUT, request("POST", &path, r#"{"RestartPolicy":{"Name":"no"}}"#)).await?;
        if response.status == NOT_FOUND {
            return Ok(());
        }
        response.success("update", &container.name).map(drop)
    }
}

async fn list(project: &str) -> Result<Vec<String>, ContainerEngineError> {
    #[derive(Deserialize)]
    struct Entry {
        #[serde(rename = "Id")]
        id: String,
    }
    // The filter is {"label":["LABEL=PROJECT"]}. No character of a project's name needs an escape.
    let path = format!(
        "/containers/json?all=1&filters=%7B%22label%22:%5B%22{}%3D{project}%22%5D%7D",
        Compose::PROJECT_LABEL
    );
    let body = request("GET", &path, "").await?.success("list", project)?;
    let entries: Vec<Entry> = serde_json::from_str(&body).map_err(|error| {
        ContainerEngineError::Failed(format!("Docker's list of containers cannot be read: {error}"))
    })?;
    Ok(entries.into_iter().map(|entry| entry.id).collect())
}

/// Returns `None` if there is no such container.
async fn inspect(name_or_id: &str) -> Result<Option<Container>, ContainerEngineError> {
    let response = request("GET", &format!("/containers/{name_or_id}/json"), "").await?;
    if response.status == NOT_FOUND {
        return Ok(None);
    }
    let body = response.success("inspect", name_or_id)?;
    Container::parse(ContainerEngine::Docker, &body).map(Some).map_err(ContainerEngineError::Failed)
}

async fn stop(container: &Container, query: &str) -> Result<(), ContainerEngineError> {
    let response = request("POST", &format!("/containers/{}/stop{query}", container.id), "").await?;
    if response.status == NOT_FOUND {
        return Ok(());
    }
    response.success("stop", &container.name).map(drop)
}

struct Response {
    status: u16,
    body: String,
}

impl Response {
    fn success(self, action: &str, subject: &str) -> Result<String, ContainerEngineError> {
        #[derive(Deserialize)]
        struct Refusal {
            message: String,
        }
        if (200..300).contains(&self.status) || self.status == NOT_MODIFIED {
            return Ok(self.body);
        }
        let reason = serde_json::from_str::<Refusal>(&self.body).map_or(self.body, |refusal| refusal.message);
        Err(ContainerEngineError::Failed(format!(
            "docker {action} {subject}: status {}: {}",
            self.status,
            reason.trim()
        )))
    }
}

/// With HTTP/1.0, the body of the response has no chunks and ends with the connection. Without a version in its path, a request uses the
/// daemon's own version of the API.
async fn request(method: &str, path: &str, body: &str) -> Result<Response, ContainerEngineError> {
    let failed = |error| ContainerEngineError::Failed(format!("Docker does not answer at {SOCKET}: {error}"));
    let mut stream = UnixStream::connect(SOCKET).await.map_err(|error| {
        if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) {
            ContainerEngineError::DaemonNotRunning(
                "Docker is not running. Run `systemctl enable --now docker`".to_owned(),
            )
        } else {
            failed(error)
        }
    })?;
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.map_err(failed)?;
    let mut text = String::new();
    stream.take(RESPONSE_MAX).read_to_string(&mut text).await.map_err(failed)?;
    let parse = || {
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some(Response { status: head.split(' ').nth(1)?.parse().ok()?, body: body.to_owned() })
    };
    parse().ok_or_else(|| {
        ContainerEngineError::Failed("Docker has closed the connection without an answer".to_owned())
    })
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, ContainerEngineError>>,
) -> Result<T, ContainerEngineError> {
    let late = || {
        ContainerEngineError::Failed(
            "Docker does not answer in time. See `systemctl status docker`".to_owned(),
        )
    };
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(late()))
}
