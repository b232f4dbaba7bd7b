//! Reads lines or fixed numbers of bytes from a Unix stream socket, always with a deadline.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use crate::lab::error::{Context, LabError, Result};

/// A socket, with the bytes that have been received but not yet consumed.
#[derive(Debug)]
pub(super) struct LineSocket {
    stream: UnixStream,
    buffer: Vec<u8>,
}

impl LineSocket {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Returns the next line without trailing whitespace, or `None` at the deadline. A partial line stays
    /// buffered.
    pub(super) fn read_line(&mut self, deadline: Instant) -> Result<Option<String>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Ok(Some(String::from_utf8_lossy(&line).trim_end().to_owned()));
            }
            if !self.fill_buffer(deadline)? {
                return Ok(None);
            }
        }
    }

    /// Returns exactly `length` bytes, or `None` at the deadline.
    pub(super) fn read_bytes(&mut self, length: usize, deadline: Instant) -> Result<Option<Vec<u8>>> {
        while self.buffer.len() < length {
            if !self.fill_buffer(deadline)? {
                return Ok(None);
            }
        }
        Ok(Some(self.buffer.drain(..length).collect()))
    }

    pub(super) fn send(&mut self, line: &str) -> Result<()> {
        self.stream.write_all(format!("{line}\n").as_bytes()).context("sending")
    }

    /// Reads more bytes into the buffer. Returns `false` at the deadline.
    fn fill_buffer(&mut self, deadline: Instant) -> Result<bool> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        // `set_read_timeout` rejects a timeout of zero.
        self.stream.set_read_timeout(Some(remaining.max(Duration::from_millis(1)))).context("a time-out")?;
        let mut block = [0; 4096];
        match self.stream.read(&mut block) {
            Ok(0) => Err(LabError::new("the other side has hung up")),
            Ok(length) => {
                self.buffer.extend(block.iter().take(length));
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(true),
            Err(error) => Err(error).context("reading"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_line_is_kept_across_a_timeout() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut socket = LineSocket::new(ours);
        theirs.write_all(b"0 5\nab\ncdhalf").unwrap();
        let deadline = Instant::now() + Duration::from_secs(5);
        assert_eq!(socket.read_line(deadline).unwrap().as_deref(), Some("0 5"));
        assert_eq!(socket.read_bytes(5, deadline).unwrap().as_deref(), Some(b"ab\ncd".as_slice()));
        assert_eq!(socket.read_line(Instant::now()).unwrap(), None);
        theirs.write_all(b" and half\n").unwrap();
        assert_eq!(socket.read_line(deadline).unwrap().as_deref(), Some("half and half"));
        drop(theirs);
        assert!(socket.read_line(deadline).is_err());
    }
}
