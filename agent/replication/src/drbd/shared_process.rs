//! One process for all resources of a host. Each resource has its own thread and its own socket, so a disk that hangs delays no other one.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use palisade_client::replication::KeepResourceRequest;

use super::DrbdReplica;
use crate::{agent_link, keeper};

/// An agent that does not say what it wants within this time is gone.
const READ_LIMIT: Duration = Duration::from_secs(2);

enum Event {
    Asked(KeepResourceRequest),
    Ended(String),
}

/// Returns when the last resource has ended.
pub(crate) fn keep_resources(socket: &Path) -> Result<(), String> {
    // When the other host is lost, each resource has about ten files open. The usual limit is 1024.
    if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, most.min(8192), most);
    }
    let listener = agent_link::bind(socket)?;
    let (events, received) = channel();
    let asked = events.clone();
    std::thread::spawn(move || {
        listener.incoming().flatten().filter_map(read).try_for_each(|one| asked.send(Event::Asked(one)))
    });
    let mut kept = BTreeSet::new();
    for event in received {
        match event {
            Event::Asked(resource) if kept.insert(resource.name.clone()) => {
                let events = events.clone();
                std::thread::spawn(move || {
                    keep_one(&resource).unwrap_or_else(|why| eprintln!("{why}"));
                    drop(events.send(Event::Ended(resource.name)));
                });
            }
            // The agent asks until the socket of the resource is there.
            Event::Asked(_) => {}
            Event::Ended(name) if kept.remove(&name) && kept.is_empty() => break,
            Event::Ended(_) => {}
        }
    }
    agent_link::unbind(socket);
    Ok(())
}

fn read(stream: UnixStream) -> Option<KeepResourceRequest> {
    stream.set_read_timeout(Some(READ_LIMIT)).ok()?;
    serde_json::from_str(&BufReader::new(stream).lines().next()?.ok()?).ok()
}

fn keep_one(KeepResourceRequest { name, socket }: &KeepResourceRequest) -> Result<(), String> {
    let (events, received) = channel();
    let agent = agent_link::listen(socket, events)?;
    keeper::keep_replica(Box::new(DrbdReplica::new(name)), &format!("{name}: "), &agent, &received);
    drop(received);
    agent_link::unbind(socket);
    Ok(())
}
