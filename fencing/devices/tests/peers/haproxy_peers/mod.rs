//! Runs a real HAProxy with two backend servers, `b` and `c`, for the tests of the HAProxy driver. Server `c`
//! starts out disabled.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test helpers may panic"
)]

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use palisade_config::DeviceKind;
use palisade_devices::haproxy::HaProxyDriver;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::time::Instant;

use crate::configured::configured;

pub const DEADLINE: Duration = Duration::from_secs(20);
pub const HOST_B: &str = "127.0.0.2";
pub const HOST_C: &str = "127.0.0.3";

/// A running HAProxy. The process is killed when this value is dropped.
pub struct Balancer {
    child: Child,
    pub dir: TempDir,
    /// The address of a runtime API socket with the level `operator`, which may not change a server's state.
    pub operator: SocketAddr,
    /// The address of the frontend for the backend `web`.
    pub clients: SocketAddr,
    /// The address of the frontend for the backend `stuck`. That backend allows one session at a time and
    /// keeps each client on the same server, so a second connection has to wait in the server's queue.
    pub queue: SocketAddr,
}

impl Drop for Balancer {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Balancer {
    /// Returns the path of the runtime API socket with the level `admin`.
    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("api")
    }

    pub fn device(&self, server: &str, address: &str) -> HaProxyDriver {
        device(self.socket().display(), server, address)
    }

    /// Connects to the backend `web`, and returns the connection and the one-byte name of the server that has
    /// accepted it.
    pub async fn client(&self) -> (TcpStream, u8) {
        Self::client_at(self.clients).await
    }

    pub async fn client_at(address: SocketAddr) -> (TcpStream, u8) {
        let mut client = TcpStream::connect(address).await.unwrap();
        let name = client.read_u8().await.unwrap();
        (client, name)
    }

    /// Runs a runtime API command without the driver, and asserts that it succeeds.
    pub async fn execute(&self, command: &str) {
        assert_eq!(self.query(command).await, "\n", "{command}");
    }

    /// Sends a runtime API command, and returns the response.
    pub async fn query(&self, command: &str) -> String {
        let mut socket = UnixStream::connect(self.socket()).await.unwrap();
        socket.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        response
    }
}

/// Starts a backend server that sends its one-byte name to each client, and then echoes the client's data.
pub async fn start_server(address: &str, name: u8) -> SocketAddr {
    let listener = TcpListener::bind((address, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = stream.split();
                drop(writer.write_u8(name).await);
                drop(tokio::io::copy(&mut reader, &mut writer).await);
            });
        }
    });
    address
}

pub async fn free_port() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

pub async fn start_balancer() -> Balancer {
    let server_b = start_server(HOST_B, b'b').await;
    let server_c = start_server(HOST_C, b'c').await;
    // If another HAProxy already listens on a port, HAProxy shares that port instead of failing. To avoid
    // collisions, each test process uses its own loopback address, and binds all three ports at once so that
    // they differ.
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let [operator, clients, queue] = [(); 3]
        .map(|()| std::net::TcpListener::bind((Ipv4Addr::new(127, 1, high, low), 0)).unwrap())
        .map(|listener| listener.local_addr().unwrap());
    let dir = TempDir::new().unwrap();
    let path = dir.path().display();
    let config = format!(
        "global\n stats socket {path}/api level admin\n stats socket ipv4@{operator} level operator\n\
         defaults\n mode tcp\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n\
         frontend all\n bind {clients}\n default_backend web\n\
         backend web\n balance first\n server b {server_b}\n server c {server_c} disabled\n\
         frontend queue\n bind {queue}\n default_backend stuck\n\
         backend stuck\n stick-table type ip size 10 expire 1m\n stick on src\n server b {server_b} maxconn 1\n"
    );
    std::fs::write(dir.path().join("haproxy.cfg"), config).unwrap();
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    haproxy
        .arg("-db")
        .arg("-f")
        .arg(dir.path().join("haproxy.cfg"))
        .stdin(Stdio::null())
        .stderr(Stdio::null());
    let child = haproxy.spawn().expect("cannot run haproxy: install the package haproxy");
    let mut balancer = Balancer { child, dir, operator, clients, queue };
    let deadline = Instant::now() + DEADLINE;
    while UnixStream::connect(balancer.socket()).await.is_err() {
        assert_eq!(balancer.child.try_wait().unwrap(), None, "haproxy exited during startup");
        assert!(Instant::now() < deadline, "haproxy did not start in time");
        tokio::task::yield_now().await;
    }
    balancer
}

/// Returns a driver for `server` in the backend `web`. `address` is the address that the server is expected
/// to have.
pub fn device(socket: impl Display, server: &str, address: &str) -> HaProxyDriver {
    device_for_backend("web", socket, server, address)
}

pub fn device_for_backend(backend: &str, socket: impl Display, server: &str, address: &str) -> HaProxyDriver {
    let settings = format!(
        "socket = \"{socket}\"\nbackend = \"{backend}\"\nserver = \"{server}\"\nserver_address = \"{address}\""
    );
    let DeviceKind::HaProxy(settings) = configured("haproxy", &settings) else { unreachable!() };
    HaProxyDriver::new(settings)
}
