//! A virtual network for testing the drivers that isolate a host by running commands over SSH.
//!
//! The network consists of namespaces, so the machine's own network is never touched. The *gateway* runs a
//! real sshd and enforces the isolation. The *victim* is the host to isolate. The *remote* host can be
//! reached only through the gateway. The test itself runs in a fourth namespace, from which it logs in to the
//! gateway.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers may panic")]

pub mod points;

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns, unshare};
use palisade_devices::FenceDriver as _;
use palisade_devices::ssh::{BlockDriver, HostBlocker};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tempfile::TempDir;

pub const DEADLINE: Duration = Duration::from_secs(20);
/// A packet that has not arrived within this time counts as blocked. Delivery normally takes less than a
/// millisecond.
pub const BLOCKED_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for a packet that should arrive. TCP backs off exponentially while a connection is
/// blocked, so a retransmission can take a long time.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
pub const SSHD_ADDRESS: &str = "10.9.0.2:2222";

/// A child process that is killed when this value is dropped.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// A network and mount namespace, which an idle process keeps alive until this value is dropped.
pub struct Namespace(ChildGuard);

impl Namespace {
    /// Creates a namespace in which `/run`, `/sys/kernel` and `/usr/local/sbin` are new and writable.
    fn new() -> Self {
        let mut holder = Command::new("unshare");
        let script = "for place in /run /sys/kernel /usr/local/sbin; do mount -t tmpfs tmpfs $place; done
                      mkdir /run/sshd; ip link set lo up; echo up; exec cat";
        holder.args(["--net", "--mount", "sh", "-ec", script]);
        let holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut holder = ChildGuard(holder.expect("cannot run unshare: install util-linux"));
        let mut up = [0; 3];
        holder
            .0
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut up)
            .expect("cannot create a namespace: run this as root");
        Self(holder)
    }

    /// Returns the ID of the idle process, by which `nsenter` and `ip` refer to the namespace.
    fn id(&self) -> String {
        self.0.0.id().to_string()
    }

    /// Runs `work` on a thread that has joined the network namespace.
    pub fn run_inside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let namespace = File::open(format!("/proc/{}/ns/net", self.id())).unwrap();
        let thread = std::thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap()
    }

    /// Runs a shell script in the namespace, asserts that it succeeds, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.id(), "sh", "-ec", script]);
        let output = command.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "{script}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a program in the namespace.
    pub fn spawn_inside(&self, program: &str, arguments: &[&str]) -> ChildGuard {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.id(), program]).args(arguments);
        ChildGuard(command.stdin(Stdio::null()).spawn().unwrap_or_else(|error| panic!("{program}: {error}")))
    }
}

fn run_locally(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

/// The complete test network.
pub struct Lab {
    /// The directory with the SSH keys and the configuration of sshd.
    pub dir: TempDir,
    /// The gateway has 10.9.0.2 towards the test, 10.0.0.1 and fd00::1 towards the victim, and 10.1.0.1 and
    /// fd01::1 towards the remote host.
    pub gateway: Namespace,
    /// The victim has 10.0.0.2 and fd00::2. A third address, 10.0.0.3, represents a neighbouring host that
    /// must not be affected.
    pub victim: Namespace,
    /// The remote host has 10.1.0.2 and fd01::2.
    pub remote: Namespace,
    _sshd: ChildGuard,
}

impl Lab {
    /// Moves the calling thread into a new network namespace, and builds the network around it.
    pub fn new() -> Self {
        Self::with_sshd_settings("")
    }

    /// Like [`Self::new`], but appends `settings` to the configuration of sshd.
    pub fn with_sshd_settings(settings: &str) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("run this as root");
        let gateway = Namespace::new();
        let victim = Namespace::new();
        let remote = Namespace::new();
        run_locally(&format!(
            "ip link set lo up; ip link add way type veth peer name way netns {gateway}; ip addr add 10.9.0.1/24 dev way; ip link set way up",
            gateway = gateway.id()
        ));
        gateway.sh(&format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
             ip link add victim type veth peer name eth0 netns {}; ip link add behind type veth peer name eth0 netns {}
             for link in way victim behind; do ip link set $link up; done
             ip addr add 10.9.0.2/24 dev way; ip addr add 10.0.0.1/24 dev victim; ip addr add 10.1.0.1/24 dev behind
             ip addr add fd00::1/64 dev victim nodad; ip addr add fd01::1/64 dev behind nodad",
            victim.id(),
            remote.id()
        ));
        victim.sh(
            "ip link set eth0 up; ip addr add 10.0.0.2/24 dev eth0; ip addr add 10.0.0.3/24 dev eth0
             ip addr add fd00::2/64 dev eth0 nodad; ip route add default via 10.0.0.1; ip route add default via fd00::1",
        );
        remote.sh(
            "ip link set eth0 up; ip addr add 10.1.0.2/24 dev eth0; ip addr add fd01::2/64 dev eth0 nodad
             ip route add default via 10.1.0.1; ip route add default via fd01::1",
        );
        let dir = TempDir::new().unwrap();
        let path = dir.path().display();
        for key in ["host_key", "other_host_key", "id", "other_id"] {
            run_locally(&format!("ssh-keygen -q -t ed25519 -N '' -C '' -f {path}/{key}"));
        }
        let write_known_host = |file: &str, key: &str| {
            let key = fs::read_to_string(dir.path().join(format!("{key}.pub"))).unwrap();
            fs::write(dir.path().join(file), format!("[10.9.0.2]:2222 {key}")).unwrap();
        };
        write_known_host("known_hosts", "host_key");
        write_known_host("other_known_hosts", "other_host_key");
        fs::write(dir.path().join("empty_known_hosts"), "").unwrap();
        fs::copy(dir.path().join("id.pub"), dir.path().join("authorized_keys")).unwrap();
        // Root gets a separate home directory, because running this machine's `.bashrc` could exceed the
        // deadline of a command. The fastest key exchange is selected, because the tests log in hundreds of
        // times.
        let config = format!(
            "ListenAddress {SSHD_ADDRESS}\nHostKey {path}/host_key\nAuthorizedKeysFile {path}/authorized_keys\nStrictModes no\n\
             PidFile none\nUsePAM no\nPermitRootLogin prohibit-password\nPrintMotd no\nLogLevel QUIET\n\
             SetEnv HOME={path}\nKexAlgorithms curve25519-sha256\n{settings}\n"
        );
        fs::write(dir.path().join("sshd_config"), config).unwrap();
        let mut sshd =
            gateway.spawn_inside("/usr/sbin/sshd", &["-D", "-e", "-f", &format!("{path}/sshd_config")]);
        wait_until_listening(SSHD_ADDRESS.parse().unwrap(), &mut sshd);
        Self { dir, gateway, victim, remote, _sshd: sshd }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the lines of `cluster.toml` for logging in to the gateway.
    pub fn ssh_settings(&self) -> String {
        self.ssh_settings_with("id", "known_hosts")
    }

    pub fn ssh_settings_with(&self, identity: &str, known_hosts: &str) -> String {
        self.ssh_settings_at(SSHD_ADDRESS.parse().unwrap(), identity, known_hosts)
    }

    pub fn ssh_settings_at(&self, address: SocketAddr, identity: &str, known_hosts: &str) -> String {
        login_settings(address, &self.path(identity), &self.path(known_hosts))
    }
}

/// Returns the lines of `cluster.toml` for logging in as root at `address`.
pub fn login_settings(address: SocketAddr, identity: &Path, known_hosts: &Path) -> String {
    let identity = identity.display();
    let known_hosts = known_hosts.display();
    format!("ssh = \"root@{address}\"\nidentity = \"{identity}\"\nknown_hosts = \"{known_hosts}\"")
}

/// Waits until `server` accepts connections at `address`, and panics if it exits first.
fn wait_until_listening(address: SocketAddr, server: &mut ChildGuard) {
    let deadline = Instant::now() + DEADLINE;
    while TcpStream::connect(address).is_err() {
        if let Some(status) = server.0.try_wait().unwrap() {
            panic!("the server exited with {status}; this test needs root and the package openssh-server");
        }
        assert!(Instant::now() < deadline, "nothing is listening at {address}");
        std::thread::yield_now();
    }
}

pub async fn run<B: HostBlocker>(
    device: &mut BlockDriver<B>,
    command: DeviceCommand,
) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (tokio::time::Instant::now() + DEADLINE).into()).await
}

pub async fn read_state<B: HostBlocker>(device: &mut BlockDriver<B>) -> DeviceReading {
    match run(device, DeviceCommand::Read).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other @ (Ok(_) | Err(_)) => panic!("{other:?}"),
    }
}

/// Both ends of a TCP connection that the victim has opened.
pub struct TcpFlow {
    pub client: TcpStream,
    pub server: TcpStream,
}

impl TcpFlow {
    /// Connects from the victim's address `from` to a new listener at `to` in `server_namespace`.
    pub fn new(lab: &Lab, from: &str, server_namespace: &Namespace, to: &str) -> Self {
        let from: SocketAddr = from.parse().unwrap();
        let to: SocketAddr = to.parse().unwrap();
        let listener = server_namespace.run_inside(move || TcpListener::bind(to).unwrap());
        let client =
            lab.victim.run_inside(move || connect(from, to).expect("the victim should be able to connect"));
        let (server, _) = listener.accept().unwrap();
        Self { client, server }
    }

    /// Sends a byte from the victim, and returns whether it arrives.
    pub fn arrives(&mut self) -> bool {
        self.client.write_all(b"x").unwrap();
        stream_receives(&mut self.server, DELIVERY_TIMEOUT)
    }

    /// Sends a byte from the victim, and returns whether it is blocked.
    pub fn is_blocked(&mut self) -> bool {
        self.client.write_all(b"x").unwrap();
        !stream_receives(&mut self.server, BLOCKED_TIMEOUT)
    }

    /// Returns whether the data that was blocked arrives now, and a reply arrives as well.
    pub fn resumes(&mut self) -> bool {
        stream_receives(&mut self.server, DELIVERY_TIMEOUT)
            && self.server.write_all(b"y").is_ok()
            && stream_receives(&mut self.client, DELIVERY_TIMEOUT)
    }
}

fn stream_receives(stream: &mut TcpStream, timeout: Duration) -> bool {
    receives(timeout, |remaining| {
        stream.set_read_timeout(Some(remaining)).unwrap();
        stream.read(&mut [0; 16])
    })
}

/// Returns whether `read` receives any data within `timeout`. The read is repeated if a signal interrupts it,
/// which happens when a child process of the test exits.
fn receives(timeout: Duration, mut read: impl FnMut(Duration) -> std::io::Result<usize>) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match read(remaining.max(Duration::from_millis(1))) {
            Ok(len) => return len > 0,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return false;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Connects to `to` from the source address `from`. The standard library cannot bind a TCP socket before it
/// connects.
pub fn connect(from: SocketAddr, to: SocketAddr) -> Option<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, socket};
    use std::os::fd::AsRawFd as _;
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let stream = socket(family, SockType::Stream, SockFlag::empty(), None).unwrap();
    bind(stream.as_raw_fd(), &SockaddrStorage::from(from)).unwrap();
    connect(stream.as_raw_fd(), &SockaddrStorage::from(to)).ok()?;
    Some(TcpStream::from(stream))
}

/// Sends a datagram from `source` to `target`, and returns whether it arrives.
pub fn datagram_arrives(from: &Namespace, source: &str, to: &Namespace, target: &str) -> bool {
    datagram_arrives_via(from, source, to, target, target, DELIVERY_TIMEOUT)
}

/// Sends a datagram from `source` to `target`, and returns whether it is blocked.
pub fn datagram_is_blocked(from: &Namespace, source: &str, to: &Namespace, target: &str) -> bool {
    !datagram_arrives_via(from, source, to, target, target, BLOCKED_TIMEOUT)
}

/// Sends a datagram to `destination`, and returns whether it arrives at `target`. The two addresses differ if
/// NAT is involved.
pub fn datagram_arrives_via(
    from: &Namespace,
    source: &str,
    to: &Namespace,
    target: &str,
    destination: &str,
    timeout: Duration,
) -> bool {
    let [source, target, destination] =
        [source, target, destination].map(|address| address.parse::<SocketAddr>().unwrap());
    let receiver = to.run_inside(move || UdpSocket::bind(target).unwrap());
    // Sending can fail if the sender's own kernel blocks the datagram.
    from.run_inside(move || drop(UdpSocket::bind(source).unwrap().send_to(b"x", destination)));
    socket_receives(&receiver, timeout)
}

/// Sends a datagram with the type of service (TOS) 0x08, and returns whether it arrives. Routes and routing
/// rules can treat such a datagram differently from ordinary ones.
pub fn tos_datagram_arrives(
    from: &Namespace,
    source: &str,
    to: &Namespace,
    target: &str,
    timeout: Duration,
) -> bool {
    let [source, target] = [source, target].map(|address| address.parse::<SocketAddr>().unwrap());
    let receiver = to.run_inside(move || UdpSocket::bind(target).unwrap());
    from.run_inside(move || {
        let sender = UdpSocket::bind(source).unwrap();
        nix::sys::socket::setsockopt(&sender, nix::sys::socket::sockopt::Ipv4Tos, &0x08).unwrap();
        drop(sender.send_to(b"x", target));
    });
    socket_receives(&receiver, timeout)
}

fn socket_receives(socket: &UdpSocket, timeout: Duration) -> bool {
    receives(timeout, |remaining| {
        socket.set_read_timeout(Some(remaining)).unwrap();
        socket.recv(&mut [0; 16])
    })
}

/// Writes a `known_hosts` file that expects the gateway's key at `address`, for logins through a relay.
pub fn write_known_hosts(lab: &Lab, file: &str, address: SocketAddr) {
    let key = fs::read_to_string(lab.path("host_key.pub")).unwrap();
    fs::write(lab.path(file), format!("[{}]:{} {key}", address.ip(), address.port())).unwrap();
}
