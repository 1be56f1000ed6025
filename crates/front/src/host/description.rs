//! Describes a connection, for `CLIENT LIST`, `ACL LOG` and the console.

use keypact_node::{Node, SessionId};
use keypact_resp::Version;

use super::Host;
use crate::connection::Connection;

/// The `flags` of `CLIENT LIST`.
pub(crate) fn flags(host: &Host, connection: &Connection) -> String {
    let profile = &connection.profile;
    let state = host.node.client_state(connection.id);
    let tracking = host.node.tracking(connection.id);
    let flags = [
        ('O', profile.is_monitor),
        ('P', profile.is_subscribed),
        ('x', connection.queued().is_some()),
        ('b', state.blocked || host.world.clients.is_paused(connection, &host.node)),
        ('t', tracking.is_some()),
        ('R', profile.is_redirect_broken),
        ('B', tracking.is_some_and(|(options, _)| options.is_broadcast)),
        ('U', connection.address.is_unix()),
        ('e', profile.no_evict),
        ('T', profile.no_touch),
    ];
    let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
    if flags.is_empty() { "N".to_owned() } else { flags }
}

/// The line of `CLIENT LIST`.
pub(crate) fn describe(host: &Host, connection: &Connection) -> String {
    let profile = &connection.profile;
    let state = host.node.client_state(connection.id);
    let seconds_since = |ns: u64| host.context.now_ns.saturating_sub(ns) / 1_000_000_000;
    let (multi, multi_mem) = connection.queued().map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
    let redirect = redirect(&host.node, connection.id);
    let (qbuf, qbuf_free) = connection.input_bytes();
    let (obl, rbs, oll) = connection.output_layout();
    let argv_mem = connection.in_flight_bytes();
    let omem = connection.output_bytes() - obl;
    let total = size_of::<Connection>() + qbuf + qbuf_free + argv_mem + connection.state_bytes() + rbs + omem;
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} multi={multi} watch={} qbuf={qbuf} \
         qbuf-free={qbuf_free} argv-mem={argv_mem} multi-mem={multi_mem} rbs={rbs} rbp={rbs} obl={obl} oll={oll} omem={omem} \
         tot-mem={total} events={} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={} \
         tot-net-in={} tot-net-out={} tot-cmds={} capa={} in-flight={}\n",
        connection.number,
        connection.address,
        connection.server_address(),
        connection.transport.descriptor(),
        String::from_utf8_lossy(&profile.name),
        seconds_since(connection.created_ns),
        seconds_since(connection.active_ns),
        flags(host, connection),
        profile.database,
        state.channels,
        state.patterns,
        state.shard_channels,
        state.watched,
        if connection.is_full { "rw" } else { "r" },
        connection.last_command,
        String::from_utf8_lossy(profile.user_name()),
        if profile.version == Version::Resp3 { 3 } else { 2 },
        String::from_utf8_lossy(&connection.library_name),
        String::from_utf8_lossy(&connection.library_version),
        connection.totals.input_bytes,
        connection.totals.output_bytes,
        connection.answered(),
        if profile.takes_redirects { "r" } else { "" },
        connection.in_flight(),
    )
}

/// The id of the client that gets the invalidations; 0 for the connection itself, and -1 without tracking.
pub(crate) fn redirect(node: &Node, id: SessionId) -> i64 {
    node.tracking(id).map_or(-1, |(options, _)| options.redirect.map_or(0, |redirect| redirect.id))
}
