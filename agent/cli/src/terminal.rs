//! The operator's terminal: how large it is, and questions to the operator.

use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::command::{CommandError, print};

/// The width of a terminal that does not report its size.
pub(crate) const DEFAULT_COLUMNS: usize = 80;
/// See [`DEFAULT_COLUMNS`].
pub(crate) const DEFAULT_ROWS: usize = 24;

nix::ioctl_read_bad!(window_size, nix::libc::TIOCGWINSZ, nix::libc::winsize);

/// The signals with which an operator, or the loss of the terminal, ends or stops a command.
pub(crate) fn interrupt_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGHUP, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGTSTP])
}

/// Columns and rows of the terminal on standard output; `None` if that is none.
pub(crate) fn size() -> Option<(usize, usize)> {
    let output = std::io::stdout();
    if !output.is_terminal() {
        return None;
    }
    let mut size = nix::libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the descriptor is open, and the kernel writes a `winsize` where one is.
    let asked = unsafe { window_size(output.as_raw_fd(), &raw mut size) };
    let known = |count: u16, otherwise: usize| if count == 0 { otherwise } else { usize::from(count) };
    Some(match asked {
        Ok(_) => (known(size.ws_col, DEFAULT_COLUMNS), known(size.ws_row, DEFAULT_ROWS)),
        Err(_) => (DEFAULT_COLUMNS, DEFAULT_ROWS),
    })
}

/// Whether a person answers, and not a pipe.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Whether the operator answers `yes`.
pub(crate) fn ask_for_yes(question: &str) -> Result<bool, CommandError> {
    if !is_interactive() {
        return Err(CommandError::usage(
            "without a terminal, the command cannot ask you to confirm. To confirm in advance, add --yes",
        ));
    }
    print(question);
    Ok(line()?.trim_ascii() == b"yes")
}

/// Asks the operator to confirm a command, unless `yes` has confirmed it in advance.
pub(crate) fn require_confirmation(yes: bool) -> Result<(), CommandError> {
    match yes || ask_for_yes("Type yes to continue: ")? {
        true => Ok(()),
        false => Err(CommandError::failed("nothing was done, because you did not answer yes")),
    }
}

/// Whether the operator answers `yes` to something that the command can do without. A script is not asked.
pub(crate) fn confirm_optional(question: &str) -> Result<bool, String> {
    Ok(is_interactive() && ask_for_yes(question).map_err(|failure| failure.message)?)
}

/// The line that the operator answers.
pub(crate) fn prompt(question: &str) -> Result<String, CommandError> {
    print(question);
    Ok(String::from_utf8_lossy(&line()?).trim().to_owned())
}

/// Tells the operator what a command takes away, before it does. On a terminal the operator has to agree, unless `yes` was given. Scripts
/// go on, since those of earlier releases were never asked.
pub(crate) fn confirm_losses(losses: &[String], yes: bool) -> Result<(), CommandError> {
    losses.iter().for_each(|loss| eprintln!("warning: {loss}"));
    // The output may go to a file, and the question must be seen.
    let asks = is_interactive() && io::stderr().is_terminal();
    if losses.is_empty() || yes || !asks {
        return Ok(());
    }
    eprint!("Type yes to continue: ");
    if line()?.trim_ascii() == b"yes" {
        Ok(())
    } else {
        Err(CommandError::failed("nothing was done, because you did not answer yes"))
    }
}

/// A secret, which the terminal does not show. Without a terminal it is the next line of standard input.
pub(crate) fn prompt_secret(question: &str) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let Ok(before) = tcgetattr(io::stdin()) else { return line() };
    let mut silent = before.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    print(question);
    let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &silent);
    let secret = line();
    let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &before);
    print("\n");
    secret
}

/// The next line, and nothing beyond it: a buffer would keep secrets.
fn line() -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let (mut line, mut byte) = (Zeroizing::new(Vec::with_capacity(256)), Zeroizing::new([0_u8]));
    loop {
        match nix::unistd::read(io::stdin(), &mut *byte) {
            Ok(0) if line.is_empty() => {
                return Err(CommandError::failed("standard input ended before all questions were answered"));
            }
            Ok(0) => return Ok(line),
            Ok(_) if *byte == [b'\n'] => return Ok(line),
            Ok(_) => line.extend_from_slice(&*byte),
            Err(nix::Error::EINTR) => {}
            Err(error) => return Err(CommandError::failed(format!("standard input: {error}"))),
        }
    }
}

/// The text in lines of at most `width` characters, broken between words; a longer word stands alone.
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

/// The text, cut to `width` characters; that it was cut shows.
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
    fn text_is_folded_between_words_and_clipped_where_it_must_be() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("incomprehensible", 4), ["incomprehensible"]);
        assert_eq!(wrap("", 4), [""]);
        assert_eq!([truncate("four", 4), truncate("fives", 4)], ["four", "fiv~"]);
    }
}
