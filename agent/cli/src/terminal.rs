//! Terminal helpers: the window size, prompts and confirmations, and fitting text to a width.

use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::command::{CommandError, print};

/// The width of a terminal that does not report its size.
pub(crate) const DEFAULT_COLUMNS: usize = 80;
/// The height of a terminal that does not report its size.
pub(crate) const DEFAULT_ROWS: usize = 24;

nix::ioctl_read_bad!(window_size, nix::libc::TIOCGWINSZ, nix::libc::winsize);

/// Returns the signals that interrupt or suspend a command, such as Ctrl-C or the loss of the terminal.
pub(crate) fn interrupt_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGHUP, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGTSTP])
}

/// Returns the columns and rows of the terminal, or `None` if standard output is not a terminal.
pub(crate) fn size() -> Option<(usize, usize)> {
    let output = std::io::stdout();
    if !output.is_terminal() {
        return None;
    }
    let mut size = nix::libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the descriptor is open, and `size` is a valid `winsize` for the kernel to write to.
    let result = unsafe { window_size(output.as_raw_fd(), &raw mut size) };
    let or_default = |count: u16, default: usize| if count == 0 { default } else { usize::from(count) };
    Some(match result {
        Ok(_) => (or_default(size.ws_col, DEFAULT_COLUMNS), or_default(size.ws_row, DEFAULT_ROWS)),
        Err(_) => (DEFAULT_COLUMNS, DEFAULT_ROWS),
    })
}

/// Whether standard input is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Prints `question`, and returns whether the operator types `yes`. Fails without a terminal.
pub(crate) fn ask_for_yes(question: &str) -> Result<bool, CommandError> {
    if !is_interactive() {
        return Err(CommandError::usage(
            "without a terminal, the command cannot ask you to confirm. To confirm in advance, add --yes",
        ));
    }
    print(question);
    Ok(read_line()?.trim_ascii() == b"yes")
}

/// Asks the operator to confirm a command, unless `--yes` was given.
pub(crate) fn require_confirmation(assume_yes: bool) -> Result<(), CommandError> {
    if assume_yes || ask_for_yes("Type yes to continue: ")? {
        Ok(())
    } else {
        Err(CommandError::failed("nothing was done, because you did not answer yes"))
    }
}

/// Like [`ask_for_yes`], for an optional step. Without a terminal, the answer is no.
pub(crate) fn confirm_optional(question: &str) -> Result<bool, String> {
    Ok(is_interactive() && ask_for_yes(question).map_err(|failure| failure.message)?)
}

/// Prints `question`, and returns the trimmed answer.
pub(crate) fn prompt(question: &str) -> Result<String, CommandError> {
    print(question);
    Ok(String::from_utf8_lossy(&read_line()?).trim().to_owned())
}

/// Prints a warning for each safeguard that a command will disable. On a terminal, also asks for confirmation
/// unless `--yes` was given.
///
/// Without a terminal the command continues, so that scripts written for earlier releases keep working.
pub(crate) fn confirm_losses(losses: &[String], assume_yes: bool) -> Result<(), CommandError> {
    for loss in losses {
        eprintln!("warning: {loss}");
    }
    // The prompt goes to standard error, because standard output may be redirected to a file.
    let can_prompt = is_interactive() && io::stderr().is_terminal();
    if losses.is_empty() || assume_yes || !can_prompt {
        return Ok(());
    }
    eprint!("Type yes to continue: ");
    if read_line()?.trim_ascii() == b"yes" {
        Ok(())
    } else {
        Err(CommandError::failed("nothing was done, because you did not answer yes"))
    }
}

/// Prompts for a secret with echo turned off. Without a terminal, reads the next line of standard input.
pub(crate) fn prompt_secret(question: &str) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let Ok(original) = tcgetattr(io::stdin()) else { return read_line() };
    let mut without_echo = original.clone();
    without_echo.local_flags.remove(LocalFlags::ECHO);
    print(question);
    let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &without_echo);
    let secret = read_line();
    let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &original);
    print("\n");
    secret
}

/// Reads one line, byte by byte. A buffered reader would keep a copy of a secret that is never wiped.
fn read_line() -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let mut line = Zeroizing::new(Vec::with_capacity(256));
    let mut byte = Zeroizing::new([0_u8]);
    loop {
        match nix::unistd::read(io::stdin(), &mut *byte) {
            Ok(0) if line.is_empty() => {
                return Err(CommandError::failed(
                    "standard input was closed before all questions were answered",
                ));
            }
            Ok(0) => return Ok(line),
            Ok(_) if *byte == *b"\n" => return Ok(line),
            Ok(_) => line.extend_from_slice(&*byte),
            Err(nix::Error::EINTR) => {}
            Err(error) => return Err(CommandError::failed(format!("standard input: {error}"))),
        }
    }
}

/// Breaks `text` at spaces into lines of at most `width` characters. A longer word gets a line of its own.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = vec![String::new()];
    for word in text.split(' ') {
        let Some(line) = lines.last_mut() else { break };
        if line.is_empty() {
            line.push_str(word);
        } else if line.chars().count() + 1 + word.chars().count() <= width {
            line.push(' ');
            line.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

/// Cuts `text` to `width` characters, and marks a cut with a trailing `~`.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    let mut cut: String = text.chars().take(width.saturating_sub(1)).collect();
    cut.push('~');
    cut
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrap_breaks_at_spaces_and_truncate_marks_the_cut() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("incomprehensible", 4), ["incomprehensible"]);
        assert_eq!(wrap("", 4), [""]);
        assert_eq!([truncate("four", 4), truncate("fives", 4)], ["four", "fiv~"]);
    }
}
