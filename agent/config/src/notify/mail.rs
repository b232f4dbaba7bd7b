//! The settings of a notification channel that sends mail, through the host's `sendmail` or an SMTP relay.

use std::path::PathBuf;

use toml::Spanned;

use super::RawChannel;
use crate::broker::Login;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

/// The maximum number of recipients of one mail. A header line has at most 998 characters (RFC 5322).
const RECIPIENTS_MAX: usize = 32;
/// The longest mail address (RFC 5321).
const ADDRESS_MAX: usize = 254;

/// The recipients, sender and transport of a mail channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mail {
    /// The recipients; never empty.
    pub to: Vec<String>,
    /// The sender's address, which is required if there is a relay.
    pub from: Option<String>,
    /// The SMTP relay. With `None`, the host's `sendmail` is used.
    pub relay: Option<SmtpRelay>,
}

/// A server that accepts mail over SMTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SmtpRelay {
    /// `smtp://HOST[:PORT]` or `smtps://HOST[:PORT]`.
    pub url: String,
    /// The credentials, which are only ever sent over TLS.
    pub login: Option<Login>,
    /// The file with the trusted CA certificates. With `None`, the system's certificates are used.
    pub ca: Option<PathBuf>,
}

impl ConfigReader<'_> {
    pub(super) fn read_mail(
        &self,
        to: &Spanned<Vec<SpannedText>>,
        raw: &RawChannel,
    ) -> Result<Mail, ConfigError> {
        if !(1..=RECIPIENTS_MAX).contains(&to.get_ref().len()) {
            let message = format!("`mail` has {} addresses", to.get_ref().len());
            return Err(self.error(to.span(), message, format!("write 1 to {RECIPIENTS_MAX} addresses")));
        }
        Ok(Mail {
            to: to.get_ref().iter().map(|to| self.read_mail_address(to)).collect::<Result<_, _>>()?,
            from: raw.from.as_ref().map(|from| self.read_mail_address(from)).transpose()?,
            relay: raw.smtp.as_ref().map(|smtp| self.read_smtp_relay(smtp, raw)).transpose()?,
        })
    }

    fn read_smtp_relay(&self, smtp: &SpannedText, raw: &RawChannel) -> Result<SmtpRelay, ConfigError> {
        let url = smtp.get_ref().trim().trim_end_matches('/').to_ascii_lowercase();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
        let server = url.strip_prefix("smtp://").or(url.strip_prefix("smtps://"));
        if !server.is_some_and(|server| !server.is_empty() && server.bytes().all(is_allowed)) {
            let help =
                "write \"smtp://HOST:587\" or \"smtps://HOST\". Put the login in `username` and `password`";
            // SAFE-6: the URL may contain a password, so the error does not quote it.
            return Err(self
                .error(smtp.span(), "`smtp` is not the address of a relay", help)
                .without_excerpt());
        }
        if raw.from.is_none() {
            return Err(self.error(
                smtp.span(),
                "`smtp` needs `from`",
                "add from = \"palisade@example.org\", with your domain",
            ));
        }
        Ok(SmtpRelay {
            url,
            login: self.read_login(raw.username.as_ref(), raw.password.as_ref())?,
            ca: raw.ca.as_ref().map(|ca| self.read_absolute_path(ca)).transpose()?,
        })
    }

    /// Reads a mail address, or a local user name such as `root`. The restrictions ensure that the address
    /// cannot be mistaken for an option of `sendmail`, or inject a header.
    fn read_mail_address(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let address = text.get_ref().trim();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"@.-_+=%'".contains(&byte);
        let is_valid = (1..=ADDRESS_MAX).contains(&address.len())
            && address.bytes().all(is_allowed)
            && !address.starts_with(['-', '@'])
            && !address.ends_with('@')
            && address.matches('@').count() <= 1;
        if !is_valid {
            let message = format!("`{}` is not a valid mail address", printable(text.get_ref()));
            let help = "write one address without a name, such as \"ops@example.org\"";
            return Err(self.error(text.span(), message, help));
        }
        Ok(address.to_owned())
    }
}
