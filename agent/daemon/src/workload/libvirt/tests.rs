//! Tests the libvirt driver against a real libvirt daemon. Most tests use libvirt's test hypervisor, in a
//! private mount namespace.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::super::driver::{PartDriver, ProcessTracking, SharedDriverState};
use super::super::{PartKind, TaskError, WorkloadOptions, WorkloadSpec};
use super::*;
use crate::testing::{TempDir, run_async};

const LONG_TIMEOUT: Duration = Duration::from_secs(20);
const XML: &str = "<domain type='test'>\n  <name>db</name>\n  <memory>1024</memory>\n  <os><type>hvm</type></os>\n</domain>\n";

/// An isolated libvirt daemon. The idle client keeps a connection open, because the test hypervisor discards
/// its domains when the last one closes.
struct TestLibvirt {
    dir: TempDir,
    daemon: Child,
    idle_client: Child,
}

impl TestLibvirt {
    fn new() -> Self {
        Self::with_config("")
    }

    /// Starts the daemon with these additional lines in its configuration.
    fn with_config(lines: &str) -> Self {
        let dir = TempDir::new();
        let path = dir.path().to_str().unwrap();
        let config =
            format!("unix_sock_dir = \"{path}\"\nauth_unix_rw = \"none\"\nauth_unix_ro = \"none\"\n{lines}");
        std::fs::write(dir.path().join("libvirtd.conf"), config).unwrap();
        let script = "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib/libvirt && exec libvirtd --config \"$0/libvirtd.conf\" --pid-file \"$0/pid\"";
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, path]).stdin(Stdio::null()).stderr(log);
        let mut daemon = command.spawn().expect("no unshare program");
        run_async(async {
            while !dir.path().join("libvirt-sock").exists() {
                if let Some(status) = daemon.try_wait().unwrap() {
                    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
                    panic!(
                        "libvirtd ends with {status}; this test needs libvirt-daemon-system and root\n{log}"
                    );
                }
                tokio::task::yield_now().await;
            }
        });
        let uri = Self::uri_in(dir.path());
        let idle_client = Command::new("virsh")
            .args(["-q", "-c", &uri])
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut idle_client = idle_client.expect("no virsh; this test needs libvirt-clients");
        // Wait until the idle client is connected, or libvirt would forget each domain as soon as it is
        // defined.
        std::io::Write::write_all(idle_client.stdin.as_mut().unwrap(), b"domstate test\n").unwrap();
        let mut output_lines =
            std::io::BufRead::lines(std::io::BufReader::new(idle_client.stdout.as_mut().unwrap()));
        assert!(output_lines.any(|line| line.unwrap().contains("running")), "virsh exited early");
        Self { dir, daemon, idle_client }
    }

    fn uri_in(dir: &Path) -> String {
        format!("test+unix:///default?socket={}/libvirt-sock", dir.display())
    }

    fn driver(&self, xml: &str) -> PartDriver {
        let path = self.dir.path().join("db.xml");
        std::fs::write(&path, xml).unwrap();
        driver(&Self::uri_in(self.dir.path()), path)
    }

    fn virsh(&self, arguments: &[&str]) {
        let uri = Self::uri_in(self.dir.path());
        let status =
            Command::new("virsh").args(["-q", "-c", &uri]).args(arguments).stdout(Stdio::null()).status();
        assert!(status.unwrap().success(), "virsh {arguments:?}");
    }
}

impl Drop for TestLibvirt {
    fn drop(&mut self) {
        for child in [&mut self.idle_client, &mut self.daemon] {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

fn shared_state(uri: &str) -> Arc<SharedDriverState> {
    let options =
        WorkloadOptions { libvirt_uri: uri.to_owned(), ..WorkloadOptions::new(std::env::temp_dir()) };
    Arc::new(SharedDriverState::with_process_tracking(options, ProcessTracking::Sessions))
}

/// Stands in for `palisade keep-guests`, and makes each guest start from the file `xml`.
fn spawn_fake_keeper(shared: &SharedDriverState, xml: PathBuf) {
    let mut requests = shared.guest_keeper.request_receiver.lock().unwrap().take().unwrap();
    std::thread::spawn(move || {
        while let Some(request) = requests.blocking_recv() {
            assert!(xml.ends_with(format!("{}.xml", request.domain)));
            let start = if request.step == GuestStep::PrepareStart {
                Some(GuestStartMethod::CreateTransient(fs::read_to_string(&xml).unwrap()))
            } else {
                None
            };
            drop(request.reply.send(Ok(start)));
        }
    });
}

fn spec(xml: PathBuf) -> WorkloadSpec {
    let kind = PartKind::Libvirt(part::Libvirt { xml: Some(xml), ..part::Libvirt::named("db") });
    WorkloadSpec::with_single_part(palisade_proto::WorkloadId(1), "db", kind, LONG_TIMEOUT)
}

fn driver(uri: &str, xml: PathBuf) -> PartDriver {
    let shared = shared_state(uri);
    spawn_fake_keeper(&shared, xml.clone());
    PartDriver::new(&spec(xml), 0, &shared).unwrap()
}

#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn a_domain_is_created_read_shut_down_and_destroyed() {
    let libvirt = TestLibvirt::new();
    let driver = libvirt.driver(XML);
    run_async(async {
        assert_eq!(driver.status().await, ObservedState::Stopped);
        assert_eq!(driver.stop().await, Ok(ObservedState::Stopped), "stopping a stopped guest succeeds");
        assert_eq!(driver.kill().await, Ok(ObservedState::Stopped), "killing a stopped guest succeeds");
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        assert_eq!(driver.autostart().await, Autostart::Off);
        let error = driver
            .downcast::<DomainDriver>()
            .virsh
            .run(&["create", &libvirt.dir.path().join("db.xml").to_string_lossy()], LONG_TIMEOUT)
            .await
            .unwrap_err();
        assert!(error.contains("virsh create db: exit status 1: ") && error.contains("already"), "{error}");
        libvirt.virsh(&["suspend", "db"]);
        assert_eq!(
            (driver.status().await, driver.guest_condition()),
            (ObservedState::Paused, Some(GuestCondition::PausedByHand))
        );
        assert_eq!(
            driver.stop().await,
            Ok(ObservedState::Stopped),
            "a paused guest is resumed for its shutdown"
        );
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        assert_eq!(driver.kill().await, Ok(ObservedState::Stopped));
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        assert_eq!(driver.stop().await, Ok(ObservedState::Stopped));
    });
}

/// SAFE-1: libvirt completes a request even after its client has stopped waiting.
#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn safe_1_the_state_is_unknown_while_libvirt_may_still_start_the_domain() {
    // With a single worker thread, a blocked `restore` delays the start. Polls and kills use libvirt's
    // priority workers.
    let libvirt = TestLibvirt::with_config("min_workers = 1\nmax_workers = 1\n");
    let path = libvirt.dir.path();
    let uri = TestLibvirt::uri_in(path);
    let image = path.join("image");
    let xml = path.join("db.xml");
    nix::unistd::mkfifo(&image, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::fs::write(&xml, XML).unwrap();
    let mut restore = Command::new("virsh");
    let mut restore =
        restore.args(["-q", "-c", &uri, "restore"]).arg(&image).stderr(Stdio::null()).spawn().unwrap();
    let shared = shared_state(&uri);
    spawn_fake_keeper(&shared, xml.clone());
    let mut short_timeout_spec = spec(xml.clone());
    short_timeout_spec.parts[0].start_timeout = Some(Duration::from_millis(500));
    let short_timeout_driver = PartDriver::new(&short_timeout_spec, 0, &shared).unwrap();
    run_async(async {
        // The FIFO can be opened for writing only once the worker is reading it. The worker then stays
        // blocked until the FIFO is closed.
        let fifo_writer = loop {
            let mut options = std::fs::File::options();
            let options =
                std::os::unix::fs::OpenOptionsExt::custom_flags(options.write(true), nix::libc::O_NONBLOCK);
            match options.open(&image) {
                Ok(file) => break file,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        let error = short_timeout_driver.start().await.unwrap_err();
        assert!(
            matches!(&error.state_after, ObservedState::Unknown { reason } if reason.contains("may still start it")),
            "{error}"
        );
        assert!(error.reason.contains("`virsh create` for db within 500 ms"), "{error}");
        // A driver that is recreated after a configuration reload still knows about the pending creation, and
        // does not begin a second one.
        let reloaded = PartDriver::new(&spec(xml), 0, &shared).unwrap();
        assert!(matches!(reloaded.status().await, ObservedState::Unknown { .. }));
        let error = reloaded.start().await.unwrap_err();
        assert!(error.reason.contains("has not responded to an earlier `virsh create`"), "{error}");
        assert!(matches!(reloaded.kill().await, Ok(ObservedState::Unknown { .. })));
        drop(fifo_writer);
        while reloaded.status().await != ObservedState::Running {
            tokio::task::yield_now().await;
        }
        while reloaded.kill().await != Ok(ObservedState::Stopped) {
            tokio::task::yield_now().await;
        }
        assert_eq!(reloaded.start().await, Ok(ObservedState::Running));
    });
    restore.wait().unwrap();
}

#[test]
#[ignore = "needs libvirt's system daemon and QEMU"]
fn on_qemu_a_guest_starts_and_is_killed_with_and_without_libvirt() {
    crate::testing::assert_disposable_machine();
    let dir = TempDir::new();
    let path = dir.path().join("db.xml");
    std::fs::write(&path, "<domain type='qemu'><name>db</name><memory unit='MiB'>64</memory><os><type arch='x86_64' machine='pc'>hvm</type></os><devices><emulator>/usr/bin/qemu-system-x86_64</emulator></devices></domain>").unwrap();
    let driver = driver("qemu:///system", path);
    run_async(async {
        assert_eq!(driver.status().await, ObservedState::Stopped);
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        assert_eq!(driver.autostart().await, Autostart::Off);
        assert_eq!(driver.kill().await, Ok(ObservedState::Stopped));
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        let pid: i32 = std::fs::read_to_string("/run/libvirt/qemu/db.pid").unwrap().trim().parse().unwrap();
        // While libvirt's daemon hangs, the guest is still killed, but its state is unknown.
        let daemon: i32 = std::fs::read_to_string("/run/libvirtd.pid").unwrap().trim().parse().unwrap();
        kill(Pid::from_raw(daemon), Signal::SIGSTOP).unwrap();
        let killed = driver.kill().await;
        let is_gone = !std::fs::exists(format!("/proc/{pid}")).unwrap();
        kill(Pid::from_raw(daemon), Signal::SIGCONT).unwrap();
        assert!(is_gone, "{killed:?}");
        assert!(
            matches!(killed, Err(TaskError { state_after: ObservedState::Unknown { .. }, .. })),
            "{killed:?}"
        );
        while driver.status().await != ObservedState::Stopped {
            tokio::task::yield_now().await;
        }
        // This guest ignores ACPI, so the stop turns into a kill and returns an error.
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        let stopped = driver.stop().await;
        assert!(
            matches!(&stopped, Err(error) if error.reason.contains("did not shut down") && error.state_after == ObservedState::Stopped),
            "{stopped:?}"
        );
    });
}

#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn safe_9_domain_autostart_is_detected() {
    let libvirt = TestLibvirt::new();
    let driver = libvirt.driver(XML);
    run_async(async {
        assert_eq!(driver.autostart().await, Autostart::Off, "libvirt knows no such domain");
        libvirt.virsh(&["define", &libvirt.dir.path().join("db.xml").to_string_lossy()]);
        assert_eq!(driver.autostart().await, Autostart::Off);
        libvirt.virsh(&["autostart", "db"]);
        assert!(
            matches!(driver.autostart().await, Autostart::On { description } if description.contains("virsh autostart --disable db"))
        );
    });
}

#[test]
#[ignore = "needs libvirt-clients"]
fn the_state_is_unknown_if_libvirt_is_unreachable() {
    let unreachable = driver("test+unix:///default?socket=/nonexistent/sock", "/nonexistent/db.xml".into());
    run_async(async {
        let observed = unreachable.status().await;
        assert!(
            matches!(&observed, ObservedState::Unknown { reason } if reason.contains("failed to connect")),
            "{observed:?}"
        );
        assert!(matches!(unreachable.autostart().await, Autostart::Unknown { .. }));
        let error = unreachable.kill().await.unwrap_err();
        assert!(matches!(&error.state_after, ObservedState::Unknown { .. }), "{error}");
        let error = unreachable.start().await.unwrap_err();
        assert!(error.reason.contains("failed to connect"), "{error}");
    });
}

/// `virsh shutdown 1` shuts down the domain with the id 1, whatever its name is.
#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn an_ambiguous_name_selects_the_right_domain() {
    let libvirt = TestLibvirt::new();
    let path = libvirt.dir.path();
    let define = |name: &str, uuid: &str| {
        let file = path.join(format!("{name}.xml"));
        std::fs::write(&file, XML.replace("<name>db</name>", &format!("<name>{name}</name>{uuid}"))).unwrap();
        file
    };
    // The test hypervisor comes with the domain `test`, which has the id 1.
    let uuid = "3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10";
    let other = define("other", &format!("<uuid>{uuid}</uuid>"));
    let is_running = |name: &str| {
        let mut virsh = Command::new("virsh");
        let list = virsh.args(["-q", "-c", &TestLibvirt::uri_in(path), "list", "--name"]).output().unwrap();
        String::from_utf8(list.stdout).unwrap().lines().any(|line| line == name)
    };
    // The test hypervisor forgets a domain unless another connection is open, so retry until the domain
    // stays.
    while !is_running("other") {
        libvirt.virsh(&["create", &other.to_string_lossy()]);
    }
    assert!(is_running("test"));
    for name in ["1", uuid, "--all"] {
        let xml = define(name, "");
        let mut spec = spec(xml.clone());
        spec.parts[0].kind = PartKind::Libvirt(part::Libvirt::named(name));
        let shared = shared_state(&TestLibvirt::uri_in(path));
        spawn_fake_keeper(&shared, xml);
        let driver = PartDriver::new(&spec, 0, &shared).unwrap();
        run_async(async {
            assert_eq!(driver.status().await, ObservedState::Stopped, "{name}");
            assert_eq!(driver.start().await, Ok(ObservedState::Running), "{name}");
            assert_eq!(driver.stop().await, Ok(ObservedState::Stopped), "{name}");
            assert_eq!(driver.start().await, Ok(ObservedState::Running), "{name}");
            assert_eq!(driver.autostart().await, Autostart::Off, "{name}");
            assert_eq!(driver.kill().await, Ok(ObservedState::Stopped), "{name}");
        });
        assert!(is_running("test") && is_running("other") && !is_running(name), "{name}");
    }
}

#[test]
fn safe_3_a_guest_process_is_killed_without_libvirt() {
    let dir = TempDir::new();
    let mut guest = Command::new("sh").args(["-c", "exec sleep 1000 # $0", "-name", "x"]).spawn().unwrap();
    std::fs::write(dir.path().join("db.pid"), guest.id().to_string()).unwrap();
    assert_eq!(kill_process(dir.path(), "db"), None, "a process that is not this domain's is left alone");
    guest.kill().unwrap();
    guest.wait().unwrap();
    let mut guest = Command::new("tail")
        .args(["-f", "/dev/null", "guest=db,debug-threads=on"])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    std::fs::write(dir.path().join("db.pid"), guest.id().to_string()).unwrap();
    run_async(async {
        // Retry, because the child has the test's own command line until it calls exec.
        while kill_process(dir.path(), "db").is_none() {
            tokio::task::yield_now().await;
        }
    });
    assert!(!guest.wait().unwrap().success());
}
