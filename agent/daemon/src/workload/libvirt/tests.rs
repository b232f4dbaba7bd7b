//! Domains on a real libvirt daemon with its test hypervisor, in a mount namespace of the test's own.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::super::driver::{PartDriver, ProcessTracking, SharedDriverState};
use super::super::{PartKind, TaskError, WorkloadOptions, WorkloadSpec};
use super::*;
use crate::testing::{TempDir, run_async};

const LONG: Duration = Duration::from_secs(20);
const XML: &str = "<domain type='test'>\n  <name>db</name>\n  <memory>1024</memory>\n  <os><type>hvm</type></os>\n</domain>\n";

/// A libvirt daemon that sees no other's state, and a connection that keeps the test hypervisor's memory from being dropped.
struct Libvirt {
    dir: TempDir,
    daemon: Child,
    keeper: Child,
}

impl Libvirt {
    fn new() -> Self {
        Self::with("")
    }

    /// With these lines in its configuration.
    fn with(lines: &str) -> Self {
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
        let keeper = Command::new("virsh")
            .args(["-q", "-c", &uri])
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut keeper = keeper.expect("no virsh; this test needs libvirt-clients");
        // Until the keeper is connected, libvirt forgets a domain with the connection that has defined it.
        std::io::Write::write_all(keeper.stdin.as_mut().unwrap(), b"domstate test\n").unwrap();
        let mut said = std::io::BufRead::lines(std::io::BufReader::new(keeper.stdout.as_mut().unwrap()));
        assert!(said.any(|line| line.unwrap().contains("running")), "virsh has ended");
        Self { dir, daemon, keeper }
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

impl Drop for Libvirt {
    fn drop(&mut self) {
        for child in [&mut self.keeper, &mut self.daemon] {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

fn host(uri: &str) -> Arc<SharedDriverState> {
    let options =
        WorkloadOptions { libvirt_uri: uri.to_owned(), ..WorkloadOptions::new(std::env::temp_dir()) };
    Arc::new(SharedDriverState::with_process_tracking(options, ProcessTracking::Sessions))
}

/// Takes the place of `palisade keep-guests`, and has each guest start from this file.
fn fake_keeper(host: &SharedDriverState, xml: PathBuf) {
    let mut questions = host.guest_keeper.request_receiver.lock().unwrap().take().unwrap();
    std::thread::spawn(move || {
        while let Some(question) = questions.blocking_recv() {
            assert!(xml.ends_with(format!("{}.xml", question.domain)));
            let start = (question.step == GuestStep::PrepareStart)
                .then(|| GuestStartMethod::CreateTransient(fs::read_to_string(&xml).unwrap()));
            drop(question.reply.send(Ok(start)));
        }
    });
}

fn spec(xml: PathBuf) -> WorkloadSpec {
    let kind = PartKind::Libvirt(part::Libvirt { xml: Some(xml), ..part::Libvirt::named("db") });
    WorkloadSpec::with_single_part(palisade_proto::WorkloadId(1), "db", kind, LONG)
}

fn driver(uri: &str, xml: PathBuf) -> PartDriver {
    let host = host(uri);
    fake_keeper(&host, xml.clone());
    PartDriver::new(&spec(xml), 0, &host).unwrap()
}

#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn a_domain_is_created_read_shut_down_and_destroyed() {
    let libvirt = Libvirt::new();
    let driver = libvirt.driver(XML);
    run_async(async {
        assert_eq!(driver.status().await, ObservedState::Stopped);
        assert_eq!(
            driver.stop().await,
            Ok(ObservedState::Stopped),
            "stopping what does not run is no failure"
        );
        assert_eq!(driver.kill().await, Ok(ObservedState::Stopped), "nor is killing it");
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        assert_eq!(driver.autostart().await, Autostart::Off);
        let again = driver
            .downcast::<DomainDriver>()
            .virsh
            .run(&["create", &libvirt.dir.path().join("db.xml").to_string_lossy()], LONG)
            .await
            .unwrap_err();
        assert!(again.contains("virsh create db: exit status 1: ") && again.contains("already"), "{again}");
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

/// SAFE-1: what libvirt was asked it does, also once nobody waits any more.
#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn safe_1_a_start_that_libvirt_has_yet_to_do_has_not_failed() {
    // One worker for whatever takes long; looks and kills have others.
    let libvirt = Libvirt::with("min_workers = 1\nmax_workers = 1\n");
    let (path, uri) = (libvirt.dir.path(), Libvirt::uri_in(libvirt.dir.path()));
    let (image, xml) = (path.join("image"), path.join("db.xml"));
    nix::unistd::mkfifo(&image, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::fs::write(&xml, XML).unwrap();
    let mut restore = Command::new("virsh");
    let mut restore =
        restore.args(["-q", "-c", &uri, "restore"]).arg(&image).stderr(Stdio::null()).spawn().unwrap();
    let host = host(&uri);
    fake_keeper(&host, xml.clone());
    let mut limited = spec(xml.clone());
    limited.parts[0].start_timeout = Some(Duration::from_millis(500));
    let limited = PartDriver::new(&limited, 0, &host).unwrap();
    run_async(async {
        // Opened for writing only once the worker reads, which it does until this is closed.
        let busy = loop {
            let mut options = std::fs::File::options();
            let options =
                std::os::unix::fs::OpenOptionsExt::custom_flags(options.write(true), nix::libc::O_NONBLOCK);
            match options.open(&image) {
                Ok(file) => break file,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        let error = limited.start().await.unwrap_err();
        assert!(
            matches!(&error.state_after, ObservedState::Unknown { reason: why } if why.contains("may still start it")),
            "{error}"
        );
        assert!(error.reason.contains("`virsh create` of db within 500 ms"), "{error}");
        // A reload that changes the workload does not make it forget, and there is never a second one.
        let changed = PartDriver::new(&spec(xml), 0, &host).unwrap();
        assert!(matches!(changed.status().await, ObservedState::Unknown { .. }));
        let error = changed.start().await.unwrap_err();
        assert!(error.reason.contains("has not answered an earlier `virsh create`"), "{error}");
        assert!(matches!(changed.kill().await, Ok(ObservedState::Unknown { .. })));
        drop(busy);
        while changed.status().await != ObservedState::Running {
            tokio::task::yield_now().await;
        }
        while changed.kill().await != Ok(ObservedState::Stopped) {
            tokio::task::yield_now().await;
        }
        assert_eq!(changed.start().await, Ok(ObservedState::Running));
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
        // libvirt's daemon hangs: the guest is killed all the same, and what it reads is unknown.
        let daemon: i32 = std::fs::read_to_string("/run/libvirtd.pid").unwrap().trim().parse().unwrap();
        kill(Pid::from_raw(daemon), Signal::SIGSTOP).unwrap();
        let killed = driver.kill().await;
        let gone = !std::fs::exists(format!("/proc/{pid}")).unwrap();
        kill(Pid::from_raw(daemon), Signal::SIGCONT).unwrap();
        assert!(gone, "{killed:?}");
        assert!(
            matches!(killed, Err(TaskError { state_after: ObservedState::Unknown { .. }, .. })),
            "{killed:?}"
        );
        while driver.status().await != ObservedState::Stopped {
            tokio::task::yield_now().await;
        }
        // This guest ignores ACPI: a stop becomes a kill, and says so.
        assert_eq!(driver.start().await, Ok(ObservedState::Running));
        let stopped = driver.stop().await;
        assert!(
            matches!(&stopped, Err(error) if error.reason.contains("has not shut down") && error.state_after == ObservedState::Stopped),
            "{stopped:?}"
        );
    });
}

#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn safe_9_a_domain_on_autostart_is_found() {
    let libvirt = Libvirt::new();
    let driver = libvirt.driver(XML);
    run_async(async {
        assert_eq!(driver.autostart().await, Autostart::Off, "libvirt knows no such domain");
        libvirt.virsh(&["define", &libvirt.dir.path().join("db.xml").to_string_lossy()]);
        assert_eq!(driver.autostart().await, Autostart::Off);
        libvirt.virsh(&["autostart", "db"]);
        assert!(
            matches!(driver.autostart().await, Autostart::On { description: what } if what.contains("virsh autostart --disable db"))
        );
    });
}

#[test]
#[ignore = "needs libvirt-clients"]
fn a_libvirt_that_does_not_answer_is_unknown_and_never_stopped() {
    let nowhere = driver("test+unix:///default?socket=/nonexistent/sock", "/nonexistent/db.xml".into());
    run_async(async {
        let observed = nowhere.status().await;
        assert!(
            matches!(&observed, ObservedState::Unknown { reason: why } if why.contains("failed to connect")),
            "{observed:?}"
        );
        assert!(matches!(nowhere.autostart().await, Autostart::Unknown { .. }));
        let error = nowhere.kill().await.unwrap_err();
        assert!(matches!(&error.state_after, ObservedState::Unknown { .. }), "{error}");
        let error = nowhere.start().await.unwrap_err();
        assert!(error.reason.contains("failed to connect"), "{error}");
    });
}

/// `virsh shutdown 1` shuts down the domain with the id 1, whatever its name is.
#[test]
#[ignore = "needs root and libvirt-daemon-system"]
fn a_domain_whose_name_could_be_an_id_a_uuid_or_an_option_is_still_the_right_one() {
    let libvirt = Libvirt::new();
    let path = libvirt.dir.path();
    let define = |name: &str, uuid: &str| {
        let file = path.join(format!("{name}.xml"));
        std::fs::write(&file, XML.replace("<name>db</name>", &format!("<name>{name}</name>{uuid}"))).unwrap();
        file
    };
    // The test hypervisor comes with the domain `test`, which has the id 1.
    let uuid = "3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10";
    let other = define("other", &format!("<uuid>{uuid}</uuid>"));
    let runs = |name: &str| {
        let mut virsh = Command::new("virsh");
        let list = virsh.args(["-q", "-c", &Libvirt::uri_in(path), "list", "--name"]).output().unwrap();
        String::from_utf8(list.stdout).unwrap().lines().any(|line| line == name)
    };
    // The test hypervisor forgets a domain until the connection is there that keeps its memory.
    while !runs("other") {
        libvirt.virsh(&["create", &other.to_string_lossy()]);
    }
    assert!(runs("test"));
    for name in ["1", uuid, "--all"] {
        let xml = define(name, "");
        let mut spec = spec(xml.clone());
        spec.parts[0].kind = PartKind::Libvirt(part::Libvirt::named(name));
        let host = host(&Libvirt::uri_in(path));
        fake_keeper(&host, xml);
        let driver = PartDriver::new(&spec, 0, &host).unwrap();
        run_async(async {
            assert_eq!(driver.status().await, ObservedState::Stopped, "{name}");
            assert_eq!(driver.start().await, Ok(ObservedState::Running), "{name}");
            assert_eq!(driver.stop().await, Ok(ObservedState::Stopped), "{name}");
            assert_eq!(driver.start().await, Ok(ObservedState::Running), "{name}");
            assert_eq!(driver.autostart().await, Autostart::Off, "{name}");
            assert_eq!(driver.kill().await, Ok(ObservedState::Stopped), "{name}");
        });
        assert!(runs("test") && runs("other") && !runs(name), "{name}");
    }
}

#[test]
fn safe_3_a_guest_is_killed_by_its_process_without_libvirt() {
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
        // Until the exec, the process has our own command line.
        while kill_process(dir.path(), "db").is_none() {
            tokio::task::yield_now().await;
        }
    });
    assert!(!guest.wait().unwrap().success());
}
