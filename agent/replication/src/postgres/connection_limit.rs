//! Frees connections on the primary for a replica that is rejoining.
//!
//! With `synchronous_strict`, commits wait until a standby is back, even after their clients have given up.
//! Such sessions soon use up all connections, including the one that the standby needs for `pg_rewind`.

use super::session::LocalSession;

/// Terminates sessions until ten connections are free. Sessions that are idle or wait for a lock go first,
/// because the outcome of their transactions is unambiguous.
///
/// SAFE-13: no commit may be acknowledged before a standby has it. The sessions are terminated rather than
/// cancelled, because a cancelled commit would report success to its client.
const TERMINATE_SESSIONS_QUERY: &str = "select pg_terminate_backend(pid)::text from (select pid from pg_stat_activity \
     where backend_type = 'client backend' and (wait_event = 'SyncRep' or wait_event_type = 'Lock' or state = 'idle') and application_name not like 'palisade%' \
     order by wait_event = 'SyncRep', query_start limit greatest(0, 10 - current_setting('max_connections')::int \
     + current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0) \
     + (select count(*) from pg_stat_activity where backend_type = 'client backend'))) waiting";

/// Terminates client sessions to free connections. Called at each poll while commits are waiting, no standby
/// is connected, and another replica cannot get a connection.
pub(super) fn free_up_connections(session: &mut LocalSession) -> Result<(), String> {
    let terminated = session.prepared_rows(TERMINATE_SESSIONS_QUERY)?.len();
    if terminated > 0 {
        eprintln!("{terminated} sessions were terminated, because the standby needs a connection");
    }
    Ok(())
}
