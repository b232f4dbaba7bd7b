//! A channel that sends mail.

use std::path::PathBuf;

use toml::Spanned;

use super::RawChannel;
use crate::broker::Login;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

/// The most recipients of one mail. A header line has at most 998 characters (RFC 5322).
const RECIPIENTS_MAX: usize = 32;
/// The longest mail address (RFC 5321).
const ADDRESS_MAX: usize = 254;

/// Where mails go, and by which way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mail {
    /// The recipients; never empty.
    pub to: Vec<String>,
    /// The sender. A relay always has one.
    pub from: Option<String>,
    /// `None`: the host's `sendmail` takes the mail.
    pub relay: Option<SmtpRelay>,
}

/// A server that takes mail by SMTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SmtpRelay {
    /// `smtp://` or `smtps://`, the host, and perhaps the port.
    pub url: String,
    /// It is never sent without TLS.
    pub login: Option<Login>,
    /// `None`: the certificates of the system count.
    pub ca: Option<PathBuf>,
}

impl ConfigReader<'_> {
    pub(super) fn read_mail(
        &self,
        to: &Spanned<Vec<SpannedText>>,
        raw: &RawChannel,
    ) -> Result<Mail, ConfigError> {
        if !(1..=RECIPIENTS_MAX).contains(&to.get_ref().len()) {
            let what = format!("`mail` has {} addresses", to.get_ref().len());
            return Err(self.error(to.span(), what, format!("write 1 to {RECIPIENTS_MAX} addresses")));
        }
        Ok(Mail {
            to: to.get_ref().iter().map(|to| self.mail_address(to)).collect::<Result<_, _>>()?,
            from: raw.from.as_ref().map(|from| self.mail_address(from)).transpose()?,
            relay: raw.smtp.as_ref().map(|smtp| self.relay(smtp, raw)).transpose()?,
        })
    }

    fn relay(&self, smtp: &SpannedText, raw: &RawChannel) -> Result<SmtpRelay, ConfigError> {
        let url = smtp.get_ref().trim().trim_end_matches('/').to_ascii_lowercase();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
        let server = url.strip_prefix("smtp://").or(url.strip_prefix("smtps://"));
        if !server.is_some_and(|server| !server.is_empty() && server.bytes().all(is_plain)) {
            let help = "write \"smtp://HOST:587\" or \"smtps://HOST\". A login belongs into `username` and `password`";
            // SAFE-6: it may contain a password.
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

    /// A local name such as `root` is an address too. None can be taken for an option, or end a header.
    fn mail_address(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let address = text.get_ref().trim();
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"@.-_+=%'".contains(&byte);
        let is_valid = (1..=ADDRESS_MAX).contains(&address.len())
            && address.bytes().all(allowed)
            && !address.starts_with(['-', '@'])
            && !address.ends_with('@')
            && address.matches('@').count() <= 1;
        is_valid.then(|| address.to_owned()).ok_or_else(|| {
            let what = format!("`{}` is not a valid mail address", printable(text.get_ref()));
            self.error(text.span(), what, "write one address without a name, such as \"ops@example.org\"")
        })
    }
}
