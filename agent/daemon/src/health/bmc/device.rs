//! The kernel's IPMI device (`include/uapi/linux/ipmi.h`): one message out, its answer back.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::{Duration, Instant};

use ipmi_rs_core::connection::Message;
use nix::errno::Errno;
use nix::libc::{c_int, c_long, c_short, c_uchar, c_uint, c_ushort};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// `IPMI_SYSTEM_INTERFACE_ADDR_TYPE`.
const SYSTEM_INTERFACE: c_int = 0x0c;
/// `IPMI_BMC_CHANNEL`.
const BMC_CHANNEL: c_short = 0x0f;
/// `IPMI_MAX_MSG_LENGTH`.
const LENGTH_MAX: usize = 272;
/// The longest wait for one answer: the driver itself gives up after 5 s.
const ANSWER: Duration = Duration::from_secs(6);

/// `struct ipmi_system_interface_addr`.
#[repr(C)]
struct Whom {
    addr_type: c_int,
    channel: c_short,
    lun: c_uchar,
}

/// `struct ipmi_msg`.
#[repr(C)]
struct Words {
    netfn: c_uchar,
    cmd: c_uchar,
    data_len: c_ushort,
    data: *mut c_uchar,
}

/// `struct ipmi_req`.
#[repr(C)]
struct Sent {
    addr: *mut Whom,
    addr_len: c_uint,
    msgid: c_long,
    msg: Words,
}

/// `struct ipmi_recv`.
#[repr(C)]
struct Received {
    recv_type: c_int,
    addr: *mut [u8; 64],
    addr_len: c_uint,
    msgid: c_long,
    msg: Words,
}

nix::ioctl_read!(send_command, b'i', 13, Sent);
nix::ioctl_readwrite!(receive_truncated, b'i', 11, Received);

/// The failure of a question.
#[derive(Debug)]
pub enum LocalBmcError {
    /// The device failed.
    Device(io::Error),
    /// No answer came in time.
    Silent,
    /// The answer is too short for what was asked.
    Malformed,
    /// The BMC refuses (IPMI 2.0, table 5-2).
    CompletionCode(u8),
}

impl fmt::Display for LocalBmcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(error) => write!(f, "{error}"),
            Self::Silent => f.write_str("the BMC does not answer"),
            Self::Malformed => f.write_str("the BMC's answer is not valid"),
            Self::CompletionCode(code) => {
                write!(f, "the BMC rejected the request with completion code {code:#04x}")
            }
        }
    }
}

impl From<Errno> for LocalBmcError {
    fn from(errno: Errno) -> Self {
        Self::Device(errno.into())
    }
}

/// An open device; all questions together have until `end`.
pub struct LocalBmc {
    file: File,
    end: Instant,
    last: c_long,
}

impl LocalBmc {
    /// Opens the driver's device.
    ///
    /// # Errors
    /// It is missing, or may not be opened.
    pub fn open(path: &Path, end: Instant) -> io::Result<Self> {
        Ok(Self { file: OpenOptions::new().read(true).write(true).open(path)?, end, last: 0 })
    }

    /// The answer's data, after a completion code that says that it is one.
    pub(super) fn query(&mut self, message: &Message) -> Result<Vec<u8>, LocalBmcError> {
        self.query_lun(message, 0)
    }

    /// Asks one of the BMC's logical units, and returns the answer's data.
    ///
    /// # Errors
    /// No answer comes in time, or its completion code is not 0.
    pub fn query_lun(&mut self, message: &Message, lun: u8) -> Result<Vec<u8>, LocalBmcError> {
        self.last = self.last.wrapping_add(1);
        self.send(message, lun)?;
        loop {
            let left = self.end.saturating_duration_since(Instant::now()).min(ANSWER);
            let wait = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            let ready = poll(&mut [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)], wait)?;
            if left.is_zero() || ready == 0 {
                return Err(LocalBmcError::Silent);
            }
            let (id, answer) = self.receive()?;
            // A late answer to an earlier question is none to this one.
            if id == self.last {
                let (code, data) = answer.split_first().ok_or(LocalBmcError::Malformed)?;
                return if *code == 0 {
                    Ok(data.to_vec())
                } else {
                    Err(LocalBmcError::CompletionCode(*code))
                };
            }
        }
    }

    fn send(&mut self, message: &Message, lun: u8) -> Result<(), LocalBmcError> {
        let mut whom = Whom { addr_type: SYSTEM_INTERFACE, channel: BMC_CHANNEL, lun };
        let mut data = message.data().to_vec();
        let mut sent = Sent {
            addr: &raw mut whom,
            addr_len: size::<Whom>(),
            msgid: self.last,
            msg: Words {
                netfn: message.netfn_raw(),
                cmd: message.cmd(),
                data_len: c_ushort::try_from(data.len()).map_err(|_| LocalBmcError::Malformed)?,
                data: data.as_mut_ptr(),
            },
        };
        // SAFETY: the descriptor is open; `whom` and `data` live over the call and are as long as is said.
        unsafe { send_command(self.file.as_raw_fd(), &raw mut sent) }?;
        Ok(())
    }

    fn receive(&mut self) -> Result<(c_long, Vec<u8>), LocalBmcError> {
        let (mut from, mut data) = ([0; 64], [0; LENGTH_MAX]);
        let mut received = Received {
            recv_type: 0,
            addr: &raw mut from,
            addr_len: size::<[u8; 64]>(),
            msgid: 0,
            msg: Words {
                netfn: 0,
                cmd: 0,
                data_len: c_ushort::try_from(LENGTH_MAX).unwrap_or(c_ushort::MAX),
                data: data.as_mut_ptr(),
            },
        };
        // SAFETY: the descriptor is open; `from` and `data` live over the call and have the room that is said.
        unsafe { receive_truncated(self.file.as_raw_fd(), &raw mut received) }?;
        let answer = data.get(..usize::from(received.msg.data_len)).ok_or(LocalBmcError::Malformed)?;
        Ok((received.msgid, answer.to_vec()))
    }
}

fn size<T>() -> c_uint {
    c_uint::try_from(size_of::<T>()).unwrap_or(c_uint::MAX)
}
