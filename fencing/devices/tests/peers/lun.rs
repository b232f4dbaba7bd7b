//! Tests the driver that revokes a host's access to a LUN by logging in to the iSCSI target over SSH. For
//! this driver, "off" means that the host's initiator has no access and no session.
//!
//! Most tests use a real tgtd with sessions that write to the disk. One test uses plain files that imitate
//! the configfs tree of LIO, Linux's iSCSI target, so that it can simulate interrupted commands. `lio.rs` has
//! the tests against a real LIO.

use crate::enforcing;
use crate::iscsi::{data_len, field, flag, opcode};
use crate::outcome::quorum_lost_after;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use enforcing::points::{
    INITIATOR_B, INITIATOR_C, TARGET_IQN, TGTADM, lun_driver, start_tgtd, start_tgtd_with_disk,
};
use enforcing::{DEADLINE, Lab, connect, read_state, run};
use palisade_devices::FenceDriver as _;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};

const BLOCK_SIZE: usize = 512;

/// A minimal iSCSI session (RFC 3720), which can log in and write a block.
struct Session {
    stream: TcpStream,
    /// The sequence number of the next command (CmdSN).
    command_sn: u32,
    /// The expected sequence number of the next status (ExpStatSN).
    status_sn: u32,
}

impl Session {
    /// Logs in from `from`, an address of the host that is to be isolated (the victim). Returns `None` if the
    /// target rejects the initiator.
    fn open(lab: &Lab, initiator: &str, from: &'static str) -> Option<Self> {
        let stream =
            lab.victim.run_inside(move || connect(from.parse().unwrap(), "10.0.0.1:3260".parse().unwrap()));
        let stream = stream.expect("the portal should accept connections");
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut session = Self { stream, command_sn: 1, status_sn: 0 };
        let keys = format!(
            "InitiatorName={initiator}\0SessionType=Normal\0TargetName={TARGET_IQN}\0HeaderDigest=None\0DataDigest=None\0"
        );
        let mut header = [0; 48];
        header[0] = opcode::IMMEDIATE_LOGIN_REQUEST;
        // These flags ask to go from the operational stage directly to the full feature phase.
        header[1] = 0x87;
        header[field::ISID].copy_from_slice(&[0x80, 0, 0, 1, 0, 1]);
        session.send(header, keys.as_bytes()).unwrap();
        let response = session.receive().unwrap();
        // Status class 0 means success, and 2 means that the initiator was rejected.
        let status_class = response[field::LOGIN_STATUS_CLASS];
        assert_eq!(
            (response[0] & opcode::MASK, status_class == 0 || status_class == 2),
            (opcode::LOGIN_RESPONSE, true),
            "{response:x?}"
        );
        if status_class == 0 { Some(session) } else { None }
    }

    fn send(&mut self, mut header: [u8; 48], data: &[u8]) -> io::Result<()> {
        let len = u32::try_from(data.len()).unwrap().to_be_bytes();
        header[field::DATA_LEN].copy_from_slice(&len[1..]);
        header[field::COMMAND_SN].copy_from_slice(&self.command_sn.to_be_bytes());
        header[field::EXPECTED_STATUS_SN].copy_from_slice(&self.status_sn.to_be_bytes());
        let padding = [0; 3];
        self.stream
            .write_all(&[&header[..], data, &padding[..data.len().next_multiple_of(4) - data.len()]].concat())
    }

    fn receive(&mut self) -> io::Result<[u8; 48]> {
        let mut header = [0; 48];
        self.stream.read_exact(&mut header)?;
        let len = data_len(&header);
        self.stream.read_exact(&mut vec![0; len.next_multiple_of(4)])?;
        self.status_sn = u32::from_be_bytes(header[field::STATUS_SN].try_into().unwrap()) + 1;
        Ok(header)
    }

    /// Fills `block` with the byte `fill`, and returns whether the target reports success.
    fn write(&mut self, block: u8, fill: u8) -> bool {
        // The first command of a session fails with a unit attention, so retry it.
        (0..3).any(|_| self.try_write(block, fill).is_ok_and(|succeeded| succeeded))
    }

    fn try_write(&mut self, block: u8, fill: u8) -> io::Result<bool> {
        self.start_write(block, fill)?;
        self.receive_status()
    }

    fn start_write(&mut self, block: u8, fill: u8) -> io::Result<()> {
        let mut header = [0; 48];
        header[0] = opcode::SCSI_COMMAND;
        header[1] = flag::FINAL | flag::WRITE | flag::SIMPLE_TASK;
        header[field::LUN] = 1;
        header[field::TRANSFER_LEN].copy_from_slice(&u32::try_from(BLOCK_SIZE).unwrap().to_be_bytes());
        // The SCSI command is WRITE(10), for one block.
        header[field::CDB..field::CDB + 10].copy_from_slice(&[0x2a, 0, 0, 0, 0, block, 0, 0, 1, 0]);
        self.send(header, &[fill; BLOCK_SIZE])?;
        self.command_sn += 1;
        Ok(())
    }

    /// Sends TEST UNIT READY, and returns whether it succeeds.
    fn is_ready(&mut self) -> io::Result<bool> {
        let mut header = [0; 48];
        header[0] = opcode::SCSI_COMMAND;
        header[1] = flag::FINAL | flag::SIMPLE_TASK;
        header[field::LUN] = 1;
        self.send(header, &[])?;
        self.command_sn += 1;
        self.receive_status()
    }

    /// Waits for the next SCSI response, and returns whether it reports success.
    fn receive_status(&mut self) -> io::Result<bool> {
        let response = self.receive()?;
        assert_eq!(response[0] & opcode::MASK, opcode::SCSI_RESPONSE, "{response:x?}");
        Ok(response[field::RESPONSE] == 0 && response[field::SCSI_STATUS] == 0)
    }
}

/// Returns whether libiscsi, an independent client, can log in as `initiator`.
fn can_log_in(lab: &Lab, initiator: &str) -> bool {
    let url = format!("iscsi://10.0.0.1/{TARGET_IQN}/1");
    lab.victim
        .sh(&format!("iscsi-inq -i {initiator} {url} 2>&1 || :"))
        .contains("Peripheral Qualifier:CONNECTED")
}

/// Reads the first byte of `block` directly from the file that backs the LUN.
fn first_byte_on_disk(lab: &Lab, block: u8) -> u8 {
    fs::read(lab.path("disk")).unwrap()[usize::from(block) * BLOCK_SIZE]
}

#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn off_ends_only_the_victims_sessions_and_on_restores_access() {
    let lab = Lab::new();
    let _tgtd = start_tgtd(&lab);
    let mut device = lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_B);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(verified.identity.0, format!("root@10.9.0.2:2222 for {INITIATOR_B} at {TARGET_IQN}"));
    assert_eq!((verified.may_fence, verified.reading), (true, DeviceReading::On));
    let mut sessions = [(); 2].map(|()| Session::open(&lab, INITIATOR_B, "10.0.0.2:0").unwrap());
    let mut neighbour = Session::open(&lab, INITIATOR_C, "10.0.0.3:0").unwrap();
    assert!(sessions[0].write(1, 11) && sessions[1].write(2, 12) && neighbour.write(3, 13));
    assert_eq!([1, 2, 3].map(|block| first_byte_on_disk(&lab, block)), [11, 12, 13]);
    assert!(
        can_log_in(&lab, INITIATOR_B),
        "the login failed; this test needs iscsi-inq from the package libiscsi-bin"
    );

    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert!(!sessions[0].write(1, 21) && !sessions[1].write(2, 22) && neighbour.write(3, 23));
    assert_eq!([1, 2, 3].map(|block| first_byte_on_disk(&lab, block)), [11, 12, 23]);
    assert!(
        Session::open(&lab, INITIATOR_B, "10.0.0.2:0").is_none()
            && !can_log_in(&lab, INITIATOR_B)
            && can_log_in(&lab, INITIATOR_C)
    );
    // A second driver revokes and restores the access of the neighbouring host c, without affecting host b.
    let mut neighbour_device = lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_C);
    assert_eq!(run(&mut neighbour_device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        (read_state(&mut neighbour_device).await, read_state(&mut device).await),
        (DeviceReading::Off, DeviceReading::Off)
    );
    assert!(!neighbour.write(3, 33) && Session::open(&lab, INITIATOR_C, "10.0.0.3:0").is_none());
    assert_eq!(run(&mut neighbour_device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));

    assert_eq!(
        (read_state(&mut neighbour_device).await, read_state(&mut device).await),
        (DeviceReading::On, DeviceReading::Off)
    );
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert!(Session::open(&lab, INITIATOR_B, "10.0.0.2:0").unwrap().write(1, 31));
    assert_eq!(first_byte_on_disk(&lab, 1), 31);
}

/// SAFE-4: in each of these situations the initiator has access or may have it, so the driver must not report
/// "off".
#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn safe_4_target_is_not_reported_as_off_while_the_initiator_may_have_access() {
    let lab = Lab::new();
    let daemon = start_tgtd(&lab);
    let mut device = lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_B);
    lab.gateway.sh(&format!("{TGTADM} --op bind --mode target --tid 1 -I ALL"));
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut device, command).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.contains("accepts any initiator at ALL")),
            "{failure}"
        );
    }
    lab.gateway.sh(&format!("{TGTADM} --op unbind --mode target --tid 1 -I ALL"));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    lab.gateway.sh(&format!("{TGTADM} --op bind --mode target --tid 1 -I 10.0.0.2"));
    assert!(
        Session::open(&lab, INITIATOR_B, "10.0.0.2:0").is_some(),
        "binding the address should let the initiator log in again"
    );
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    lab.gateway.sh(&format!("{TGTADM} --op unbind --mode target --tid 1 -I 10.0.0.2"));
    lab.gateway.sh(&format!("{TGTADM} --op bind --mode target --tid 1 -Q {INITIATOR_B}"));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    // A session that began before the initiator was unbound can still write.
    let mut session = Session::open(&lab, INITIATOR_B, "10.0.0.2:0").unwrap();
    lab.gateway.sh(&format!("{TGTADM} --op unbind --mode target --tid 1 -Q {INITIATOR_B}"));
    assert!(session.write(1, 41));
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert!(!session.write(1, 51));
    // An initiator that the target does not know is probably misspelt, so its absence proves nothing.
    let mut mistyped = lun_driver(&lab.ssh_settings(), "tgt", "iqn.2026-01.example:bb");
    assert_eq!(read_state(&mut mistyped).await, DeviceReading::Unknown);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut mistyped, command).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.contains("does not list the initiator")),
            "{failure}"
        );
    }
    let failure = run(&mut mistyped, DeviceCommand::On).await.unwrap_err();
    assert!(matches!(failure, DeviceError::MalformedResponse { .. }), "{failure}");
    // If the target daemon has stopped, the driver reports an error instead of "off".
    drop(daemon);
    let failure = run(&mut device, DeviceCommand::Read).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("tgt daemon")), "{failure}");
}

/// Keeps a file system on the gateway frozen until this value is dropped. Writes to a frozen file system
/// block, and the writer cannot even be killed.
struct FreezeGuard<'a> {
    lab: &'a Lab,
    mount_point: String,
}

impl<'a> FreezeGuard<'a> {
    fn new(lab: &'a Lab, mount_point: String) -> Self {
        lab.gateway.sh(&format!("fsfreeze -f {mount_point}"));
        Self { lab, mount_point }
    }
}

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        self.lab.gateway.sh(&format!("fsfreeze -u {}", self.mount_point));
    }
}

/// SAFE-4: a write that the target has accepted can still reach the disk, so the driver must not report "off"
/// until that write has finished.
#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn safe_4_target_is_not_reported_as_off_while_a_write_is_pending() {
    let lab = Lab::new();
    let path = lab.dir.path().display();
    // The LUN gets its own file system, so that the test can freeze it. The mount is visible only to the
    // gateway.
    lab.gateway.sh(&format!(
        "mkdir {path}/mount; truncate -s 16M {path}/image; mkfs.ext4 -q {path}/image; mount -o loop {path}/image {path}/mount"
    ));
    lab.gateway.sh(&format!("truncate -s 1M {path}/mount/disk"));
    let _tgtd = start_tgtd_with_disk(&lab, &lab.path("mount/disk"));
    let mut device = lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_B);
    let mut session = Session::open(&lab, INITIATOR_B, "10.0.0.2:0").unwrap();
    assert!(session.write(1, 11));
    let frozen = FreezeGuard::new(&lab, format!("{path}/mount"));
    session.start_write(1, 21).unwrap();
    assert!(
        session.is_ready().unwrap(),
        "the target should answer, which shows that it has received the earlier write"
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    drop(frozen);
    let deadline = Instant::now() + DEADLINE;
    while read_state(&mut device).await != DeviceReading::Off {
        assert!(Instant::now() < deadline, "timed out waiting for the session to end");
    }
}

/// SAFE-2: the quorum is lost either before the command starts, or right before it is sent.
#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn safe_2_command_without_a_quorum_changes_nothing() {
    let lab = Lab::new();
    let _tgtd = start_tgtd(&lab);
    let mut device = lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_B);
    let mut session = Session::open(&lab, INITIATOR_B, "10.0.0.2:0").unwrap();
    for checks in [0, 1] {
        assert_eq!(
            device.run(DeviceCommand::Off, quorum_lost_after(checks)).await,
            Err(DeviceError::Cancelled),
            "quorum lost after {checks} checks"
        );
        assert_eq!(read_state(&mut device).await, DeviceReading::On);
    }
    assert!(session.write(1, 11));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::On, quorum_lost_after(1)).await, Err(DeviceError::Cancelled));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
}

/// Imitates LIO's configfs tree with plain files, and installs `mkdir` and `rmdir` commands that behave as
/// they do on configfs. Attribute files appear and disappear with their directory, and a directory cannot be
/// removed while it contains LUN mappings.
fn create_fake_configfs(lab: &Lab) {
    lab.gateway.sh(&format!(
        r#"cat >/usr/local/sbin/rmdir <<'END'
#!/bin/sh
for below in "$1"/lun_*; do [ ! -d "$below" ] || exit 1; done
for link in "$1"/*; do [ ! -L "$link" ] || exit 1; done
rm -r "$1"
END
cat >/usr/local/sbin/mkdir <<'END'
#!/bin/sh
/bin/mkdir "$@" || exit 1
case $1 in
*/acls/*/lun_*) echo 0 >"$1/write_protect" ;;
*/acls/*) /bin/mkdir "$1/attrib" "$1/auth"; echo 64 >"$1/cmdsn_depth"; echo 3 >"$1/attrib/dataout_timeout"; echo >"$1/auth/userid"; echo >"$1/auth/password" ;;
esac
END
chmod 755 /usr/local/sbin/*
tpg=/sys/kernel/config/target/iscsi/{TARGET_IQN}/tpgt_1
/bin/mkdir -p $tpg/attrib $tpg/lun/lun_0 $tpg/lun/lun_1 $tpg/acls; echo 0 >$tpg/attrib/generate_node_acls; echo 0 >$tpg/attrib/cache_dynamic_acls; : >$tpg/dynamic_sessions
for initiator in {INITIATOR_B} {INITIATOR_C}; do
    acl=$tpg/acls/$initiator
    mkdir $acl; echo secret-of-$initiator >$acl/auth/password; echo 5 >$acl/attrib/dataout_timeout
    mkdir $acl/lun_0; ln -s $tpg/lun/lun_0 $acl/lun_0/x; mkdir $acl/lun_7; ln -s $tpg/lun/lun_1 $acl/lun_7/y; echo 1 >$acl/lun_7/write_protect
done"#
    ));
}

/// Returns the relevant settings and LUN mappings of an initiator's ACL, or an empty string if there is no
/// ACL. Line endings are normalised, because the real kernel adds its own.
fn read_acl(lab: &Lab, initiator: &str) -> String {
    lab.gateway.sh(&format!(
        "cd /sys/kernel/config/target/iscsi/{TARGET_IQN}/tpgt_1/acls; [ -d {initiator} ] || exit 0; cd {initiator}
         for file in cmdsn_depth attrib/dataout_timeout auth/password; do echo $(cat $file); done; for lun in lun_*; do echo $lun $(cat $lun/write_protect) $(readlink $lun/[!w]*); done"
    ))
}

/// An off command saves the ACL and removes it, and an on command must restore it exactly.
#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn acl_in_imitated_configfs_is_removed_and_restored() {
    let lab = Lab::new();
    create_fake_configfs(&lab);
    let original_acl = read_acl(&lab, INITIATOR_B);
    let neighbour_acl = read_acl(&lab, INITIATOR_C);
    assert!(original_acl.contains("secret-of-") && original_acl.lines().count() == 5, "{original_acl}");
    let mut device = lun_driver(&lab.ssh_settings(), "lio", INITIATOR_B);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(verified.reading, DeviceReading::On);
    assert_eq!(
        device.run(DeviceCommand::Off, quorum_lost_after(1)).await,
        Err(DeviceError::Cancelled),
        "SAFE-2: the command must not be sent without a quorum"
    );
    assert_eq!(read_acl(&lab, INITIATOR_B), original_acl);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(
        (read_acl(&lab, INITIATOR_B), read_acl(&lab, INITIATOR_C)),
        (String::new(), neighbour_acl.clone())
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    // SAFE-6: the saved ACL contains a password, so only root may read it.
    assert_eq!(lab.gateway.sh("stat -c %a /run/palisade-lun"), "700\n");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(
        (read_acl(&lab, INITIATOR_B), read_acl(&lab, INITIATOR_C)),
        (original_acl.clone(), neighbour_acl)
    );

    // An interrupted off command has already saved the complete ACL. Repeating the command must not replace
    // the saved ACL with the partly removed one.
    let remove_one_mapping = "cd /sys/kernel/config/target/iscsi/*/tpgt_1/acls/iqn.2026-01.example:b; rm lun_0/x lun_0/palisade 2>/dev/null || :; rmdir $PWD/lun_0";
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    lab.gateway.sh("cp -a /run/palisade-lun /run/kept");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    lab.gateway.sh(&format!(
        "cp -a /run/kept /run/palisade-lun.new; cp -a /run/palisade-lun.new/. /run/palisade-lun; {remove_one_mapping}"
    ));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_acl(&lab, INITIATOR_B), original_acl);

    // An interrupted on command is completed by the next one, whether it had restored nothing, a part, or
    // everything.
    for interruption in [
        "rm -f lun_?/palisade; rmdir $PWD/lun_0; rmdir $PWD/lun_7; rmdir $PWD",
        "rm -f lun_0/x lun_0/palisade; rmdir $PWD/lun_0",
        "true",
    ] {
        lab.gateway.sh(&format!(
            "rm -rf /run/palisade-lun; cp -a /run/kept /run/palisade-lun; cd /sys/kernel/config/target/iscsi/*/tpgt_1/acls/{INITIATOR_B} || exit 1
             {interruption}"
        ));
        assert_ne!(read_state(&mut device).await, DeviceReading::On, "{interruption}");
        assert_eq!(
            run(&mut device, DeviceCommand::On).await,
            Ok(DeviceResponse::Acknowledged),
            "{interruption}"
        );
        assert_eq!(read_state(&mut device).await, DeviceReading::On, "{interruption}");
        assert_eq!(read_acl(&lab, INITIATOR_B), original_acl, "{interruption}");
    }

    // SAFE-4: the driver must not report "off" if the target accepts initiators without an ACL, has another
    // portal group, or has no record of this initiator.
    let group = format!("/sys/kernel/config/target/iscsi/{TARGET_IQN}/tpgt_1");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    for (change, message, undo) in [
        (
            format!("echo 1 >{group}/attrib/generate_node_acls"),
            "demo mode",
            format!("echo 0 >{group}/attrib/generate_node_acls"),
        ),
        (
            format!("echo 1 >{group}/attrib/cache_dynamic_acls"),
            "demo mode",
            format!("echo 0 >{group}/attrib/cache_dynamic_acls"),
        ),
        (
            format!("echo {INITIATOR_B} >{group}/dynamic_sessions"),
            "demo mode",
            format!(": >{group}/dynamic_sessions"),
        ),
        (format!("cp -r {group} {group}1"), "exactly one portal group, not 2", format!("rm -r {group}1")),
        (
            "mv /run/palisade-lun /run/away".to_owned(),
            "has no ACL",
            "mv /run/away /run/palisade-lun".to_owned(),
        ),
    ] {
        assert_eq!(read_state(&mut device).await, DeviceReading::Off);
        lab.gateway.sh(&change);
        assert_eq!(read_state(&mut device).await, DeviceReading::Unknown, "{change}");
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(matches!(&failure, DeviceError::Refused { code } if code.contains(message)), "{failure}");
        lab.gateway.sh(&undo);
    }
    let failure =
        run(&mut lun_driver(&lab.ssh_settings(), "lio", "iqn.2026-01.example:bb"), DeviceCommand::On)
            .await
            .unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("is not blocked")),
        "{failure}"
    );
}
