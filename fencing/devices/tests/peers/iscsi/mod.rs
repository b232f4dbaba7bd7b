//! An iSCSI initiator and target for testing the driver that fences with SCSI persistent reservations.
//!
//! The initiator is a minimal implementation of RFC 7143, which the driver uses in place of the kernel's
//! disks. The target treats each session as a separate initiator-target pair (I_T nexus), so a session can
//! stand for one path from one host to a disk. The target is Debian's `tgtd` on the loopback interface.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::cast_possible_truncation,
    reason = "test helpers may panic, and their lengths are small"
)]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_devices::scsi::{
    FenceSender, IoPath, ScsiConfig, ScsiDriver, ScsiPath, ScsiReply, ScsiRequest, StorageFabric,
};
use palisade_devices::{FenceDriver as _, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::{HostId, Incarnation};

use crate::configured::reservations;

pub const CLUSTER: &str = "edge-7";
pub const DEADLINE: Duration = Duration::from_secs(10);

/// The address of a logical unit on an iSCSI target.
#[derive(Clone, Debug)]
pub struct LogicalUnit {
    pub portal: SocketAddr,
    pub target: String,
    pub lun: u8,
    /// The NAA identifier from the Device Identification page (VPD page 83h).
    pub name: String,
}

/// The length of the basic header of an iSCSI protocol data unit (PDU).
const HEADER_LEN: usize = 48;

/// The opcodes in byte 0 of a PDU.
pub mod opcode {
    pub const MASK: u8 = 0x3f;
    pub const SCSI_COMMAND: u8 = 0x01;
    pub const IMMEDIATE_LOGIN_REQUEST: u8 = 0x43;
    pub const NOP_IN: u8 = 0x20;
    pub const SCSI_RESPONSE: u8 = 0x21;
    pub const LOGIN_RESPONSE: u8 = 0x23;
    pub const DATA_IN: u8 = 0x25;
    pub const ASYNC_MESSAGE: u8 = 0x32;
}

/// The flags in byte 1 of a PDU. Their meaning depends on the opcode.
pub mod flag {
    pub const FINAL: u8 = 0x80;
    pub const READ: u8 = 0x40;
    pub const WRITE: u8 = 0x20;
    pub const SIMPLE_TASK: u8 = 0x01;
    /// The login moves on to its next stage.
    pub const TRANSIT: u8 = 0x80;
    /// A Data-In PDU also carries the status of the command.
    pub const HAS_STATUS: u8 = 0x01;
}

/// The positions of the other fields in the header of a PDU.
pub mod field {
    use std::ops::Range;

    pub const RESPONSE: usize = 2;
    pub const SCSI_STATUS: usize = 3;
    pub const DATA_LEN: Range<usize> = 5..8;
    pub const ISID: Range<usize> = 8..14;
    pub const LUN: usize = 9;
    pub const TASK_TAG: Range<usize> = 16..20;
    pub const TRANSFER_LEN: Range<usize> = 20..24;
    pub const COMMAND_SN: Range<usize> = 24..28;
    pub const STATUS_SN: Range<usize> = 24..28;
    pub const EXPECTED_STATUS_SN: Range<usize> = 28..32;
    pub const CDB: usize = 32;
    pub const LOGIN_STATUS_CLASS: usize = 36;
    pub const LOGIN_STATUS_DETAIL: usize = 37;
}

// The stages of an iSCSI login.
const SECURITY_STAGE: u8 = 0;
const OPERATIONAL_STAGE: u8 = 1;
const FULL_FEATURE_PHASE: u8 = 3;

// SCSI status codes.
pub const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
const RESERVATION_CONFLICT: u8 = 0x18;

/// The sense key with which a logical unit reports an event, such as a reset, instead of running a command.
const UNIT_ATTENTION: u8 = 6;
/// The designator type of an NAA identifier in the Device Identification page.
const NAA_DESIGNATOR: u8 = 3;

/// Returns the length of the data that follows `header`, without padding.
pub fn data_len(header: &[u8; HEADER_LEN]) -> usize {
    let bytes = &header[field::DATA_LEN];
    u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]) as usize
}

/// An iSCSI session with one connection, which sends all commands to one logical unit.
pub struct Session {
    stream: TcpStream,
    lun: u8,
    task_tag: u32,
    /// The sequence number of the next command (CmdSN).
    command_sn: u32,
    /// The expected sequence number of the next status (ExpStatSN).
    status_sn: u32,
}

impl Session {
    /// Logs in as `initiator`, without authentication. `isid` distinguishes the sessions of one initiator.
    pub fn open(unit: &LogicalUnit, initiator: &str, isid: u8) -> std::io::Result<Self> {
        Self::begin_login(unit, initiator, isid)?.finish_login(isid)
    }

    /// Runs the first stage of a login, in which the initiator identifies itself.
    pub fn begin_login(unit: &LogicalUnit, initiator: &str, isid: u8) -> std::io::Result<Self> {
        let stream = TcpStream::connect(unit.portal)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut session = Self { stream, lun: unit.lun, task_tag: 1, command_sn: 1, status_sn: 0 };
        let text = [
            format!("InitiatorName={initiator}"),
            format!("TargetName={}", unit.target),
            "SessionType=Normal".into(),
            "AuthMethod=None".into(),
        ];
        session.login(isid, SECURITY_STAGE, OPERATIONAL_STAGE, &text)?;
        Ok(session)
    }

    /// Runs the second stage of a login, which negotiates the parameters of the session.
    pub fn finish_login(mut self, isid: u8) -> std::io::Result<Self> {
        let text = [
            "HeaderDigest=None".into(),
            "DataDigest=None".into(),
            "ErrorRecoveryLevel=0".into(),
            "InitialR2T=No".into(),
            "ImmediateData=Yes".into(),
            "MaxBurstLength=262144".into(),
            "FirstBurstLength=65536".into(),
            "MaxConnections=1".into(),
            "MaxOutstandingR2T=1".into(),
            "DefaultTime2Wait=0".into(),
            "DefaultTime2Retain=0".into(),
            "MaxRecvDataSegmentLength=262144".into(),
        ];
        self.login(isid, OPERATIONAL_STAGE, FULL_FEATURE_PHASE, &text)?;
        Ok(self)
    }

    fn login(&mut self, isid: u8, stage: u8, next_stage: u8, text: &[String]) -> std::io::Result<()> {
        let mut pdu = [0; HEADER_LEN];
        pdu[0] = opcode::IMMEDIATE_LOGIN_REQUEST;
        pdu[1] = flag::TRANSIT | stage << 2 | next_stage;
        pdu[field::ISID].copy_from_slice(&[0x80, 0, 0, 0x50, 0x61, isid]);
        pdu[field::TASK_TAG].copy_from_slice(&self.task_tag.to_be_bytes());
        pdu[field::COMMAND_SN].copy_from_slice(&self.command_sn.to_be_bytes());
        pdu[field::EXPECTED_STATUS_SN].copy_from_slice(&self.status_sn.to_be_bytes());
        let data: Vec<u8> = text.iter().flat_map(|line| line.bytes().chain([0])).collect();
        self.send(pdu, &data)?;
        let (response, _) = self.receive()?;
        let is_accepted = response[0] & opcode::MASK == opcode::LOGIN_RESPONSE
            && response[field::LOGIN_STATUS_CLASS] == 0
            && response[1] & flag::TRANSIT != 0;
        if !is_accepted {
            return Err(std::io::Error::other(format!(
                "login refused: {:02x}{:02x}",
                response[field::LOGIN_STATUS_CLASS],
                response[field::LOGIN_STATUS_DETAIL]
            )));
        }
        Ok(())
    }

    fn send(&mut self, mut pdu: [u8; HEADER_LEN], data: &[u8]) -> std::io::Result<()> {
        pdu[field::DATA_LEN].copy_from_slice(&(data.len() as u32).to_be_bytes()[1..]);
        let mut bytes = pdu.to_vec();
        bytes.extend(data);
        bytes.resize(HEADER_LEN + data.len().next_multiple_of(4), 0);
        self.stream.write_all(&bytes)
    }

    fn receive(&mut self) -> std::io::Result<([u8; HEADER_LEN], Vec<u8>)> {
        let mut pdu = [0; HEADER_LEN];
        self.stream.read_exact(&mut pdu)?;
        let length = data_len(&pdu);
        let mut data = vec![0; length.next_multiple_of(4)];
        self.stream.read_exact(&mut data)?;
        data.truncate(length);
        self.status_sn = u32::from_be_bytes(pdu[field::STATUS_SN].try_into().unwrap()).wrapping_add(1);
        Ok((pdu, data))
    }

    /// Sends a SCSI command without waiting for its reply.
    pub fn send_command(&mut self, request: &ScsiRequest) -> std::io::Result<()> {
        self.task_tag += 1;
        let direction = if !request.data_out.is_empty() {
            flag::WRITE
        } else if request.max_reply_len > 0 {
            flag::READ
        } else {
            0
        };
        let transfer_len = request.data_out.len().max(request.max_reply_len) as u32;
        let mut pdu = [0; HEADER_LEN];
        pdu[0] = opcode::SCSI_COMMAND;
        pdu[1] = flag::FINAL | flag::SIMPLE_TASK | direction;
        pdu[field::LUN] = self.lun;
        pdu[field::TASK_TAG].copy_from_slice(&self.task_tag.to_be_bytes());
        pdu[field::TRANSFER_LEN].copy_from_slice(&transfer_len.to_be_bytes());
        pdu[field::COMMAND_SN].copy_from_slice(&self.command_sn.to_be_bytes());
        pdu[field::EXPECTED_STATUS_SN].copy_from_slice(&self.status_sn.to_be_bytes());
        pdu[field::CDB..field::CDB + request.cdb.len()].copy_from_slice(&request.cdb);
        self.command_sn = self.command_sn.wrapping_add(1);
        self.send(pdu, &request.data_out)
    }

    /// Waits for the next reply to a SCSI command.
    pub fn receive_reply(&mut self) -> std::io::Result<ScsiReply> {
        let mut reply = ScsiReply::default();
        loop {
            let (pdu, data) = self.receive()?;
            match pdu[0] & opcode::MASK {
                opcode::SCSI_RESPONSE => {
                    if pdu[field::RESPONSE] != 0 {
                        return Err(std::io::Error::other(format!("response {:02x}h", pdu[field::RESPONSE])));
                    }
                    reply.status = pdu[field::SCSI_STATUS];
                    // The first two bytes hold the length of the sense data.
                    reply.sense = data.get(2..).unwrap_or_default().to_vec();
                    return Ok(reply);
                }
                opcode::DATA_IN => {
                    reply.data.extend(data);
                    if pdu[1] & flag::HAS_STATUS != 0 {
                        reply.status = pdu[field::SCSI_STATUS];
                        return Ok(reply);
                    }
                }
                // The target's pings and notifications are irrelevant to these tests.
                opcode::NOP_IN | opcode::ASYNC_MESSAGE => {}
                other => return Err(std::io::Error::other(format!("opcode {other:02x}h"))),
            }
        }
    }

    pub fn command(&mut self, request: &ScsiRequest) -> std::io::Result<ScsiReply> {
        self.send_command(request)?;
        self.receive_reply()
    }

    /// Writes a fixed pattern to `block`, and returns the SCSI status.
    pub fn write(&mut self, block: u8) -> u8 {
        self.fill_block(0xa5, block).unwrap()
    }

    /// Fills `block` with the byte `fill`, and returns the SCSI status. The write is repeated after each unit
    /// attention.
    pub fn fill_block(&mut self, fill: u8, block: u8) -> std::io::Result<u8> {
        loop {
            let reply = self.command(&write_request(fill, block))?;
            let is_unit_attention = reply.status == CHECK_CONDITION
                && reply.sense.get(2).is_some_and(|key| key & 0x0f == UNIT_ATTENTION);
            if !is_unit_attention {
                return Ok(reply.status);
            }
        }
    }
}

/// Builds a WRITE(10) command that fills `block` with the byte `fill`.
pub fn write_request(fill: u8, block: u8) -> ScsiRequest {
    let cdb = vec![0x2a, 0, 0, 0, 0, block, 0, 0, 1, 0];
    ScsiRequest { cdb, data_out: vec![fill; 512], max_reply_len: 0, timeout: Duration::from_secs(5) }
}

/// One path from a host to a logical unit.
pub struct HostPath {
    unit: LogicalUnit,
    session: Arc<Mutex<Session>>,
    /// The name of the path in error messages.
    name: String,
}

/// A simulated host with its paths to the target. The paths are ordered by logical unit, and each path has
/// its own session.
#[derive(Clone)]
pub struct Host {
    pub paths: Arc<Vec<HostPath>>,
    /// A hook that runs before each command that sends data to the target, such as a registration.
    pub before_change: Arc<dyn Fn() + Send + Sync>,
}

impl Host {
    /// Logs in `paths_per_unit` times for each logical unit.
    pub fn new(name: &str, units: &[LogicalUnit], paths_per_unit: u8) -> Self {
        let mut host_paths = Vec::new();
        for unit in units {
            for path in 0..paths_per_unit {
                // A second session with the same ISID would replace the first one (RFC 7143, section 6.3.5).
                let isid = host_paths.len() as u8 + 1;
                let session = Session::open(unit, &format!("iqn.2026-11.lab:{name}"), isid).unwrap();
                host_paths.push(HostPath {
                    unit: unit.clone(),
                    session: Arc::new(Mutex::new(session)),
                    name: format!("{name}{path}"),
                });
            }
        }
        Self { paths: Arc::new(host_paths), before_change: Arc::new(|| {}) }
    }

    /// Returns true if a write through `path` succeeds, and false if a reservation rejects it.
    pub fn can_write(&self, path: usize) -> bool {
        match self.paths[path].session.lock().unwrap().write(path as u8) {
            GOOD => true,
            RESERVATION_CONFLICT => false,
            other => panic!("a write ended with status {other:02x}h"),
        }
    }

    /// Returns the session of `path`, so that a test can send commands without the driver.
    pub fn session(&self, path: usize) -> Arc<Mutex<Session>> {
        Arc::clone(&self.paths[path].session)
    }
}

impl StorageFabric for Host {
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError> {
        let to_io_path = |path: &HostPath| {
            IoPath::Scsi(Box::new(SessionPath {
                session: Arc::clone(&path.session),
                name: path.name.clone(),
                before_change: Arc::clone(&self.before_change),
            }))
        };
        Ok(self.paths.iter().filter(|path| path.unit.name == lun).map(to_io_path).collect())
    }
}

/// Adapts an iSCSI session to the driver's [`ScsiPath`] trait.
struct SessionPath {
    session: Arc<Mutex<Session>>,
    name: String,
    before_change: Arc<dyn Fn() + Send + Sync>,
}

impl ScsiPath for SessionPath {
    fn name(&self) -> &str {
        &self.name
    }

    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError> {
        if !request.data_out.is_empty() {
            (self.before_change)();
        }
        let mut session = self.session.lock().unwrap();
        session.stream.set_read_timeout(Some(request.timeout)).unwrap();
        session.command(request).map_err(|error| DeviceError::Unreachable { error: error.to_string() })
    }
}

/// A running `tgtd` with its own control socket and port. The process is killed when this value is dropped.
pub struct Tgt {
    process: Child,
    control: String,
    portal: SocketAddr,
    dir: tempfile::TempDir,
}

impl Tgt {
    pub const IQN: &'static str = "iqn.2026-11.lab:san";

    /// Starts a target with `lun_count` logical units, and returns it with their addresses.
    pub fn start(lun_count: u8) -> (Self, Vec<LogicalUnit>) {
        let dir = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let portal = SocketAddr::from(([127, 0, 0, 1], port));
        // Each `tgtd` needs a unique ID of at most 15 bits for its control socket. All ephemeral ports have
        // the top bit set, so the port's lower 15 bits are unique.
        let control = (port & 0x7fff).to_string();
        let process = Command::new("tgtd")
            .args(["-f", "-C", &control, "--iscsi", &format!("portal={portal}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("tgtd (package tgt): {error}"));
        let tgt = Self { process, control, portal, dir };
        let started = Instant::now();
        while !tgt.admin(&["--op", "show", "--mode", "target"]) {
            assert!(started.elapsed() < Duration::from_secs(120), "tgtd did not start in time");
            std::thread::yield_now();
        }
        assert!(tgt.admin(&["--op", "new", "--mode", "target", "--tid", "1", "-T", Self::IQN]));
        let mut units = Vec::new();
        for lun in 1..=lun_count {
            let image = tgt.dir.path().join(format!("{lun}.img"));
            std::fs::File::create(&image).unwrap().set_len(1 << 20).unwrap();
            let number = lun.to_string();
            let image = image.display().to_string();
            let arguments =
                ["--op", "new", "--mode", "logicalunit", "--tid", "1", "--lun", &number, "-b", &image];
            assert!(tgt.admin(&arguments));
            units.push(LogicalUnit { portal, target: Self::IQN.into(), lun, name: String::new() });
        }
        assert!(tgt.admin(&["--op", "bind", "--mode", "target", "--tid", "1", "-I", "ALL"]));
        for unit in &mut units {
            unit.name = read_naa_name(unit);
        }
        (tgt, units)
    }

    /// Runs `tgtadm`, and returns whether it succeeds.
    fn admin(&self, arguments: &[&str]) -> bool {
        let mut admin = Command::new("tgtadm");
        admin.args(["-C", &self.control, "--lld", "iscsi"]).args(arguments);
        admin.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
    }

    /// Kills the target.
    pub fn stop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Suspends the target, which keeps its connections open but no longer responds.
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
    }

    pub fn thaw(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id() as i32), signal).unwrap();
    }
}

impl Drop for Tgt {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reads the NAA identifier of a logical unit.
pub fn read_naa_name(unit: &LogicalUnit) -> String {
    let mut session = Session::open(unit, "iqn.2026-11.lab:name", 9).unwrap();
    // The command is INQUIRY for the Device Identification page.
    let cdb = vec![0x12, 1, 0x83, 4, 0, 0];
    let request = ScsiRequest { cdb, data_out: vec![], max_reply_len: 1024, timeout: Duration::from_secs(5) };
    let data = loop {
        let reply = session.command(&request).unwrap();
        if reply.status == GOOD {
            break reply.data;
        }
    };
    // After its header, the page is a list of designators, each with a header of four bytes.
    let mut rest = &data[4..];
    while rest.len() >= 4 {
        let designator_type = rest[1] & 0x3f;
        let length = usize::from(rest[3]);
        if designator_type == NAA_DESIGNATOR {
            return format!("naa.{}", hex::encode(&rest[4..4 + length]));
        }
        rest = &rest[4 + length..];
    }
    panic!("no NAA name in {data:02x?}");
}

/// Returns an incarnation, which identifies one run of a host. Each incarnation has its own reservation key.
pub fn incarnation(host: u8, number: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [number; 8])
}

/// Returns the driver with which the incarnation `sender` fences `target_host`. The driver uses the paths of
/// `sender_host`.
pub fn device(
    sender_host: &Host,
    units: &[LogicalUnit],
    target_host: u8,
    sender: Incarnation,
) -> ScsiDriver<Host> {
    let luns: Vec<String> = units.iter().map(|unit| unit.name.clone()).collect();
    let config = ScsiConfig::new(reservations(&luns), CLUSTER, HostId::new(target_host).unwrap());
    ScsiDriver::new(
        config,
        Some(FenceSender { incarnation: sender, is_first_since_boot: true }),
        sender_host.clone(),
    )
}

pub async fn run(
    device: &mut ScsiDriver<Host>,
    command: DeviceCommand,
    target: Option<Incarnation>,
) -> Result<DeviceResponse, DeviceError> {
    let deadline = tokio::time::Instant::now() + DEADLINE;
    device.run(command, Warrant { target_incarnation: target, ..deadline.into() }).await
}

pub async fn read_state(device: &mut ScsiDriver<Host>) -> DeviceReading {
    match run(device, DeviceCommand::Read, None).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other => panic!("{other:?}"),
    }
}

/// Registers the key of `sender` on all paths of `sender_host`, as the agent does when it starts.
pub async fn register(sender_host: &Host, units: &[LogicalUnit], sender: Incarnation) {
    let mut driver = device(sender_host, units, sender.host.number(), sender);
    assert_eq!(run(&mut driver, DeviceCommand::On, Some(sender)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut driver).await, DeviceReading::On);
}
