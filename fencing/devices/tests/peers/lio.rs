//! Tests the driver that revokes a host's access to a LUN against a real LIO, Linux's iSCSI target. For this
//! driver, "off" means that the host's initiator has no access and no session. Host b is the host to fence
//! (the *victim*), and host c must keep its access.
//!
//! These tests are ignored by default, because they need a VM whose kernel serves the LUNs.
//! `cargo lab guests lun` starts that VM and runs the tests one at a time. That command sets
//! `PALISADE_LIO=PORTAL,IQN,SSH,FOLDER`, where `SSH` is the address at which root can log in, and `FOLDER`
//! contains the files `id` and `known_hosts`.

use crate::enforcing;
use crate::iscsi;
use crate::outcome::quorum_lost_after;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use enforcing::points::{INITIATOR_B, INITIATOR_C, lun_driver_for};
use enforcing::{DEADLINE, login_settings, read_state, run};
use iscsi::{LogicalUnit, Session, write_request};
use palisade_devices::FenceDriver as _;
use palisade_devices::lun::LunDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};

/// The timeout for a reading that may hang on the target. A normal reading takes less time.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of writes that a writer sends before it waits for their responses.
const WRITES_PER_ROUND: u8 = 4;
/// A number of rounds that no writer reaches during a test, so that the writer never pauses.
const UNLIMITED_ROUNDS: usize = 1_000_000;
/// The number of blocks that the tests inspect. All writers use only these blocks.
const BLOCK_COUNT: u8 = 20;
/// The login error "authorization failure" (RFC 7143, section 11.13.5), with which a target rejects an
/// initiator.
const AUTHORIZATION_FAILURE: &str = "login refused: 0202";

/// The LIO target, together with a root shell on it for inspecting and changing it without the driver.
struct LioTarget {
    unit: LogicalUnit,
    /// The lines of `cluster.toml` for logging in to the target over SSH.
    ssh_settings: String,
    shell: Child,
    shell_output: BufReader<ChildStdout>,
}

impl LioTarget {
    /// Connects to the target and resets it. The initiators of hosts b and c each get an ACL with a writable
    /// LUN 0 and a read-only LUN 7.
    fn reset() -> Self {
        let variable = std::env::var("PALISADE_LIO")
            .expect("set PALISADE_LIO=PORTAL,IQN,SSH,FOLDER to select a LIO target");
        let parts: Vec<&str> = variable.split(',').collect();
        let [portal, target, address, folder] = parts[..] else { panic!("PALISADE_LIO={variable}") };
        let unit = LogicalUnit {
            portal: portal.parse().unwrap(),
            target: target.to_owned(),
            lun: 0,
            name: String::new(),
        };
        let [identity, known_hosts] = ["id", "known_hosts"].map(|name| format!("{folder}/{name}"));
        let (host, port) = address.split_once(':').unwrap();
        let mut shell = Command::new("ssh")
            .args(["-F", "none", "-T", "-o", "BatchMode=yes", "-i", &identity, "-p", port])
            .args(["-o", &format!("UserKnownHostsFile={known_hosts}"), &format!("root@{host}"), "exec sh"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("cannot run ssh: install the package openssh-client");
        let shell_output = BufReader::new(shell.stdout.take().unwrap());
        let ssh_settings = login_settings(address.parse().unwrap(), identity.as_ref(), known_hosts.as_ref());
        let mut lio = Self { unit, ssh_settings, shell, shell_output };
        lio.sh(&format!(
            "fsfreeze --unfreeze /mnt 2>/dev/null || :
             for acl in acls/*; do
                 [ -d $acl ] || continue
                 for lun in $acl/lun_*; do
                     [ -d $lun ] || continue
                     for link in $lun/*; do [ ! -L $link ] || rm $link; done
                     rmdir $lun
                 done
                 rmdir $acl
             done
             rm -rf /run/palisade-lun
             for setting in generate_node_acls cache_dynamic_acls demo_mode_write_protect; do echo 0 >attrib/$setting; done
             for acl in acls/{INITIATOR_B} acls/{INITIATOR_C}; do
                 mkdir $acl $acl/lun_0 $acl/lun_7
                 ln -s $PWD/lun/lun_0 $acl/lun_0/here
                 ln -s $PWD/lun/lun_1 $acl/lun_7/there
                 echo 1 >$acl/lun_7/write_protect
                 echo 5 >$acl/attrib/dataout_timeout
                 # A writer who waits for the test answers no ping.
                 echo 0 >$acl/attrib/nopin_timeout
             done"
        ));
        lio
    }

    /// Runs `script` on the target in the directory of the portal group, asserts that it succeeds, and
    /// returns its output.
    fn sh(&mut self, script: &str) -> String {
        let wrapped_script = format!(
            "(set -e; cd /sys/kernel/config/target/iscsi/{}/tpgt_1\n{script}\n) </dev/null 2>&1; code=$?; echo; echo \"done $code\"\n",
            self.unit.target
        );
        self.shell.stdin.as_mut().unwrap().write_all(wrapped_script.as_bytes()).unwrap();
        let mut output = String::new();
        loop {
            let line_start = output.len();
            assert_ne!(self.shell_output.read_line(&mut output).unwrap(), 0, "the shell has ended: {script}");
            if let Some(code) = output[line_start..].strip_prefix("done ") {
                assert_eq!(code, "0\n", "{script}: {output}");
                output.truncate(line_start);
                return output.trim_end().to_owned();
            }
        }
    }

    /// Waits until the shell command `condition` succeeds on the target.
    fn wait_for(&mut self, condition: &str) {
        self.sh(&format!(
            "n=0; until {condition}; do [ $((n += 1)) -lt 2000 ] || exit 1; usleep 10000; done"
        ));
    }

    fn device(&self, initiator: &str) -> LunDriver {
        lun_driver_for(&self.ssh_settings, "lio", &self.unit.target, initiator)
    }

    fn session(&self, initiator: &str, isid: u8) -> io::Result<Session> {
        Session::open(&self.unit, initiator, isid)
    }

    /// Returns whether libiscsi, an independent client, can log in as `initiator`. `credentials` is either
    /// empty or has the form `user%password@`.
    fn can_log_in(&self, initiator: &str, credentials: &str) -> bool {
        let LogicalUnit { portal, target, .. } = &self.unit;
        let url = format!("iscsi://{credentials}{portal}/{target}/0");
        let inquiry = Command::new("iscsi-inq").args(["-i", initiator, &url]).output();
        let inquiry = inquiry.expect("cannot run iscsi-inq: install the package libiscsi-bin");
        String::from_utf8_lossy(&inquiry.stdout).contains("Peripheral Qualifier:CONNECTED")
    }

    /// Reads the first byte of each block of LUN 0 directly from the disk.
    fn first_bytes_on_disk(&mut self) -> Vec<u8> {
        let text = self.sh(&format!(
            "echo 1 >/proc/sys/vm/drop_caches
             n=0; while [ $n -lt {BLOCK_COUNT} ]; do dd if=/dev/ram0 bs=512 skip=$n count=1 2>/dev/null | od -An -tu1 -N1; n=$((n + 1)); done"
        ));
        text.split_whitespace().map(|byte| byte.parse().unwrap()).collect()
    }

    /// Returns all settings and LUN mappings of an initiator's ACL, or an empty string if there is no ACL.
    fn read_acl(&mut self, initiator: &str) -> String {
        self.sh(&format!(
            "[ -d acls/{initiator} ] || exit 0; cd acls/{initiator}
             for file in cmdsn_depth tag attrib/* auth/*; do echo $file $(od -An -c $file); done
             for lun in lun_*; do echo $lun $(cat $lun/write_protect) $(readlink -f $lun/[!sw]*); done"
        ))
    }
}

impl Drop for LioTarget {
    fn drop(&mut self) {
        drop(self.shell.kill());
        drop(self.shell.wait());
    }
}

/// A thread that keeps writing through one iSCSI session.
struct Writer {
    /// Receives one message for each completed round of writes.
    rounds: Receiver<()>,
    thread: JoinHandle<io::Result<u8>>,
}

impl Writer {
    /// Starts a writer. `index` selects its range of blocks. After `max_buffered_rounds` rounds of writes,
    /// the writer pauses until [`Self::assert_progress`] is called.
    fn new(mut session: Session, index: u8, max_buffered_rounds: usize) -> Self {
        assert_eq!(session.fill_block(1, index * WRITES_PER_ROUND).unwrap(), 0);
        let (round_done, rounds) = sync_channel(max_buffered_rounds);
        let thread = std::thread::spawn(move || {
            write_until_failure(&mut session, index * WRITES_PER_ROUND, &round_done)
        });
        Self { rounds, thread }
    }

    /// Asserts that the writer completes a round that it starts after this call.
    fn assert_progress(&self) {
        while self.rounds.try_recv().is_ok() {}
        for _ in 0..2 {
            self.rounds.recv_timeout(DEADLINE).expect("the writer has stopped making progress");
        }
    }

    /// Stops the writer. Returns an error if its session had ended, and otherwise the SCSI status of the last
    /// write, which is 0 on success.
    fn stop(self) -> io::Result<u8> {
        drop(self.rounds);
        self.thread.join().unwrap()
    }
}

/// Writes in rounds until a write fails or the receiver of `round_done` is dropped.
fn write_until_failure(
    session: &mut Session,
    first_block: u8,
    round_done: &SyncSender<()>,
) -> io::Result<u8> {
    for fill in (1..=200).cycle() {
        for block in first_block..first_block + WRITES_PER_ROUND {
            session.send_command(&write_request(fill, block))?;
        }
        for _ in 0..WRITES_PER_ROUND {
            let status = session.receive_reply()?.status;
            if status != 0 {
                return Ok(status);
            }
        }
        if round_done.send(()).is_err() {
            break;
        }
    }
    Ok(0)
}

/// Starts an off command that blocks on the target, and cancels it while it is blocked, which closes the
/// driver's SSH connection.
async fn start_blocked_off_and_cancel(mut lio: LioTarget, initiator: &str) -> LioTarget {
    let mut device = lio.device(initiator);
    let rmdir_is_blocked = format!(
        "p=$(pidof rmdir) && tr '\\000' ' ' </proc/$p/cmdline | grep -q 'acls/{initiator} $' && grep -q '^State:.D' /proc/$p/status"
    );
    let blocked = tokio::task::spawn_blocking(move || {
        lio.wait_for(&rmdir_is_blocked);
        lio
    });
    tokio::select! {
        lio = blocked => lio.unwrap(),
        result = run(&mut device, DeviceCommand::Off) => panic!("the off command should have blocked, but returned {result:?}"),
    }
}

/// Returns whether the driver reports "off". A reading that times out counts as not off.
async fn is_off(device: &mut LunDriver) -> bool {
    let reading = device.run(DeviceCommand::Read, (tokio::time::Instant::now() + SHORT_TIMEOUT).into()).await;
    reading == Ok(DeviceResponse::Reading(DeviceReading::Off))
}

/// Polls until the driver reports "off".
async fn wait_until_off(device: &mut LunDriver) {
    let deadline = Instant::now() + DEADLINE;
    while run(device, DeviceCommand::Read).await != Ok(DeviceResponse::Reading(DeviceReading::Off)) {
        assert!(Instant::now() < deadline, "timed out waiting for the device to read as off");
    }
}

fn is_rejected(login: io::Result<Session>) -> bool {
    login.is_err_and(|error| error.to_string() == AUTHORIZATION_FAILURE)
}

#[tokio::test]
#[ignore = "at a LIO: cargo lab guests lun"]
async fn lio_off_ends_only_the_victims_sessions_and_on_restores_access() {
    let mut lio = LioTarget::reset();
    let original_acl = lio.read_acl(INITIATOR_B);
    let host_c_acl = lio.read_acl(INITIATOR_C);
    assert!(original_acl.contains("lun_7 1 /sys/kernel/config/target/iscsi/"), "{original_acl}");
    let mut device = lio.device(INITIATOR_B);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!((verified.may_fence, verified.reading), (true, DeviceReading::On));
    assert_eq!(
        device.run(DeviceCommand::Off, quorum_lost_after(1)).await,
        Err(DeviceError::Cancelled),
        "SAFE-2: the command must not be sent without a quorum"
    );
    let host_c_writer = Writer::new(lio.session(INITIATOR_C, 1).unwrap(), 3, 0);
    let writers =
        [1, 2].map(|index| Writer::new(lio.session(INITIATOR_B, index).unwrap(), index, UNLIMITED_ROUNDS));
    assert!(lio.can_log_in(INITIATOR_B, "") && lio.can_log_in(INITIATOR_C, ""));
    for writer in [&host_c_writer, &writers[0], &writers[1]] {
        writer.assert_progress();
    }

    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    let blocks_at_fence = lio.first_bytes_on_disk();
    for writer in writers {
        let result = writer.stop();
        assert!(!matches!(result, Ok(0)), "{result:?}");
    }
    assert!(is_rejected(lio.session(INITIATOR_B, 1)) && !lio.can_log_in(INITIATOR_B, ""));
    host_c_writer.assert_progress();
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!((lio.read_acl(INITIATOR_B), lio.read_acl(INITIATOR_C)), (String::new(), host_c_acl.clone()));
    let blocks_later = lio.first_bytes_on_disk();
    assert_eq!(blocks_later[4..12], blocks_at_fence[4..12], "b's blocks must not change after the fence");
    assert!(blocks_later[4..12].iter().all(|fill| *fill != 0), "{blocks_later:?}");

    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!((lio.read_acl(INITIATOR_B), lio.read_acl(INITIATOR_C)), (original_acl, host_c_acl));
    assert_eq!(lio.session(INITIATOR_B, 1).unwrap().fill_block(231, 4).unwrap(), 0);
    assert_eq!(lio.first_bytes_on_disk()[4], 231);
    assert!(lio.can_log_in(INITIATOR_B, ""));
    // Host c, which was not fenced, is still using its original session.
    host_c_writer.assert_progress();
    assert_eq!(host_c_writer.stop().unwrap(), 0);
}

#[tokio::test]
#[ignore = "at a LIO: cargo lab guests lun"]
async fn lio_on_restores_the_passwords_and_settings_of_the_acl() {
    let mut lio = LioTarget::reset();
    // The values have no trailing newline, as with LIO's own tools. A newline would become part of the value.
    lio.sh(&format!(
        "cd acls/{INITIATOR_B}; printf a-tag >tag; echo 32 >cmdsn_depth; echo 1 >attrib/authentication
         printf b >auth/userid; printf 'its own secret' >auth/password
         printf store >auth/userid_mutual; printf store-secret >auth/password_mutual"
    ));
    let original_acl = lio.read_acl(INITIATOR_B);
    let credentials = "b%its own secret@";
    assert!(
        lio.can_log_in(INITIATOR_B, credentials)
            && !lio.can_log_in(INITIATOR_B, "")
            && !lio.can_log_in(INITIATOR_B, "b%wrong-secret-@")
    );
    let mut device = lio.device(INITIATOR_B);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert!(!lio.can_log_in(INITIATOR_B, credentials));
    // SAFE-6: the saved ACL contains passwords, so only root may read it.
    assert_eq!(lio.sh("stat -c %a /run/palisade-lun"), "700");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(lio.read_acl(INITIATOR_B), original_acl);
    assert!(lio.can_log_in(INITIATOR_B, credentials) && !lio.can_log_in(INITIATOR_B, ""));
    // An on command that was interrupted after its first step leaves an empty ACL, which grants access to no
    // LUN. The next on command completes it.
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    lio.sh(&format!("mkdir acls/{INITIATOR_B}"));
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    assert_ne!(lio.session(INITIATOR_B, 1).unwrap().fill_block(241, 1).unwrap(), 0);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!((read_state(&mut device).await, lio.read_acl(INITIATOR_B)), (DeviceReading::On, original_acl));
    assert_ne!(lio.first_bytes_on_disk()[1], 241);
}

/// SAFE-4: in each of these situations the initiator has access or may have it, so the driver must not report
/// "off".
#[tokio::test]
#[ignore = "at a LIO: cargo lab guests lun"]
async fn lio_safe_4_target_is_not_reported_as_off_while_the_initiator_may_have_access() {
    let mut lio = LioTarget::reset();
    let mut device = lio.device(INITIATOR_B);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert!(is_rejected(lio.session(INITIATOR_B, 1)));

    // LIO's demo mode accepts initiators without an ACL, and their sessions remain open after demo mode is
    // disabled.
    lio.sh("echo 1 >attrib/generate_node_acls");
    let mut session =
        lio.session(INITIATOR_B, 1).expect("the initiator should be able to log in without an ACL");
    assert_eq!(session.fill_block(221, 1).unwrap(), 0);
    assert_off_refused(&mut device, "demo mode").await;
    lio.sh("echo 0 >attrib/generate_node_acls");
    assert_eq!(session.fill_block(222, 1).unwrap(), 0);
    close_demo_session(&mut lio, session);
    // The kernel enabled `cache_dynamic_acls` automatically along with demo mode. An initiator that demo mode
    // once accepted can therefore log in again, although it has no visible ACL.
    assert_eq!(lio.sh("cat attrib/generate_node_acls attrib/cache_dynamic_acls"), "0\n1");
    assert_off_refused(&mut device, "cache_dynamic_acls=0").await;
    let mut session =
        lio.session(INITIATOR_B, 1).expect("the initiator should be able to log in without an ACL");
    assert_eq!(session.fill_block(223, 1).unwrap(), 0);
    lio.sh("echo 0 >attrib/cache_dynamic_acls");
    assert_off_refused(&mut device, "end the sessions of these initiators").await;
    assert_eq!(session.fill_block(224, 1).unwrap(), 0);
    close_demo_session(&mut lio, session);
    assert!(is_rejected(lio.session(INITIATOR_B, 1)));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    // A write-protected demo mode still accepts any initiator.
    lio.sh("echo 1 >attrib/demo_mode_write_protect; echo 1 >attrib/generate_node_acls");
    let mut session = lio.session(INITIATOR_B, 1).unwrap();
    assert_ne!(session.fill_block(225, 1).unwrap(), 0);
    assert_off_refused(&mut device, "demo mode").await;
    lio.sh("for setting in generate_node_acls cache_dynamic_acls demo_mode_write_protect; do echo 0 >attrib/$setting; done");
    close_demo_session(&mut lio, session);
    assert!(is_rejected(lio.session(INITIATOR_B, 1)));

    // A second portal group is not covered by the ACL that the driver has removed.
    lio.sh("mkdir ../tpgt_2");
    assert_off_refused(&mut device, "exactly one portal group, not 2").await;
    lio.sh("rmdir ../tpgt_2");
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);

    // An initiator that the target does not know is probably misspelt, so its absence proves nothing.
    let mut mistyped = lio.device("iqn.2026-01.example:bb");
    assert_off_refused(&mut mistyped, "has no ACL").await;
    let failure = run(&mut mistyped, DeviceCommand::On).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("not blocked")),
        "{failure}"
    );

    // If the ACL is recreated by hand, the reading is no longer "off". Another off command removes the ACL
    // and ends its session.
    lio.sh(&format!("mkdir acls/{INITIATOR_B} acls/{INITIATOR_B}/lun_0; ln -s $PWD/lun/lun_0 acls/{INITIATOR_B}/lun_0/anew"));
    let writer = Writer::new(lio.session(INITIATOR_B, 1).unwrap(), 1, UNLIMITED_ROUNDS);
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    writer.assert_progress();
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    let result = writer.stop();
    assert!(!matches!(result, Ok(0)), "{result:?}");
}

/// Closes a session that demo mode has accepted, and waits until the target no longer lists it.
fn close_demo_session(lio: &mut LioTarget, session: Session) {
    drop(session);
    lio.wait_for("[ -z \"$(tr -d '\\000' <dynamic_sessions)\" ]");
}

/// Asserts that the reading is unknown, and that an off command is refused with an error that contains
/// `message`.
async fn assert_off_refused(device: &mut LunDriver, message: &str) {
    assert_eq!(read_state(device).await, DeviceReading::Unknown, "{message}");
    let failure = run(device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains(message)), "{failure}");
}

/// SAFE-4: a write that the target has accepted can still reach the disk, so the driver must not report "off"
/// until that write has finished. This also holds if the off command was cancelled in the meantime.
#[tokio::test]
#[ignore = "at a LIO: cargo lab guests lun"]
async fn lio_safe_4_target_is_not_reported_as_off_while_a_write_is_pending() {
    let mut lio = LioTarget::reset();
    // Move LUN 0 of host b to a file system that the test can freeze.
    lio.sh(&format!(
        "modprobe loop; modprobe ext4
         dd if=/dev/zero of=/tmp/image bs=1M count=8; mke2fs -F /tmp/image; mkdir -p /mnt; mount -t ext2 -o loop /tmp/image /mnt
         dd if=/dev/zero of=/mnt/disk bs=1M count=1; losetup /dev/loop7 /mnt/disk
         disk=/sys/kernel/config/target/core/iblock_7/disk; mkdir -p $disk; echo udev_path=/dev/loop7 >$disk/control; echo 1 >$disk/enable
         mkdir lun/lun_9; ln -s $disk lun/lun_9/disk; rm acls/{INITIATOR_B}/lun_0/here; ln -s $PWD/lun/lun_9 acls/{INITIATOR_B}/lun_0/here"
    ));
    let mut device = lio.device(INITIATOR_B);
    let mut session = lio.session(INITIATOR_B, 1).unwrap();
    assert_eq!(session.fill_block(11, 1).unwrap(), 0);
    let read_block_script = "sync; od -An -tu1 -j512 -N1 /mnt/disk";
    assert_eq!(lio.sh(read_block_script).trim(), "11");

    lio.sh("fsfreeze --freeze /mnt");
    session.send_command(&write_request(21, 1)).unwrap();
    lio.wait_for("grep -q ' 1$' /sys/block/loop7/inflight");
    let mut lio = start_blocked_off_and_cancel(lio, INITIATOR_B).await;
    let was_off = is_off(&mut device).await;
    let writes_in_flight = lio.sh("cat /sys/block/loop7/inflight; fsfreeze --unfreeze /mnt");
    assert!(!was_off && writes_in_flight.ends_with(" 1"), "{writes_in_flight}");
    wait_until_off(&mut device).await;
    assert!(session.receive_reply().and_then(|_| session.fill_block(31, 1)).is_err());
    assert!(is_rejected(lio.session(INITIATOR_B, 1)));
    assert_eq!(lio.sh(read_block_script).trim(), "21");
}

/// SAFE-4: an initiator that completes its login after the off command cannot write. The driver must still
/// not report "off" until that session has ended.
#[tokio::test]
#[ignore = "at a LIO: cargo lab guests lun"]
async fn lio_safe_4_target_is_not_reported_as_off_while_an_earlier_login_is_pending() {
    let lio = LioTarget::reset();
    let mut device = lio.device(INITIATOR_B);
    let login = Session::begin_login(&lio.unit, INITIATOR_B, 1).unwrap();
    let mut lio = start_blocked_off_and_cancel(lio, INITIATOR_B).await;
    let mut session = login.finish_login(1).unwrap();
    let before = lio.first_bytes_on_disk();
    assert_ne!(session.fill_block(211, 1).unwrap(), 0);
    assert_eq!(lio.first_bytes_on_disk(), before);
    assert!(!is_off(&mut device).await);
    drop(session);
    wait_until_off(&mut device).await;
    assert!(is_rejected(lio.session(INITIATOR_B, 1)));
}
