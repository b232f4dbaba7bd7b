//! Parses what HAProxy reports about a backend server, and decides whether clients can still reach the
//! server.
//!
//! The input is the output of `show servers state` (format version 1) and `show stat`, as described in
//! HAProxy's management guide. Both begin with a header, so columns are looked up by name. This module does
//! no I/O.

use palisade_ladder::DeviceReading;

/// The bit of `srv_admin_state` that `set server ... state maint` sets.
const FORCED_MAINTENANCE: u32 = 0x01;
/// The bit of `srv_admin_state` that is set if the configuration marks the server as `disabled`. The bit
/// stays set after `set server ... state ready`, but then has no effect.
const CONFIGURED_MAINTENANCE: u32 = 0x04;

/// One row of `show servers state`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BackendServer {
    pub(super) backend_id: u32,
    pub(super) server_id: u32,
    /// The address to which HAProxy forwards connections.
    pub(super) address: String,
    /// The bit mask in the column `srv_admin_state`.
    pub(super) admin_state: u32,
}

/// Returns `Off` if no client can reach the server, and `On` if the server is in service.
///
/// SAFE-4: the result is `Off` only if the server is in forced maintenance and has no active or queued
/// sessions. Draining is not enough, because a draining server still accepts clients with persistent
/// sessions.
pub(super) fn server_reading(admin_state: u32, sessions: u64) -> DeviceReading {
    let is_in_forced_maintenance = admin_state & FORCED_MAINTENANCE != 0;
    let is_ready = admin_state & !CONFIGURED_MAINTENANCE == 0;
    if is_in_forced_maintenance && sessions == 0 {
        DeviceReading::Off
    } else if is_ready {
        DeviceReading::On
    } else {
        DeviceReading::Unknown
    }
}

/// Finds the server `name` in the output of `show servers state BACKEND`.
pub(super) fn parse_server(text: &str, backend: &str, name: &str) -> Result<BackendServer, String> {
    let mut lines = text.lines();
    // The first line is either the format version or HAProxy's error message.
    let first_line = lines.next().unwrap_or("nothing");
    if first_line != "1" {
        return Err(first_line.to_owned());
    }
    let header = lines
        .next()
        .and_then(|line| line.strip_prefix("# "))
        .ok_or("the load balancer's answer has no column names")?;
    let columns: Vec<&str> = header.split(' ').collect();
    let mut found = None;
    for line in lines {
        let fields: Vec<&str> = line.split(' ').collect();
        let field = |column: &str| {
            let index = columns.iter().position(|heading| *heading == column)?;
            fields.get(index).copied()
        };
        if field("be_name") != Some(backend) || field("srv_name") != Some(name) {
            continue;
        }
        let number = |column: &str| {
            field(column)
                .and_then(|text| text.parse().ok())
                .ok_or_else(|| format!("the load balancer's answer has no column {column}"))
        };
        let server = BackendServer {
            backend_id: number("be_id")?,
            server_id: number("srv_id")?,
            address: field("srv_addr").ok_or("the load balancer's answer has no column srv_addr")?.to_owned(),
            admin_state: number("srv_admin_state")?,
        };
        if found.is_some() {
            return Err(format!(
                "the load balancer has two servers with the name {backend}/{name}. Rename one of them"
            ));
        }
        found = Some(server);
    }
    found.ok_or_else(|| {
        format!("the load balancer has no server {backend}/{name}. Correct `backend` or `server`")
    })
}

/// Returns the number of active and queued sessions of the server `name`, from the output of `show stat`.
///
/// A session waits in a server's own queue if the server has reached `maxconn` and a cookie or stick table
/// pins the client to it. HAProxy 2.6 still forwards such a session after the server has entered maintenance,
/// and `shutdown sessions` does not end it.
pub(super) fn parse_session_count(text: &str, backend: &str, name: &str) -> Result<u64, String> {
    let mut lines = text.lines();
    let header = lines
        .next()
        .and_then(|line| line.strip_prefix("# "))
        .ok_or("the load balancer's answer has no column names")?;
    // Splitting at commas is safe, because the columns used here precede any that can contain a comma.
    let columns: Vec<&str> = header.split(',').collect();
    let index_of = |column: &str| {
        columns
            .iter()
            .position(|heading| *heading == column)
            .ok_or(format!("the load balancer's answer has no column {column}"))
    };
    let backend_index = index_of("pxname")?;
    let server_index = index_of("svname")?;
    let session_columns = [("scur", index_of("scur")?), ("qcur", index_of("qcur")?)];
    for line in lines {
        let fields: Vec<&str> = line.split(',').collect();
        let field = |index: usize| fields.get(index).copied();
        if field(backend_index) != Some(backend) || field(server_index) != Some(name) {
            continue;
        }
        let mut total: u64 = 0;
        for (column, index) in session_columns {
            let count = field(index).and_then(|text| text.parse().ok()).ok_or_else(|| {
                format!("the value in column {column} of the load balancer's answer is not a number")
            })?;
            total = total.saturating_add(count);
        }
        return Ok(total);
    }
    Err(format!("the load balancer has no server {backend}/{name}. Correct `backend` or `server`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output in the format of HAProxy 2.6.
    const STATE: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight \
                         srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state \
                         bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr \
                         srv_agent_addr srv_agent_port\n3 web 1 b 127.0.0.2 2 0 1 1 3 1 0 0 0 0 0 0 - 8001 - 0 0 - - 0\n3 web 2 c \
                         127.0.0.3 0 1 1 1 3 1 0 0 0 0 0 0 - 8002 - 0 0 - - 0\n";
    const STAT: &str = "# pxname,svname,qcur,qmax,scur,smax\nweb,b,0,0,2,2\nweb,c,0,0,0,1\n";

    #[test]
    fn parses_only_well_formed_output_for_the_requested_server() {
        let server_b =
            BackendServer { backend_id: 3, server_id: 1, address: "127.0.0.2".to_owned(), admin_state: 0 };
        assert_eq!(parse_server(STATE, "web", "b"), Ok(server_b));
        assert_eq!(parse_server(STATE, "web", "c").map(|server| server.admin_state), Ok(1));
        assert_eq!(parse_session_count(STAT, "web", "b"), Ok(2));
        assert_eq!(parse_session_count(STAT, "web", "c"), Ok(0));
        for (backend, name) in [("web", "d"), ("", "b"), ("we", "b"), ("3", "1")] {
            assert!(
                parse_server(STATE, backend, name).is_err()
                    && parse_session_count(STAT, backend, name).is_err()
            );
        }
        assert_eq!(parse_server("Can't find backend.\n", "web", "b"), Err("Can't find backend.".to_owned()));
        assert!(
            parse_server(&STATE.replacen('1', "2", 1), "web", "b").is_err(),
            "an unknown format version must be rejected"
        );
        assert!(parse_server(&STATE.replace("srv_admin_state", "x"), "web", "b").is_err());
        assert!(
            parse_server(&STATE.replace("2 c", "2 b"), "web", "b").is_err(),
            "duplicate server names must be rejected"
        );
        assert_eq!(
            parse_session_count(&STAT.replace("b,0,0,2", "b,3,3,2"), "web", "b"),
            Ok(5),
            "queued connections must be counted"
        );
        assert!(parse_session_count(&STAT.replace("scur", "x"), "web", "b").is_err());
        assert!(parse_session_count(&STAT.replace("qcur", "x"), "web", "b").is_err());
        assert!(parse_session_count(&STAT.replace("b,0", "b,"), "web", "b").is_err());
        assert!(parse_session_count(&STAT.replace(",2,2", ",,2"), "web", "b").is_err());
    }

    /// SAFE-4: covers every combination of the bits in `srv_admin_state`.
    #[test]
    fn a_server_reads_as_off_only_in_forced_maintenance_without_sessions() {
        for admin in 0..0x80 {
            for sessions in [0, 1] {
                let off = server_reading(admin, sessions) == DeviceReading::Off;
                assert_eq!(off, admin & 1 == 1 && sessions == 0, "{admin:#x}, {sessions} sessions");
                let on = server_reading(admin, sessions) == DeviceReading::On;
                assert_eq!(on, admin == 0 || admin == 4, "{admin:#x}, {sessions} sessions");
            }
        }
    }
}
