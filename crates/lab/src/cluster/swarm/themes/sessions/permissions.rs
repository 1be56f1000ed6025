//! A model of ACL rules. It writes a dialogue in which a user's rules keep changing, while an open connection tries commands.

use keypact_simulator::Random;

const ROUNDS: usize = 16;
const PROBES_PER_ROUND: usize = 8;

/// A command, and what it needs.
struct Probe {
    command: &'static str,
    /// The names and categories by which a rule can mean it.
    names: &'static str,
    /// Each key or channel, after the letters of its access: `R` to read, `W` to write and `&` to publish.
    needs: &'static [(&'static str, &'static str)],
}

#[rustfmt::skip]
const PROBES: &[Probe] = &[
    Probe { command: "GET a1", names: "get @read @string @fast", needs: &[("R", "a1")] },
    Probe { command: "GET b1", names: "get @read @string @fast", needs: &[("R", "b1")] },
    Probe { command: "SET a2 1", names: "set @write @string @slow", needs: &[("W", "a2")] },
    Probe { command: "SET b1 1 GET", names: "set @write @string @slow", needs: &[("RW", "b1")] },
    Probe { command: "INCR a1", names: "incr @write @string @fast", needs: &[("RW", "a1")] },
    Probe { command: "STRLEN b1", names: "strlen @read @string @fast", needs: &[("", "b1")] },
    Probe { command: "MGET a1 b1", names: "mget @read @string @fast", needs: &[("R", "a1"), ("R", "b1")] },
    Probe { command: "DEL a1 a2", names: "del @write @keyspace @slow", needs: &[("W", "a1"), ("W", "a2")] },
    Probe { command: "COPY a1 b1", names: "copy @write @keyspace @slow", needs: &[("R", "a1"), ("W", "b1")] },
    Probe { command: "PUBLISH a1 hello", names: "publish @pubsub @fast", needs: &[("&", "a1")] },
    Probe { command: "SPUBLISH b1 hello", names: "spublish @pubsub @fast", needs: &[("&", "b1")] },
    Probe { command: "CLIENT ID", names: "client client|id @connection @slow", needs: &[] },
    Probe { command: "CLIENT GETNAME", names: "client client|getname @connection @slow", needs: &[] },
    Probe { command: "SLOWLOG LEN", names: "slowlog slowlog|len @admin @dangerous @slow", needs: &[] },
];

/// Commands, and the keys, channels and databases on which they may run.
#[derive(Default)]
struct Selector {
    /// The last rule that means a command decides.
    commands: Vec<(bool, &'static str)>,
    /// The letters of an access, and a pattern.
    grants: Vec<(&'static str, &'static str)>,
    lacks_database: bool,
}

impl Selector {
    /// Applies a random rule, and returns its text.
    fn change(&mut self, random: &mut Random) -> String {
        match random.below(16) {
            0..=5 => {
                let probe = &PROBES[random.index(PROBES.len())];
                let names: Vec<_> = probe.names.split(' ').chain(["@all"]).collect();
                let name = random.pick(&names);
                let is_allowed = random.chance(600_000);
                self.commands.push((is_allowed, name));
                format!("{}{name}", if is_allowed { '+' } else { '-' })
            }
            6..=12 => {
                let (prefix, access) = random.pick(&[("~", "RW"), ("%R~", "R"), ("%W~", "W"), ("&", "&")]);
                let pattern = random.pick(&["a*", "b*", "a1", "*1"]);
                self.grants.push((access, pattern));
                format!("{prefix}{pattern}")
            }
            13 | 14 => {
                let rule = random.pick(&["resetkeys", "resetchannels"]);
                let keeps_channels = rule == "resetkeys";
                self.grants.retain(|(access, _)| (*access == "&") == keeps_channels);
                rule.to_owned()
            }
            _ => {
                let rule = random.pick(&["alldbs", "db=0", "db=2,0", "db=1", "resetdbs"]);
                self.lacks_database = matches!(rule, "db=1" | "resetdbs");
                rule.to_owned()
            }
        }
    }

    /// A selector that begins with all commands or none, and its rules.
    fn draw(random: &mut Random) -> (Selector, String) {
        let (has_all, first) = random.pick(&[(true, "allcommands"), (true, "+@all"), (false, "nocommands")]);
        let mut selector = Selector { commands: vec![(has_all, "@all")], ..Selector::default() };
        let rules = [(); 6].map(|()| selector.change(random)).join(" ");
        (selector, format!("{first} {rules}"))
    }

    /// One pattern must give the whole access, though several rules may have named that pattern.
    fn grants(&self, needed: &str, name: &str) -> bool {
        let is_channel = needed == "&";
        if !is_channel && self.lacks_database {
            return false;
        }
        let gives = |pattern: &str, letter: char| {
            self.grants.iter().any(|(access, other)| *other == pattern && access.contains(letter))
        };
        let mut candidates = self.grants.iter().filter(|(access, _)| (*access == "&") == is_channel);
        candidates.any(|(_, pattern)| {
            name.contains(pattern.trim_matches('*')) && needed.chars().all(|letter| gives(pattern, letter))
        })
    }

    fn allows(&self, probe: &Probe) -> bool {
        let means_it = |name: &str| name == "@all" || probe.names.split(' ').any(|own| own == name);
        let last_rule = self.commands.iter().rfind(|(_, name)| means_it(name));
        let allows_command = last_rule.is_some_and(|(is_allowed, _)| *is_allowed);
        allows_command && probe.needs.iter().all(|(access, name)| self.grants(access, name))
    }
}

/// Changes a user, whose root selector comes first. Returns the rules.
fn change_user(selectors: &mut Vec<Selector>, random: &mut Random) -> String {
    let (selector, rules) = Selector::draw(random);
    // The first change must be a reset, which creates the root selector.
    let choice = if selectors.is_empty() { 0 } else { random.below(6) };
    match choice {
        0 => {
            *selectors = vec![selector];
            format!("reset on nopass {rules}")
        }
        1 => {
            selectors.push(selector);
            format!("({rules})")
        }
        2 if selectors.len() > 1 => {
            selectors.truncate(1);
            "clearselectors".to_owned()
        }
        _ => [(); 3].map(|()| selectors[0].change(random)).join(" "),
    }
}

pub(super) fn draw_dialogue(random: &mut Random) -> String {
    let mut lines = Vec::from(
        ["admin: ACL SETUSER drawn on nopass -> OK", "user: AUTH drawn any -> OK"].map(str::to_owned),
    );
    let mut selectors = Vec::new();
    for _ in 0..ROUNDS {
        let rules = change_user(&mut selectors, random);
        lines.push(format!("admin: ACL SETUSER drawn {rules} -> OK"));
        for _ in 0..PROBES_PER_ROUND {
            let probe = &PROBES[random.index(PROBES.len())];
            let is_allowed = selectors.iter().any(|selector| selector.allows(probe));
            let (reply, verdict) = if is_allowed { ("*", "OK") } else { ("-NOPERM", "*permissions*") };
            lines.push(format!("user: {} -> {reply}", probe.command));
            lines.push(format!("admin: ACL DRYRUN drawn {} -> {verdict}", probe.command));
        }
    }
    lines.extend(["admin: ACL DELUSER drawn -> 1", "user: -> -CLOSED"].map(str::to_owned));
    lines.join("\n")
}
