//! Classifies the messages of the PostgreSQL server, `pg_rewind` and `pg_amcheck`.
//!
//! Neither the server's log nor the exit status of these programs identifies an error, so errors can only be
//! told apart by their text. That text is matched here, so that other crates do not depend on PostgreSQL's
//! wording.

use std::path::Path;

/// Whether an error in a standby's log says that the primary no longer has the WAL that the standby needs.
#[must_use]
pub fn is_wal_removed(error: &str) -> bool {
    error.contains("has already been removed")
}

/// Whether a server's log says that the WAL ended before the recovery target was reached.
#[must_use]
pub fn is_recovery_target_unreached(server_log: &str) -> bool {
    server_log.contains("recovery ended before configured recovery target")
}

/// Returns the location of the tablespace that recovery could not create, from the last log line
/// such as `CONTEXT:  WAL redo at 0/3000148 for Tablespace/CREATE: 16384 "/srv/fast"`.
#[must_use]
pub fn failed_tablespace_location(server_log: &str) -> Option<&Path> {
    let (_, record) =
        server_log.lines().rev().find_map(|line| line.split_once(" for Tablespace/CREATE: "))?;
    Some(Path::new(record.split_once('"')?.1.strip_suffix('"')?)).filter(|location| location.is_absolute())
}

/// Whether `pg_rewind` could not log in. Only the start of the message is matched, because the rest is in the
/// server's language.
#[must_use]
pub fn is_login_failure(stderr: &str) -> bool {
    stderr.contains("connection to server at")
}

/// Whether `pg_rewind` has found that the target server has not diverged from the source server.
#[must_use]
pub fn is_rewind_unnecessary(output: &str) -> bool {
    output.contains("no rewind required")
}

/// Extracts the position and the timeline from a message such as `servers diverged at WAL location 0/3000060
/// on timeline 1`.
#[must_use]
pub fn parse_divergence(messages: &str) -> Option<(String, String)> {
    let (_, location) = messages.split_once("diverged at WAL location ")?;
    let (position, rest) = location.split_once(" on timeline ")?;
    Some((position.to_owned(), rest.split_whitespace().next()?.to_owned()))
}

/// Whether a line from `pg_amcheck` shows that the server has interrupted the check, which gives the same
/// exit status as corruption. This happens when a server stops, or when a query on a standby conflicts with
/// the primary's writes. Only the start of the message is compared, because other lines contain table names.
#[must_use]
pub fn is_amcheck_interruption(line: &str) -> bool {
    let error = line.split_once(":  ").map_or(line, |(_, error)| error);
    [
        "canceling statement due to conflict with recovery",
        "terminating connection",
        "server closed the connection",
    ]
    .iter()
    .any(|prefix| error.starts_with(prefix))
}

/// Whether a line from `pg_amcheck` says that it has found nothing to check. This happens if no database has
/// the extension `amcheck`.
#[must_use]
pub fn is_nothing_to_check(line: &str) -> bool {
    line.ends_with(": no relations to check")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_classifier_accepts_its_message_and_rejects_a_similar_one() {
        type Classifier = fn(&str) -> bool;
        let cases: [(Classifier, &str, &str); 6] = [
            (
                is_wal_removed,
                "requested WAL segment 000000010000000000000003 has already been removed",
                "requested starting point 0/5000000 is ahead of the WAL flush position",
            ),
            (
                is_recovery_target_unreached,
                "FATAL:  recovery ended before configured recovery target was reached",
                "LOG:  recovery stopping before commit of transaction 734",
            ),
            (
                is_login_failure,
                "pg_rewind: error: connection to server at \"a\", port 5432 failed: FATAL:  sorry",
                "pg_rewind: connected to server",
            ),
            (
                is_rewind_unnecessary,
                "pg_rewind: no rewind required",
                "pg_rewind: rewinding from last checkpoint",
            ),
            (
                is_amcheck_interruption,
                "ERROR:  canceling statement due to conflict with recovery",
                "btree index \"shop.public.terminating connection\":",
            ),
            (
                is_nothing_to_check,
                "pg_amcheck: error: no relations to check",
                "pg_amcheck: error: no databases to check",
            ),
        ];
        for (classifier, accepted, rejected) in cases {
            assert!(classifier(accepted), "{accepted}");
            assert!(!classifier(rejected), "{rejected}");
        }
    }

    #[test]
    fn only_an_absolute_tablespace_location_is_extracted() {
        for (record, expected) in [
            ("Tablespace/CREATE: 16384 \"/srv/fast\"", Some("/srv/fast")),
            ("Tablespace/CREATE: 16384 \"\"", None),
            ("Tablespace/DROP: 16384", None),
        ] {
            let server_log = format!("CONTEXT:  WAL redo at 0/3000148 for {record}\n");
            assert_eq!(failed_tablespace_location(&server_log), expected.map(Path::new), "{record}");
        }
    }

    #[test]
    fn the_point_of_divergence_is_parsed_from_the_output_of_pg_rewind() {
        let messages =
            "pg_rewind: servers diverged at WAL location 0/3000060 on timeline 1\npg_rewind: rewinding";
        assert_eq!(parse_divergence(messages), Some(("0/3000060".to_owned(), "1".to_owned())));
        assert_eq!(parse_divergence("pg_rewind: no rewind required"), None);
    }
}
