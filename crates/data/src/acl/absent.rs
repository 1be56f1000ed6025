//! Names that Redis or Valkey knows and release `9c97376` lacks.
//!
//! A rule may use them, so that those servers' ACL files load. It is stored as text, and so takes effect in a release that has the
//! command. A name stays here when Keypact gains it, because nodes of cluster version 2 still cannot parse it. These lists are what
//! nodes of version 3 accept, so a further name needs a list of its own.

/// From `COMMAND LIST` of Redis 7.0, Redis 8.8 and Valkey 9.1.
const COMMANDS: &str = "
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop
    arring arscan arseek arset asking bgrewriteaof bgsave client|caching client|capa client|getredir
    client|import-source client|no-touch client|tracking client|trackinginfo clusterscan cluster|addslots
    cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations cluster|count-failure-reports
    cluster|countkeysinslot cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslot
    cluster|flushslots cluster|forget cluster|getkeysinslot cluster|getslotmigrations cluster|links cluster|meet
    cluster|migrateslots cluster|migration cluster|myshardid cluster|replicas cluster|replicate cluster|reset
    cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|slaves cluster|slot-stats cluster|syncslots
    commandlog commandlog|get commandlog|help commandlog|len commandlog|reset config|rewrite debug delex delifeq
    digest failover hexpire hexpireat hexpiretime hgetdel hgetex hotkeys hotkeys|get hotkeys|help hotkeys|reset
    hotkeys|start hotkeys|stop hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl increx lastsave lolwut
    memory|doctor memory|malloc-stats memory|purge memory|stats migrate module module|help module|list module|load
    module|loadex module|unload msetex pfdebug pfselftest psync replconf replicaof restore-asking save script|show
    shutdown slaveof sync trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem
    vsetattr vsim waitaof xackdel xcfgset xdelex xidmprecord xnack";

/// From `COMMAND LIST` of both servers in Sentinel mode.
const SENTINEL_COMMANDS: &str = "
    sentinel sentinel|ckquorum sentinel|config sentinel|debug sentinel|failover sentinel|flushconfig
    sentinel|get-master-addr-by-name sentinel|get-primary-addr-by-name sentinel|help sentinel|info-cache
    sentinel|is-master-down-by-addr sentinel|is-primary-down-by-addr sentinel|master sentinel|masters sentinel|monitor
    sentinel|myid sentinel|pending-scripts sentinel|primaries sentinel|primary sentinel|remove sentinel|replicas
    sentinel|reset sentinel|sentinels sentinel|set sentinel|simulate-failure sentinel|slaves";

/// The modules of Redis 8 and Valkey name their commands `prefix.name`. Their sets differ between versions, so any name is accepted.
const MODULE_PREFIXES: [&str; 11] =
    ["_ft", "bf", "cf", "cms", "ft", "json", "search", "tdigest", "timeseries", "topk", "ts"];

const CATEGORIES: [&str; 9] =
    ["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

fn commands() -> impl Iterator<Item = &'static str> {
    COMMANDS.split_ascii_whitespace().chain(SENTINEL_COMMANDS.split_ascii_whitespace())
}

/// `name` is a command or `command|subcommand`, in lower case.
pub(super) fn is_command(name: &str) -> bool {
    is_of_module(name) || commands().any(|known| known == name)
}

fn is_of_module(name: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
    };
    name.split_once('.')
        .is_some_and(|(prefix, rest)| MODULE_PREFIXES.contains(&prefix) && rest.splitn(2, '|').all(is_word))
}

pub(super) fn has_subcommands(command: &str) -> bool {
    is_of_module(command)
        || commands().any(|known| known.split_once('|').is_some_and(|(container, _)| container == command))
}

pub(super) fn is_category(name: &str) -> bool {
    CATEGORIES.contains(&name)
}
