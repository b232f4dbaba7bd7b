//! Sends requests to this host's BMC through the kernel's IPMI device, and waits for the responses.
//!
//! The constants, structs and ioctls mirror the kernel's `include/uapi/linux/ipmi.h`.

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
const MAX_MESSAGE_BYTES: usize = 272;
/// Enough room for any kind of IPMI address that the driver may return.
const ADDRESS_BUFFER_BYTES: usize = 64;
/// The longest wait for one response. The driver itself gives up after 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);

/// `struct ipmi_system_interface_addr`.
#[repr(C)]
struct IpmiSystemInterfaceAddr {
    addr_type: c_int,
    channel: c_short,
    lun: c_uchar,
}

/// `struct ipmi_msg`.
#[repr(C)]
struct IpmiMsg {
    netfn: c_uchar,
    cmd: c_uchar,
    data_len: c_ushort,
    data: *mut c_uchar,
}

/// `struct ipmi_req`.
#[repr(C)]
struct IpmiReq {
    addr: *mut IpmiSystemInterfaceAddr,
    addr_len: c_uint,
    msgid: c_long,
    msg: IpmiMsg,
}

/// `struct ipmi_recv`.
#[repr(C)]
struct IpmiRecv {
    recv_type: c_int,
    addr: *mut [u8; ADDRESS_BUFFER_BYTES],
    addr_len: c_uint,
    msgid: c_long,
    msg: IpmiMsg,
}

nix::ioctl_read!(send_command, b'i', 13, IpmiReq);
nix::ioctl_readwrite!(receive_truncated, b'i', 11, IpmiRecv);

/// The reason why a request to the BMC failed.
#[derive(Debug)]
pub enum LocalBmcError {
    /// A system call on the device failed.
    Device(io::Error),
    /// The BMC did not respond in time.
    Silent,
    /// The request or the response has an invalid length.
    Malformed,
    /// The BMC rejected the request with this completion code (IPMI 2.0, table 5-2).
    CompletionCode(u8),
}

impl fmt::Display for LocalBmcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(error) => write!(f, "{error}"),
            Self::Silent => f.write_str("the BMC is not responding"),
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

/// A connection to this host's BMC. All requests on it share one deadline.
pub struct LocalBmc {
    file: File,
    deadline: Instant,
    last_message_id: c_long,
}

impl LocalBmc {
    /// Opens the IPMI device at `path`. Requests fail once `deadline` has passed.
    ///
    /// # Errors
    /// Fails if the device does not exist, or if this process lacks permission to open it.
    pub fn open(path: &Path, deadline: Instant) -> io::Result<Self> {
        Ok(Self { file: OpenOptions::new().read(true).write(true).open(path)?, deadline, last_message_id: 0 })
    }

    /// Like [`Self::query_lun`], for logical unit 0.
    pub(super) fn query(&mut self, message: &Message) -> Result<Vec<u8>, LocalBmcError> {
        self.query_lun(message, 0)
    }

    /// Sends `message` to a logical unit of the BMC, and returns the response without its completion code.
    ///
    /// # Errors
    /// Fails if no response arrives in time, or if its completion code is not 0.
    pub fn query_lun(&mut self, message: &Message, lun: u8) -> Result<Vec<u8>, LocalBmcError> {
        self.last_message_id = self.last_message_id.wrapping_add(1);
        self.send(message, lun)?;
        loop {
            let remaining = self.deadline.saturating_duration_since(Instant::now()).min(RESPONSE_TIMEOUT);
            let poll_timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
            let ready = poll(&mut [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)], poll_timeout)?;
            if remaining.is_zero() || ready == 0 {
                return Err(LocalBmcError::Silent);
            }
            let (id, response) = self.receive()?;
            // A response with another id belongs to an earlier request that has timed out.
            if id == self.last_message_id {
                let (code, data) = response.split_first().ok_or(LocalBmcError::Malformed)?;
                return if *code == 0 {
                    Ok(data.to_vec())
                } else {
                    Err(LocalBmcError::CompletionCode(*code))
                };
            }
        }
    }

    fn send(&mut self, message: &Message, lun: u8) -> Result<(), LocalBmcError> {
        let mut address = IpmiSystemInterfaceAddr { addr_type: SYSTEM_INTERFACE, channel: BMC_CHANNEL, lun };
        let mut data = message.data().to_vec();
        let mut request = IpmiReq {
            addr: &raw mut address,
            addr_len: size_as_c_uint::<IpmiSystemInterfaceAddr>(),
            msgid: self.last_message_id,
            msg: IpmiMsg {
                netfn: message.netfn_raw(),
                cmd: message.cmd(),
                data_len: c_ushort::try_from(data.len()).map_err(|_| LocalBmcError::Malformed)?,
                data: data.as_mut_ptr(),
            },
        };
        // SAFETY: The descriptor is open. `address` and `data` outlive the call, and `request` has their
        // correct lengths.
        unsafe { send_command(self.file.as_raw_fd(), &raw mut request) }?;
        Ok(())
    }

    fn receive(&mut self) -> Result<(c_long, Vec<u8>), LocalBmcError> {
        let mut address = [0; ADDRESS_BUFFER_BYTES];
        let mut data = [0; MAX_MESSAGE_BYTES];
        let mut received = IpmiRecv {
            recv_type: 0,
            addr: &raw mut address,
            addr_len: size_as_c_uint::<[u8; ADDRESS_BUFFER_BYTES]>(),
            msgid: 0,
            msg: IpmiMsg {
                netfn: 0,
                cmd: 0,
                data_len: c_ushort::try_from(MAX_MESSAGE_BYTES).unwrap_or(c_ushort::MAX),
                data: data.as_mut_ptr(),
            },
        };
        // SAFETY: The descriptor is open. `address` and `data` outlive the call, and `received` has their
        // correct lengths.
        unsafe { receive_truncated(self.file.as_raw_fd(), &raw mut received) }?;
        let response = data.get(..usize::from(received.msg.data_len)).ok_or(LocalBmcError::Malformed)?;
        Ok((received.msgid, response.to_vec()))
    }
}

fn size_as_c_uint<T>() -> c_uint {
    c_uint::try_from(size_of::<T>()).unwrap_or(c_uint::MAX)
}
