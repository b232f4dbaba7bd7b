//! Tests the SSH transport of the isolating drivers against a real sshd: host keys, failed logins, delayed
//! commands and interrupted connections. `wire_faults.rs` covers closed ports, silence and garbage.

use crate::enforcing;
use crate::wire;

use std::fs;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use enforcing::points::nft_driver;
use enforcing::{Lab, SSHD_ADDRESS, read_state, run, write_known_hosts};
use palisade_devices::nft::NftDriver;
use palisade_devices::{FenceDriver as _, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::{Endpoint, Fault, StreamRelay};

fn device(ssh: &str) -> NftDriver {
    nft_driver(ssh, &["10.0.0.2"])
}

/// SAFE-4: a server with an unexpected host key may be a different machine, so the driver neither logs in nor
/// sends a command.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_unexpected_host_key_is_reported_as_a_wrong_identity() {
    let lab = Lab::new();
    for (file, message) in [("other_known_hosts", "SHA256:"), ("empty_known_hosts", "ED25519")] {
        let mut driver = device(&lab.ssh_settings_with("id", file));
        for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read]
        {
            let failure = run(&mut driver, command).await.unwrap_err();
            let DeviceError::WrongIdentity { expected, found } = &failure else { panic!("{failure}") };
            assert!(expected.0.contains(file) && found.0.contains(message), "{failure}");
        }
    }
    assert_eq!(read_state(&mut device(&lab.ssh_settings())).await, DeviceReading::On);
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn rejected_key_is_reported_as_a_refused_login() {
    let lab = Lab::new();
    for identity in ["other_id", "missing", "known_hosts"] {
        let failure = run(&mut device(&lab.ssh_settings_with(identity, "known_hosts")), DeviceCommand::Off)
            .await
            .unwrap_err();
        assert!(
            matches!(&failure, DeviceError::LoginRefused { step } if step.contains("Permission denied")),
            "{failure}"
        );
    }
    // The SSH client itself rejects a private key that other users can read.
    fs::set_permissions(lab.path("id"), std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    let failure = run(&mut device(&lab.ssh_settings()), DeviceCommand::VerifyPath).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::LoginRefused { step } if step.contains("UNPROTECTED")),
        "{failure}"
    );
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn login_without_a_shell_or_without_root_is_reported() {
    let lab = Lab::new();
    let key = fs::read_to_string(lab.path("id.pub")).unwrap();
    let set_key_options =
        |options: &str| fs::write(lab.path("authorized_keys"), format!("{options} {key}")).unwrap();
    set_key_options("restrict,command=\"echo no shell here >&2; exit 3\"");
    let failure = run(&mut device(&lab.ssh_settings()), DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("exit status 3: no shell here")),
        "{failure}"
    );
    set_key_options("restrict,command=\"setpriv --reuid 65534 --clear-groups sh\"");
    let failure = run(&mut device(&lab.ssh_settings()), DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::PrivilegeTooLow { detail } if detail.contains("uid 65534")),
        "{failure}"
    );
    // Unrelated output of the login shell must not confuse the driver.
    set_key_options("restrict,command=\"echo welcome; exec sh\"");
    assert_eq!(read_state(&mut device(&lab.ssh_settings())).await, DeviceReading::On);
}

/// A TCP proxy in front of sshd that can hold back the client's data.
struct HoldingProxy {
    address: SocketAddr,
    /// While this is true, the client's data is not forwarded.
    is_holding: watch::Sender<bool>,
    /// Becomes true when sshd has closed a connection.
    is_closed: watch::Receiver<bool>,
}

impl HoldingProxy {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (is_holding, hold_receiver) = watch::channel(false);
        let (closed_sender, is_closed) = watch::channel(false);
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let server = TcpStream::connect(SSHD_ADDRESS).await.unwrap();
                let (mut client_reader, mut client_writer) = client.into_split();
                let (mut server_reader, mut server_writer) = server.into_split();
                let mut hold_receiver = hold_receiver.clone();
                let closed_sender = closed_sender.clone();
                tokio::spawn(async move {
                    let mut buffer = vec![0; 65536];
                    while let Ok(len @ 1..) = client_reader.read(&mut buffer).await {
                        hold_receiver.wait_for(|is_holding| !is_holding).await.unwrap();
                        drop(server_writer.write_all(&buffer[..len]).await);
                    }
                });
                tokio::spawn(async move {
                    drop(tokio::io::copy(&mut server_reader, &mut client_writer).await);
                    closed_sender.send_replace(true);
                });
            }
        });
        Self { address, is_holding, is_closed }
    }
}

/// SAFE-2: if the network delays a command beyond its deadline, the gateway must not execute the command when
/// it finally arrives.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_2_command_that_arrives_after_its_deadline_is_not_executed() {
    // The clock of a `SendDeadline` is a function pointer, so it cannot capture this state.
    static HOLD_SENDER: Mutex<Option<watch::Sender<bool>>> = Mutex::new(None);
    static WAS_CHECKED: AtomicBool = AtomicBool::new(false);
    let lab = Lab::new();
    let mut proxy = HoldingProxy::new().await;
    write_known_hosts(&lab, "known_proxy", proxy.address);
    let mut delayed_device = device(&lab.ssh_settings_at(proxy.address, "id", "known_proxy"));
    *HOLD_SENDER.lock().unwrap() = Some(proxy.is_holding.clone());
    // The driver checks the quorum twice: when it starts, and right before it sends the command. Each check
    // calls the clock function below. On the second call, that function makes the proxy hold back the
    // driver's data.
    let send_deadline = SendDeadline::new(1, || {
        if WAS_CHECKED.swap(true, Ordering::SeqCst) {
            HOLD_SENDER.lock().unwrap().as_ref().unwrap().send_replace(true);
        }
        0
    });
    let warrant =
        Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + Duration::from_secs(3)).into() };
    let failure = delayed_device.run(DeviceCommand::Off, warrant).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure}");
    assert!(*proxy.is_holding.borrow(), "the proxy should be holding the command");
    proxy.is_holding.send_replace(false);
    proxy.is_closed.wait_for(|is_closed| *is_closed).await.unwrap();
    assert_eq!(read_state(&mut device(&lab.ssh_settings())).await, DeviceReading::On);
}

/// The connection is closed after a growing number of bytes. Each attempt must fail until the response is
/// complete.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn truncated_response_never_yields_a_reading() {
    let lab = Lab::new();
    assert_eq!(
        run(&mut device(&lab.ssh_settings()), DeviceCommand::Off).await,
        Ok(DeviceResponse::Acknowledged)
    );
    let mut complete_size = 0;
    for bytes in (0..).map(|step| 400 + 400 * step) {
        let mut relay =
            StreamRelay::start(&Endpoint::any(), &Endpoint::Address(SSHD_ADDRESS.parse().unwrap())).await;
        relay.set_fault(Fault::CloseAfter(bytes)).await;
        let address = relay.endpoint.address();
        write_known_hosts(&lab, "known_wire", address);
        let response =
            run(&mut device(&lab.ssh_settings_at(address, "id", "known_wire")), DeviceCommand::Read).await;
        match response {
            Err(DeviceError::Unreachable { .. } | DeviceError::MalformedResponse { .. }) => {}
            Ok(DeviceResponse::Reading(DeviceReading::Off)) => {
                complete_size = bytes;
                break;
            }
            other @ (Ok(_) | Err(_)) => panic!("after {bytes} bytes: {other:?}"),
        }
    }
    assert!(complete_size > 4000, "{complete_size}");
}
