//! Names that Redis or Valkey knows and release `9c97376` lacks.
//!
//! A rule may use them, so that those servers' ACL files load. It is stored as text, and so takes effect in a release that has the
//! command. A name stays here when Keypact gains it, because nodes of cluster version 2 still cannot parse it.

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

/// Of the modules that are distributed with Redis 8.
const MODULE_COMMANDS: &str = "
    bf.add bf.card bf.exists bf.info bf.insert bf.loadchunk bf.madd bf.mexists bf.reserve bf.scandump cf.add
    cf.addnx cf.count cf.del cf.exists cf.info cf.insert cf.insertnx cf.loadchunk cf.mexists cf.reserve cf.scandump
    cms.incrby cms.info cms.initbydim cms.initbyprob cms.merge cms.query ft._list ft.aggregate ft.aliasadd
    ft.aliasdel ft.aliasupdate ft.alter ft.config ft.create ft.cursor ft.dictadd ft.dictdel ft.dictdump ft.dropindex
    ft.explain ft.explaincli ft.hybrid ft.info ft.profile ft.search ft.spellcheck ft.sugadd ft.sugdel ft.sugget
    ft.suglen ft.syndump ft.synupdate ft.tagvals json.arrappend json.arrindex json.arrinsert json.arrlen json.arrpop
    json.arrtrim json.clear json.debug json.del json.forget json.get json.merge json.mget json.mset json.numincrby
    json.nummultby json.objkeys json.objlen json.resp json.set json.strappend json.strlen json.toggle json.type
    tdigest.add tdigest.byrank tdigest.byrevrank tdigest.cdf tdigest.create tdigest.info tdigest.max tdigest.merge
    tdigest.min tdigest.quantile tdigest.rank tdigest.reset tdigest.revrank tdigest.trimmed_mean topk.add topk.count
    topk.incrby topk.info topk.list topk.query topk.reserve ts.add ts.alter ts.create ts.createrule ts.decrby ts.del
    ts.deleterule ts.get ts.incrby ts.info ts.madd ts.mget ts.mrange ts.mrevrange ts.queryindex ts.range ts.revrange";

const CATEGORIES: [&str; 9] =
    ["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

fn commands() -> impl Iterator<Item = &'static str> {
    COMMANDS.split_ascii_whitespace().chain(MODULE_COMMANDS.split_ascii_whitespace())
}

/// `name` is a command or `command|subcommand`, in lower case.
pub(super) fn is_command(name: &str) -> bool {
    commands().any(|known| known == name)
}

pub(super) fn has_subcommands(command: &str) -> bool {
    commands().any(|known| known.split_once('|').is_some_and(|(container, _)| container == command))
}

pub(super) fn is_category(name: &str) -> bool {
    CATEGORIES.contains(&name)
}
