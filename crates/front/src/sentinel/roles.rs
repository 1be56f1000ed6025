//! What `ROLE` and `INFO` report on the Sentinel port, and on the client port with `replica_roles`.

use keypact_resp::Value;

use super::commands::View;
use super::{Sentinel, endpoint};
use crate::host::Host;

type Lines = Vec<(String, String)>;

impl Sentinel {
    /// Whether this node presents itself as a replica. It accepts writes either way.
    pub(crate) fn is_replica(&self) -> bool {
        self.replica_roles && self.primary.is_some() && !self.is_own_primary
    }

    /// The replicas that a primary lists: host and port.
    fn connected_replicas<'a>(&'a self, host: &'a Host) -> Vec<(&'a str, &'a str)> {
        let view = View { sentinel: self, host, is_on_sentinel_port: false };
        let listed = view.replicas().filter(|member| self.replica_roles && view.is_usable(member));
        listed.map(|member| endpoint(self.client_address(&host.node, member))).collect()
    }

    /// The primary that a replica names: host and port.
    fn primary_endpoint<'a>(&'a self, host: &'a Host) -> (&'a str, &'a str) {
        let view = View { sentinel: self, host, is_on_sentinel_port: false };
        endpoint(view.named_address())
    }

    pub(crate) fn role(&self, host: &Host, is_on_sentinel_port: bool, offset: Value) -> Value {
        let text = |text: &str| Value::bulk(text.to_owned());
        if is_on_sentinel_port {
            let names = self.names.iter().map(|name| text(name)).collect();
            return Value::Array(vec![text("sentinel"), Value::Array(names)]);
        }
        if self.is_replica() {
            let (host, port) = self.primary_endpoint(host);
            let port = Value::Integer(port.parse().unwrap_or(0));
            let state = if self.serving().is_some() { "connected" } else { "connect" };
            return Value::Array(vec![text("slave"), text(host), port, text(state), offset]);
        }
        let row = |(host, port)| Value::Array([host, port, "0"].map(text).into());
        let replicas = self.connected_replicas(host).into_iter().map(row).collect();
        Value::Array(vec![text("master"), offset, Value::Array(replicas)])
    }

    /// The first lines of `INFO replication`.
    pub(crate) fn info_replication(&self, host: &Host, offset: u64) -> Lines {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        if self.is_replica() {
            let (host, port) = self.primary_endpoint(host);
            let offset = offset.to_string();
            let lines = [
                ("role", "slave"),
                ("master_host", host),
                ("master_port", port),
                ("master_link_status", if self.serving().is_some() { "up" } else { "down" }),
                ("master_sync_in_progress", "0"),
                ("slave_repl_offset", &offset),
                ("slave_priority", "100"),
                ("slave_read_only", "0"),
                ("connected_slaves", "0"),
            ];
            return lines.map(owned).into();
        }
        let replicas = self.connected_replicas(host);
        let count = replicas.len().to_string();
        let mut lines = Lines::from([("role", "master"), ("connected_slaves", &count)].map(owned));
        for (index, (host, port)) in replicas.into_iter().enumerate() {
            let line = format!("ip={host},port={port},state=online,offset=0,lag=0");
            lines.push((format!("slave{index}"), line));
        }
        lines
    }

    /// `INFO sentinel`.
    pub(crate) fn info_sentinel(&self, host: &Host) -> Lines {
        let view = View { sentinel: self, host, is_on_sentinel_port: true };
        let names = &self.names;
        let status = if self.serving().is_some() { "ok" } else { "sdown" };
        let address = view.named_address();
        let replicas = view.replicas().count();
        let sentinels = view.sentinels().count() + 1;
        let mut lines = vec![("sentinel_masters".to_owned(), names.len().to_string())];
        let unused = ["sentinel_tilt", "sentinel_running_scripts", "sentinel_scripts_queue_length"];
        lines.extend(unused.map(|name| (name.to_owned(), "0".to_owned())));
        for (index, name) in names.iter().enumerate() {
            let line = format!(
                "name={name},status={status},address={address},slaves={replicas},sentinels={sentinels}"
            );
            lines.push((format!("master{index}"), line));
        }
        lines
    }
}
