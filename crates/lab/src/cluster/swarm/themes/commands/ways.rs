//! The ways to send a command: those that must all have the same effect, and those that must be refused.

use keypact_resp::Value;
use keypact_simulator::Random;

use super::forms::{Case, Role};
use super::keys::{Key, in_database};
use super::link::hex;
use crate::cluster::history::items;
use crate::cluster::transactions::workload::multi;

/// The commands that call a script. Those from [`FIRST_READ_ONLY_CALL`] on allow it only to read.
pub(super) const CALLS: [&str; 6] = ["eval", "evalsha", "fcall", "eval_ro", "evalsha_ro", "fcall_ro"];
const FIRST_READ_ONLY_CALL: usize = 3;
const SCRIPT: &str = "redis.setresp(3);return(redis.pcall(unpack(ARGV)))";
const SCRIPT_SHA1: &str = "14d69c98ea370dd4d7854c760f7d283548512775";
const LIBRARY: &str = "#!lua name=commands
local function run(keys, words) redis.setresp(3) return redis.pcall(unpack(words)) end
redis.register_function('fcall', run)
redis.register_function{function_name = 'fcall_ro', callback = run, flags = {'no-writes'}}";
/// After the command, it uses a key of another partition. The client's node cannot foresee its `SELECT`, so it must be refused.
const STRAYING_SCRIPT: &str = "redis.pcall(unpack(ARGV));redis.call('SEL'..'ECT',0);redis.call('GET','x');redis.call('SEL'..'ECT',1);redis.call('GET','x')";

/// The commands that store the code and the users. A key's name ends with its role and its position, which the users' patterns match.
pub(super) fn definitions() -> Vec<String> {
    let mut users = vec![
        "minimal +@all %R~*[rc]? %W~*[wm]? ~*u?".to_owned(),
        "no-reads +@all -@read ~*".to_owned(),
        "no-writes +@all -@write ~*".to_owned(),
    ];
    for position in 0..3 {
        users.push(format!("no-access-{position} +@all ~*[^{position}]"));
        users.push(format!("no-read-{position} +@all ~*[^{position}] %W~*{position}"));
        users.push(format!("no-write-{position} +@all ~*[^{position}] %R~*{position}"));
    }
    users.extend((0..2).map(|database| format!("no-database-{database} +@all ~* db={}", 1 - database)));
    let code =
        [format!("SCRIPT LOAD {SCRIPT}"), format!("FUNCTION LOAD REPLACE {}", hex(LIBRARY.as_bytes()))];
    let definition = |rules: &String| format!("ACL SETUSER {} on nopass", rules.replacen(' ', " reset ", 1));
    users.iter().map(definition).chain(code).collect()
}

/// The default sends the command as it is.
#[derive(Clone, Default, Debug)]
pub(super) struct Way {
    user: Option<String>,
    /// One of [`CALLS`].
    pub(super) call: Option<&'static str>,
    /// The script declares another key of the partition instead of the command's.
    hides_keys: bool,
    strays: bool,
    pub(super) token: Option<u64>,
    is_transaction: bool,
    /// The transaction also writes to this keyspace, and so mostly spans partitions.
    companion: Option<&'static str>,
    /// The keys may be in different partitions.
    pub(super) is_spread: bool,
    /// The command is sent before its first key exists.
    pub(super) waits: bool,
}

impl Way {
    pub(super) fn draw(case: &Case, random: &mut Random) -> Way {
        let is_restricted = !case.has_pattern() && !case.is_spoiled && random.chance(400_000);
        let mut way = Way { user: is_restricted.then(|| "minimal".to_owned()), ..Way::default() };
        if case.has_trait("waits") {
            return Way { waits: true, ..way };
        }
        way.is_transaction = random.chance(450_000);
        let blocks = case.has_trait("blocks") && !way.is_transaction;
        way.is_spread = case.operands.len() > 1 && !blocks && !case.has_pattern() && random.chance(650_000);
        if !way.is_spread && !case.spans_databases() && random.chance(500_000) {
            // Redis may store the result of `PFCOUNT`, so read-only scripts cannot call it.
            let suits_read_only_script = case.is_read_only && case.name != "pfcount";
            let calls = if suits_read_only_script { &CALLS } else { &CALLS[..FIRST_READ_ONLY_CALL] };
            way.call = Some(random.pick(calls));
            way.hides_keys = is_restricted || random.chance(300_000);
        }
        if !blocks && random.chance(350_000) {
            way.token = Some(random.bits());
        }
        if way.is_transaction && random.chance(600_000) {
            way.companion = Some(random.pick(&["s1", "s2"]));
        }
        way
    }

    /// Variants of this way that must change nothing, each with the words of which its error must have one.
    pub(super) fn refusals(
        &self,
        case: &Case,
        keys: &[Key],
        random: &mut Random,
    ) -> Vec<(Way, &'static [&'static str])> {
        let without_category = if case.is_read_only { "no-reads" } else { "no-writes" };
        let without_database = format!("no-database-{}", keys[keys.len() - 1].database);
        let mut users = vec![without_category.to_owned(), without_database];
        users.retain(|_| random.chance(300_000));
        for key in keys {
            let lacks: &[&str] = match key.role {
                Role::Read | Role::Consumed | Role::Pattern => &["read"],
                Role::Written => &["write"],
                Role::Updated => &["read", "write"],
                Role::Metadata => &["access"],
            };
            let permission = random.pick(lacks);
            users.push(format!("no-{permission}-{}", key.position));
        }
        let mut refusals: Vec<(Way, &[&str])> = Vec::new();
        for user in users {
            // The companion would be written even if the script were denied.
            let way = Way {
                user: Some(user),
                token: self.token.map(|_| random.bits()),
                companion: None,
                ..self.clone()
            };
            refusals.push((way, &["NOPERM", "ACL", "The user executing the script"]));
        }
        if !case.is_read_only && !self.is_spread && !case.spans_databases() {
            if random.chance(300_000) {
                let call = random.pick(&CALLS[FIRST_READ_ONLY_CALL..]);
                refusals.push((Way { call: Some(call), ..Way::default() }, &["read-only scripts"]));
            } else {
                refusals.push((Way { call: Some("eval"), strays: true, ..Way::default() }, &["CROSSSLOT"]));
            }
        }
        refusals
    }

    fn script_call(&self, call: &str, keys: &[Key]) -> String {
        let code = match call {
            _ if self.strays => STRAYING_SCRIPT,
            "eval" | "eval_ro" => SCRIPT,
            "evalsha" | "evalsha_ro" => SCRIPT_SHA1,
            _ => call,
        };
        let names: Vec<&str> = keys.iter().map(|key| &*key.name).collect();
        if self.hides_keys {
            format!("{call} {code} 1 {}u9", names[0])
        } else {
            format!("{call} {code} {} {}", names.len(), names.join(" "))
        }
    }

    pub(super) fn commands(&self, case: &Case, keys: &[Key]) -> Vec<String> {
        let mut text = case.text.replace("@database", &(1 - keys[0].database).to_string());
        for (index, key) in keys.iter().enumerate() {
            text = text.replace(&format!("@{index}"), &key.argument());
        }
        if let Some(call) = self.call {
            text = format!("{} {text}", self.script_call(call, keys));
        }
        let once = self.token.map(|token| format!("ONCE {token:x}"));
        let companion = self.companion.map(|prefix| format!("INCR {prefix}:companion-u9"));
        let parts: Vec<String> = once.into_iter().chain(companion).chain([text]).collect();
        let mut commands = if self.is_transaction { multi(parts) } else { vec![parts.join(" ")] };
        if let Some(user) = &self.user {
            commands.insert(0, format!("AUTH {user} any"));
            commands.push("AUTH default any".to_owned());
        }
        in_database(keys[0].database, commands)
    }

    /// The command's own reply, among those to [`Way::commands`].
    pub(super) fn reply<'a>(&self, replies: &'a [Value]) -> &'a Value {
        let last = replies.last().expect("a call has a command");
        match items(last) {
            Some([.., own]) if self.is_transaction => own,
            _ => last,
        }
    }
}
