//! The process `palisade keep-drbd`, which manages all DRBD resources of a host.
//!
//! The agent connects to a shared socket to ask this process to manage a resource. The resource then gets its
//! own thread and its own socket, so that a hung disk does not delay the other resources.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use palisade_client::replication::KeepResourceRequest;

use super::DrbdReplica;
use crate::{agent_link, keeper};

/// A connection is dropped if its request does not arrive within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// When the peer is lost, each resource has about ten files open, so the usual limit of 1024 is too low.
const OPEN_FILES_LIMIT: rlim_t = 8192;

enum Event {
    /// The agent wants this resource to be managed.
    Requested(KeepResourceRequest),
    /// The thread of the resource with this name has exited.
    Finished(String),
}

/// Serves requests at `socket` until the thread of the last resource has exited.
pub(crate) fn keep_resources(socket: &Path) -> Result<(), String> {
    if let Ok((_, hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard_limit.min(OPEN_FILES_LIMIT), hard_limit);
    }

    let listener = agent_link::bind(socket)?;
    let (events, receiver) = channel();
    let requests = events.clone();
    std::thread::spawn(move || {
        for request in listener.incoming().flatten().filter_map(read_request) {
            if requests.send(Event::Requested(request)).is_err() {
                return;
            }
        }
    });
    let mut running_resources = BTreeSet::new();
    for event in receiver {
        match event {
            Event::Requested(resource) => {
                // The agent repeats its request until the resource's socket exists.
                let is_new = running_resources.insert(resource.name.clone());
                if !is_new {
                    continue;
                }
                let events = events.clone();
                std::thread::spawn(move || {
                    if let Err(error) = keep_resource(&resource) {
                        eprintln!("{error}");
                    }
                    drop(events.send(Event::Finished(resource.name)));
                });
            }
            Event::Finished(name) => {
                let was_running = running_resources.remove(&name);
                if was_running && running_resources.is_empty() {
                    break;
                }
            }
        }
    }
    agent_link::unbind(socket);
    Ok(())
}

fn read_request(stream: UnixStream) -> Option<KeepResourceRequest> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
    serde_json::from_str(&BufReader::new(stream).lines().next()?.ok()?).ok()
}

fn keep_resource(KeepResourceRequest { name, socket }: &KeepResourceRequest) -> Result<(), String> {
    let (events, receiver) = channel();
    let agent = agent_link::listen(socket, events)?;
    keeper::keep_replica(Box::new(DrbdReplica::new(name)), &format!("{name}: "), &agent, &receiver);
    drop(receiver);
    agent_link::unbind(socket);
    Ok(())
}
