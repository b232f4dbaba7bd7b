//! Frees connections for a copy that returns. In strict mode, the session of a client that has given up goes on waiting for a standby, and
//! such sessions soon take the connection that `pg_rewind` needs.

use super::session::LocalSession;

/// Ends sessions until ten connections are free. Those that are idle or wait for a lock go first: their result is clear. SAFE-13: a
/// terminated session, unlike a cancelled one, does not acknowledge its commit.
const FREE: &str = "select pg_terminate_backend(pid)::text from (select pid from pg_stat_activity \
     where backend_type = 'client backend' and (wait_event = 'SyncRep' or wait_event_type = 'Lock' or state = 'idle') and application_name not like 'palisade%' \
     order by wait_event = 'SyncRep', query_start limit greatest(0, 10 - current_setting('max_connections')::int \
     + current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0) \
     + (select count(*) from pg_stat_activity where backend_type = 'client backend'))) waiting";

/// For each look while commits wait, no standby follows, and another replica is turned away.
pub(super) fn free_up_connections(session: &mut LocalSession) -> Result<(), String> {
    let ended = session.prepared_rows(FREE)?.len();
    if ended > 0 {
        eprintln!("{ended} sessions were ended, because the standby needs a connection");
    }
    Ok(())
}
