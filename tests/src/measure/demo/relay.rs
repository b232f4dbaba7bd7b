//! Forwards TCP connections from this machine's loopback interface to that of a lab host. This lets a browser
//! reach the web UI without any change to this machine's routes or interfaces.

use std::fs::File;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::{io, thread};

use nix::sched::{CloneFlags, setns};

use crate::lab::error::{Context, Result};

/// Forwards connections until this process exits. Returns the listening port, which differs from
/// `wanted_port` if that port is taken.
pub(super) fn open(wanted_port: u16, netns: &str, host_port: u16) -> Result<u16> {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = listen(wanted_port).or_else(|_| listen(0)).context("a port on localhost")?;
    let port = listener.local_addr().context("a port on localhost")?.port();
    let netns = File::open(format!("/run/netns/{netns}")).context(netns)?;
    thread::spawn(move || {
        // Only this thread and its children enter the host's network namespace. The listener stays in the
        // namespace in which it was created.
        if let Err(error) = setns(netns, CloneFlags::CLONE_NEWNET) {
            return eprintln!("lab: port {port} cannot be passed on: {error}");
        }
        for browser in listener.incoming().flatten() {
            // If the host is off, the browser sees a closed connection.
            thread::spawn(move || forward(&browser, host_port));
        }
    });
    Ok(port)
}

fn forward(browser: &TcpStream, host_port: u16) -> io::Result<()> {
    let host = TcpStream::connect((Ipv4Addr::LOCALHOST, host_port))?;
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let copied = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
        copied.and(to.shutdown(Shutdown::Both))
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(browser, &host));
        copy(&host, browser)
    })
}
