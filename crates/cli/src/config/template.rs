//! The configuration file of a new node.

use keypact_node::Reads;

use super::{Config, LimitTable, PASSWORD_VARIABLE, TimeoutTable, keys};

/// What differs between the files of new nodes.
pub(crate) struct Template<'a> {
    pub(crate) id: u64,
    pub(crate) cluster: &'a str,
    /// For clients, peers and the admin HTTP.
    pub(crate) addresses: [&'a str; 3],
    pub(crate) reads: Reads,
    pub(crate) password: Option<&'a str>,
}

impl Template<'_> {
    /// The text of the file, with values for some optional keys and all defaults as comments.
    pub(crate) fn text_with(&self, values: &[(&str, &str)]) -> String {
        let (id, cluster, reads) = (self.id, self.cluster.escape_debug(), self.reads.name());
        let [resp, peer, http] = self.addresses.map(toml::Value::from);
        let line = |key: &str, value: Option<&str>, example: &str| match value {
            Some(value) => format!("{key} = {}", toml::Value::from(value)),
            None => format!("# {key} = {example}"),
        };
        let password = line("password", self.password, "\"...\"");
        let given = |key: &str| values.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
        let advertise = line("advertise", given("advertise"), "\"HOST:PORT\"");
        let optional = keys::all().filter(|key| !key.example.is_empty()).map(
            |keys::Key { name: key, example, about, .. }| {
                format!("# {about}\n{}\n", line(key, given(key), example))
            },
        );
        let defaults = Config::new("data".into());
        let [timeouts, limits] = [TimeoutTable::rows(&defaults), LimitTable::rows(&defaults)].map(|rows| {
            rows.iter()
                .map(|(key, value, about)| format!("# {:<39} # {about}\n", format!("{key} = {value}")))
                .collect::<String>()
        });
        format!(
            "# Node {id} of cluster {cluster}, for `keypact serve --config THIS_FILE`. Paths are relative to this file.

id = {id}
# Holds the log, the checkpoints and the node's identity (cluster, id, members, peer secret).
dir = \"data\"

# The address by which the cluster knows this node, if that is not `resp`. It cannot change.
# An empty node that joins with this address replaces this one.
{advertise}

# Where to listen.
resp = {resp}
peer = {peer}
http = {http}

# For AUTH; required unless all addresses are loopback. Or set password_file. {PASSWORD_VARIABLE} overrides both.
{password}

# Reads of keyspace `default` under Raft: \"lease\" (linearizable within drift_bound_ppm), \"read-index\"
# (linearizable with any clocks, slower) or \"stale\" (from the local replica).
reads = \"{reads}\"

{}
# The values below are the defaults.

[timeouts]
{timeouts}
[limits]
{limits}",
            optional.collect::<String>()
        )
    }
}
