//! The subcommands of `SENTINEL`.

use keypact_data::{Command, glob};
use keypact_node::{Member, SessionId};
use keypact_resp::{ErrorReply, Value};

use super::choice::Choice;
use super::{MS, Sentinel, endpoint, is_listed_beside, quorum};
use crate::host::Host;

const NO_SUCH_NAME: ErrorReply = ErrorReply::fixed("ERR", "No such master with that name");

type Fields = Vec<(&'static str, String)>;

pub(crate) enum SentinelOutcome {
    Reply(Value),
    /// The node answers this command instead.
    Delegate(Command),
}

impl Sentinel {
    /// Whether a command must wait for the end of an election. A client that was given the failed node's address would spend a
    /// retry on it, or a whole timeout if that node hangs.
    pub(crate) fn must_wait(&mut self, host: &mut Host, command: &Command, is_stopping: bool) -> bool {
        let Some(subcommand) = command.spec().name.strip_prefix("sentinel|") else { return false };
        self.review(host, is_stopping);
        self.choice == Choice::Undecided
            && !matches!(subcommand, "sentinels" | "ckquorum" | "myid" | "reset" | "help")
    }

    pub(crate) fn execute(
        &mut self,
        host: &mut Host,
        id: SessionId,
        subcommand: &str,
        command: &Command,
    ) -> SentinelOutcome {
        let is_on_sentinel_port = host.world.clients.current(id).profile.sentinel.is_some();
        self.record_use(is_on_sentinel_port);
        let view = View { sentinel: self, host, is_on_sentinel_port };
        let names = &self.names;
        let argument = command.argument(2).unwrap_or_default();
        let name = names.iter().find(|name| name.as_bytes() == argument);
        SentinelOutcome::Reply(match (subcommand, name) {
            ("masters" | "primaries", _) => {
                Value::Array(names.iter().map(|name| view.primary(name)).collect())
            }
            ("myid", _) => Value::bulk(run_id(&self.me)),
            ("reset", _) => {
                let matching = names.iter().filter(|name| glob::matches(argument, name.as_bytes()));
                Value::Integer(matching.count() as i64)
            }
            ("get-master-addr-by-name" | "get-primary-addr-by-name", _) => match name.and(self.serving()) {
                Some(primary) => {
                    let (host, port) = endpoint(&primary.resp);
                    Value::Array(vec![Value::bulk(host.to_owned()), Value::bulk(port.to_owned())])
                }
                None => Value::NullArray,
            },
            (_, None) => NO_SUCH_NAME.into(),
            ("master" | "primary", Some(name)) => view.primary(name),
            ("replicas" | "slaves", _) => {
                Value::Array(view.replicas().map(|member| view.replica(member)).collect())
            }
            ("sentinels", _) => {
                Value::Array(view.sentinels().map(|(member, at)| view.sentinel(member, at)).collect())
            }
            ("ckquorum", _) => view.check_quorum(),
            ("failover", _) => {
                let words = ["KEYSPACE", "FAILOVER", "default", "PARTITION", "0"].map(str::as_bytes);
                return SentinelOutcome::Delegate(Command::from_parts(&words).expect("it is in the table"));
            }
            (other, _) => unreachable!("SENTINEL {other} is answered elsewhere"),
        })
    }
}

/// The same as the node's id in `CLUSTER NODES`.
fn run_id(member: &Member) -> String {
    format!("{:040x}", member.id)
}

fn map(fields: Fields) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), Value::bulk(value))).collect())
}

/// The cluster as one connection is to see it.
pub(super) struct View<'a> {
    pub(super) sentinel: &'a Sentinel,
    pub(super) host: &'a Host,
    pub(super) is_on_sentinel_port: bool,
}

impl<'a> View<'a> {
    /// The node that was last named; before the first, this one.
    fn named(&self) -> &'a Member {
        self.sentinel.primary.as_ref().unwrap_or(&self.sentinel.me)
    }

    /// Where clients reach it.
    pub(super) fn named_address(&self) -> &'a str {
        match &self.sentinel.primary {
            Some(primary) => &primary.resp,
            None => self.sentinel.client_address(&self.host.node, &self.sentinel.me),
        }
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &'a Member> {
        let node = &self.host.node;
        let primary = self.named().node_id();
        node.roster().nodes().iter().filter(move |member| is_listed_beside(node, member.node_id(), primary))
    }

    /// The other nodes, each with its address of the kind that this connection uses: the client has the password for that kind.
    pub(super) fn sentinels(&self) -> impl Iterator<Item = (&'a Member, &'a str)> {
        let View { sentinel, host, is_on_sentinel_port } = *self;
        // A client that learned of a distant Sentinel might ask it, and be sent to that region.
        let members = host.node.roster().nodes().iter();
        let others = members.filter(|member| is_listed_beside(&host.node, member.node_id(), host.node.id()));
        others.filter_map(move |member| {
            let address = if is_on_sentinel_port {
                sentinel.peers.get(&member.node_id())?.address.as_deref()?
            } else {
                sentinel.client_address(&host.node, member)
            };
            Some((member, address))
        })
    }

    pub(super) fn is_usable(&self, member: &Member) -> bool {
        self.sentinel.usable.contains(&member.node_id())
    }

    /// The fields that all kinds of instance have. Clients parse the timers, for which there is no counterpart.
    fn instance(&self, name: &str, member: &Member, address: &str, flags: &str) -> Fields {
        let (host, port) = endpoint(address);
        let mut fields = vec![
            ("name", name.to_owned()),
            ("ip", host.to_owned()),
            ("port", port.to_owned()),
            ("runid", run_id(member)),
            ("flags", flags.to_owned()),
            ("link-pending-commands", "0".to_owned()),
            ("link-refcount", "1".to_owned()),
        ];
        fields.extend(
            ["last-ping-sent", "last-ok-ping-reply", "last-ping-reply"].map(|name| (name, "0".to_owned())),
        );
        // rueidis reads no flags, and takes every instance without this field to be up.
        if flags.starts_with("s_down") {
            let Sentinel { down_since_ns, leaderless_since_ns, .. } = self.sentinel;
            let since_ns = down_since_ns.get(&member.node_id()).copied().or(*leaderless_since_ns);
            let down_ns = since_ns.map_or(0, |since_ns| self.host.context.now_ns.saturating_sub(since_ns));
            fields.push(("s-down-time", (down_ns / MS).to_string()));
        }
        fields.push(("down-after-milliseconds", self.host.node.config().election_timeout_ms.to_string()));
        fields
    }

    fn primary(&self, name: &str) -> Value {
        let primary = self.named();
        let sentinel = self.sentinel;
        let flags = if sentinel.serving().is_some() { "master" } else { "s_down,master,disconnected" };
        let mut fields = self.instance(name, primary, self.named_address(), flags);
        fields.extend([
            ("info-refresh", "0".to_owned()),
            ("role-reported", "master".to_owned()),
            ("role-reported-time", "0".to_owned()),
            ("config-epoch", sentinel.epoch.to_string()),
            ("num-slaves", self.replicas().count().to_string()),
            ("num-other-sentinels", self.sentinels().count().to_string()),
            ("quorum", quorum(&self.host.node).to_string()),
            ("failover-timeout", self.sentinel.failover_timeout_ms.to_string()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        map(fields)
    }

    fn replica(&self, member: &Member) -> Value {
        let is_up = self.is_usable(member);
        let flags = if is_up { "slave" } else { "s_down,slave,disconnected" };
        let is_linked = is_up && self.sentinel.serving().is_some();
        let (host, port) = endpoint(self.named_address());
        let address = self.sentinel.client_address(&self.host.node, member);
        let mut fields = self.instance(address, member, address, flags);
        fields.extend(
            [
                ("info-refresh", "0"),
                ("role-reported", "slave"),
                ("role-reported-time", "0"),
                ("master-link-down-time", "0"),
                ("master-link-status", if is_linked { "ok" } else { "err" }),
                ("master-host", host),
                ("master-port", port),
                ("slave-priority", "100"),
                ("slave-repl-offset", "0"),
                ("replica-announced", "1"),
            ]
            .map(|(name, value)| (name, value.to_owned())),
        );
        map(fields)
    }

    fn sentinel(&self, member: &Member, address: &str) -> Value {
        let flags = if self.is_usable(member) { "sentinel" } else { "s_down,sentinel,disconnected" };
        let mut fields = self.instance(&run_id(member), member, address, flags);
        let votes = [("last-hello-message", "0"), ("voted-leader", "?"), ("voted-leader-epoch", "0")];
        fields.extend(votes.map(|(name, value)| (name, value.to_owned())));
        map(fields)
    }

    fn check_quorum(&self) -> Value {
        let usable = self.sentinel.usable_voters(&self.host.node);
        let node = &self.host.node;
        // A region can serve without most of the nodes.
        let serves_region =
            || !node.members().region_of(node.id()).is_empty() && node.readiness(self.host.context).is_ok();
        // In a large cluster, a majority of the nodes need not include one of the replicas of `default`.
        let has_quorum = usable >= quorum(node) && node.members().reaches_default_quorum() != Some(false);
        if has_quorum || serves_region() {
            let text =
                format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached");
            return Value::Status(text.into());
        }
        let text = format!(
            "{usable} usable Sentinels. Not enough available Sentinels to reach the majority and authorize a failover"
        );
        Value::error("NOQUORUM", text)
    }
}
