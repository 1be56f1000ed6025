//! What this process was started with: its identity, options, limits and certificates.

use std::rc::Rc;
use std::sync::Arc;

use keypact_front::host::Host;
use keypact_front::setup as front;
use keypact_front::setup::stand_in::StandInParameters;
use keypact_resp::{ErrorReply, Value};

use crate::join::{self, Token};
use crate::tls::Tls;
use crate::{Identity, Limits, Options, Settings, platform};

pub(crate) struct Setup {
    pub(crate) identity: Identity,
    pub(crate) limits: Limits,
    pub(crate) options: Options,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl Setup {
    /// The part that the front end needs.
    pub(super) fn for_front(self: &Rc<Self>, settings: Settings, io_threads: usize) -> front::Options {
        let Setup { identity, limits, options, tls } = &**self;
        let unix_socket = options.unix_socket.as_ref();
        front::Options {
            me: identity.me().clone(),
            cluster_id: identity.cluster_id,
            password: settings.password,
            operator_password: identity.operator_password(),
            // A node in place of `redis-server` has no port for peers.
            joining: options.stand_in.is_none().then(|| self.clone() as Rc<dyn front::Joining>),
            limits: keypact_front::connection::limits::Limits {
                in_flight: limits.in_flight,
                in_flight_bytes: limits.in_flight_bytes,
                all_in_flight_bytes: limits.all_in_flight_bytes,
                output_bytes: limits.output_bytes,
                output_bytes_max: limits.output_bytes_max,
            },
            connections: limits.connections,
            maxmemory_bytes: options.maxmemory_bytes,
            segment_bytes: limits.segment_bytes,
            input_bytes: options.input_bytes,
            subscriber_output_bytes: options.subscriber_output_bytes,
            client_stall_ms: options.client_stall_ms,
            command_timeout_ms: options.command_timeout_ms,
            drain_ms: options.drain_ms,
            handover_ms: options.handover_ms,
            handover_node_redis: options.handover_node_redis,
            local_scans: options.local_scans,
            standalone: options.standalone,
            cluster_clients: options.cluster_clients,
            replica_roles: options.replica_roles,
            disk_reserve_bytes: options.disk_reserve_bytes,
            release_memory: options.release_memory,
            sentinel: front::SentinelOptions {
                names: options.sentinel.names.clone(),
                password: options.sentinel.password.clone(),
                announced_address: options.sentinel.announced_address.clone(),
                announced_client_address: options.sentinel.announced_client_address.clone(),
            },
            parameters: options.parameters.0.clone(),
            shown: front::ShownOptions {
                directory: settings.folder.display().to_string(),
                has_tls: tls.is_some(),
                io_threads,
                listen_backlog: platform::LISTEN_BACKLOG,
                unix_socket: unix_socket.map(|it| it.path.display().to_string()).unwrap_or_default(),
                unix_socket_mode: unix_socket.map_or(0, |it| it.mode),
                stand_in: options
                    .stand_in
                    .as_ref()
                    .map(|it| StandInParameters::new(it.parameters.clone(), it.is_persistent)),
            },
        }
    }
}

impl front::Joining for Setup {
    fn token(&self) -> String {
        Token::of_member(&self.identity, &self.options).into_text()
    }

    fn answer(&self, host: &mut Host, request: &[u8]) -> Result<Value, ErrorReply> {
        Token::of_member(&self.identity, &self.options)
            .reply(request, |request| join::respond(host, &self.identity, &self.options, &request))
    }
}
