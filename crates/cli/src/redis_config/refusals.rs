//! The directives without which a server would expose or lose data. A node that stands in for `redis-server` does not start with them.

use super::files::Directive;

/// Parts of the file names of the modules whose commands are built in.
const BUILT_IN_MODULES: [&str; 6] =
    ["rejson", "redisearch", "redisbloom", "libjson", "libsearch", "valkey_bloom"];

/// Why the directive is refused, if it is. `is_last` tells whether no later directive has the same name.
pub(super) fn reason(directive: &Directive, is_last: bool) -> Option<&'static str> {
    let value = directive.value().to_ascii_lowercase();
    Some(match (directive.name.as_str(), value.as_str()) {
        ("sentinel", _) => {
            "it is no Sentinel; the nodes of `keypact serve` answer Sentinel clients themselves"
        }
        ("rename-command", _) => {
            "the command would stay available; forbid it instead, as in `user default on >PASSWORD ~* &* +@all -flushall`"
        }
        ("loadmodule", _) if !is_built_in(directive) => {
            "it loads no modules; only JSON, search and Bloom filters are built in"
        }
        // Each of the following is overridden by a later one, and has a value that turns it off.
        _ if !is_last => return None,
        ("replicaof" | "slaveof", "no one")
        | ("min-replicas-to-write" | "min-slaves-to-write", "0")
        | ("tls-auth-clients-user", "off")
        | (_, "") => return None,
        ("replicaof" | "slaveof", _) => {
            "it is no replica of Redis; copy with `keypact import --follow`, or form a cluster with `keypact serve`"
        }
        ("min-replicas-to-write" | "min-slaves-to-write", _) => {
            "writes would have no second copy; form a cluster with `keypact serve`"
        }
        ("cluster-enabled", "yes") => {
            "it is a standalone server; the nodes of `keypact serve` answer cluster clients"
        }
        ("unixsocketgroup", _) => {
            "the socket would belong to another group; put it in a directory of that group with the setgid bit"
        }
        ("tls-key-file-pass", _) => "it reads only unencrypted keys",
        ("tls-ca-cert-dir", _) => "it reads authorities only from `tls-ca-cert-file`",
        ("tls-auth-clients-user", _) => "a certificate does not select a user; let clients send AUTH",
        _ => return None,
    })
}

fn is_built_in(directive: &Directive) -> bool {
    let path = directive.arguments.first().map(|path| String::from_utf8_lossy(path)).unwrap_or_default();
    let file_name = path.rsplit('/').next().unwrap_or_default();
    BUILT_IN_MODULES.iter().any(|module| file_name.contains(module))
}
