//! Provides VMs for the tests of the hypervisor driver: a real QEMU with a QMP monitor socket, and a libvirt
//! daemon that uses libvirt's test hypervisor.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test helpers may panic"
)]

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use palisade_config::DeviceKind;
use palisade_devices::hypervisor::HypervisorDriver;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::time::Instant;

use crate::configured::configured;

pub const UUID: &str = "4c4c4544005135108052b4c04f4d3130";
pub const HYPHENATED_UUID: &str = "4c4c4544-0051-3510-8052-b4c04f4d3130";
pub const DEADLINE: Duration = Duration::from_secs(20);

/// A child process that is killed when this value is dropped.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Waits until `process` accepts connections at `path`, and panics if it exits first. `requirements`
/// describes what the test needs, for the panic message.
pub async fn wait_for_socket(path: &Path, process: &mut ChildGuard, requirements: &str) {
    let deadline = Instant::now() + DEADLINE;
    while UnixStream::connect(path).await.is_err() {
        if let Some(status) = process.0.try_wait().unwrap() {
            panic!("the process exited with {status}; this test needs {requirements}");
        }
        assert!(Instant::now() < deadline, "timed out waiting for the socket {}", path.display());
        tokio::task::yield_now().await;
    }
}

/// Starts a VM without a disk, which stays in its firmware indefinitely. Returns the process and the path of
/// its QMP socket.
pub async fn start_qemu(dir: &TempDir) -> (ChildGuard, PathBuf) {
    start_qemu_with(dir, &[]).await
}

/// Like [`start_qemu`], with additional command-line options.
pub async fn start_qemu_with(dir: &TempDir, options: &[&str]) -> (ChildGuard, PathBuf) {
    let socket = dir.path().join("b.qmp");
    let qmp = format!("unix:{},server=on,wait=off", socket.display());
    let mut vm = Command::new("qemu-system-x86_64");
    vm.args([
        "-M",
        "q35",
        "-accel",
        "tcg",
        "-m",
        "64",
        "-nodefaults",
        "-display",
        "none",
        "-uuid",
        HYPHENATED_UUID,
    ]);
    let vm = vm.args(["-qmp", &qmp]).args(options).stdin(Stdio::null()).spawn();
    let mut vm = ChildGuard(vm.expect("cannot run qemu-system-x86_64: install the package qemu-system-x86"));
    wait_for_socket(&socket, &mut vm, "qemu-system-x86").await;
    (vm, socket)
}

/// Returns a driver for the VM with `uuid`. `transport` is the line of `cluster.toml` that says how to reach
/// the hypervisor.
pub fn driver_with_transport(transport: &str, uuid: &str) -> HypervisorDriver {
    let settings = configured("hypervisor", &format!("{transport}\nuuid = \"{uuid}\""));
    let DeviceKind::Hypervisor(settings) = settings else { unreachable!() };
    HypervisorDriver::new(settings)
}

pub fn qmp_driver(socket: &Path, uuid: &str) -> HypervisorDriver {
    driver_with_transport(&format!("qmp = \"{}\"", socket.display()), uuid)
}

/// Starts a libvirt daemon with private state directories. Returns the daemon, a `virsh` process and the
/// connection URI.
///
/// The test hypervisor forgets its domains when the last client disconnects. The `virsh` process prevents
/// this by staying connected.
pub async fn start_libvirt(dir: &TempDir) -> (ChildGuard, ChildGuard, String) {
    let path = dir.path().display().to_string();
    let config = format!("unix_sock_dir = \"{path}\"\nauth_unix_rw = \"none\"\nauth_unix_ro = \"none\"\n");
    std::fs::write(dir.path().join("libvirtd.conf"), config).unwrap();
    let script = "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib/libvirt && \
                  exec libvirtd --config \"$0/libvirtd.conf\" --pid-file \"$0/pid\"";
    let mut daemon = Command::new("unshare");
    daemon.args(["--mount", "sh", "-c", script, &path]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut daemon = ChildGuard(daemon.spawn().expect("cannot run unshare"));
    wait_for_socket(&dir.path().join("libvirt-sock"), &mut daemon, "libvirt-daemon-system and root").await;
    let uri = format!("test+unix:///default?socket={path}/libvirt-sock");
    let mut client = Command::new("virsh");
    client.args(["-q", "-c", &uri]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client =
        ChildGuard(client.spawn().expect("cannot run virsh: install the package libvirt-clients"));
    // Wait for the first output of `virsh`, which shows that it is connected. The test hypervisor would
    // forget any domain that is defined before then.
    client.0.stdin.as_mut().unwrap().write_all(b"uri\n").unwrap();
    client.0.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("virsh failed to connect");
    (daemon, client, uri)
}

pub fn virsh(uri: &str, arguments: &[&str]) {
    let mut virsh = Command::new("virsh");
    let status = virsh.args(["-q", "-c", uri]).args(arguments).stdout(Stdio::null()).status();
    assert!(status.unwrap().success(), "virsh {arguments:?}");
}

/// Writes the XML definition of the domain `b`, and returns the path of the file.
pub fn write_domain_xml(dir: &TempDir) -> String {
    let xml = dir.path().join("b.xml");
    let text = format!(
        "<domain type='test'><name>b</name><uuid>{HYPHENATED_UUID}</uuid><memory>1024</memory><os><type>hvm</type></os></domain>"
    );
    std::fs::write(&xml, text).unwrap();
    xml.to_str().unwrap().to_owned()
}

/// Defines, starts and destroys the domain, so that libvirt reports it as shut off for a known reason.
pub fn create_stopped_domain(dir: &TempDir, uri: &str) {
    virsh(uri, &["define", &write_domain_xml(dir)]);
    virsh(uri, &["start", "b"]);
    virsh(uri, &["destroy", "b"]);
}

pub fn libvirt_driver(uri: &str) -> HypervisorDriver {
    driver_with_transport(&format!("libvirt = \"{uri}\""), UUID)
}
