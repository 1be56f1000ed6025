//! Loads a recovery into its new cluster, and backs that up. `keypact restore` then fills another cluster, and later single keyspaces.
//!
//! | property | must hold |
//! |---|---|
//! | `restore-is-exact` | the cluster has exactly the backup's keys, deadlines, policies and [`samples`](super::samples) |
//! | `restore-spares-keys` | without `--replace`, it refuses a target that holds a key; other keyspaces keep their keys and serve |
//! | `restore-hides-keys` | after an interruption, all nodes answer `LOADING`, also after a restart; an abort leaves no key |
//! | `tool-succeeds` | a run that nothing disturbs succeeds, whatever an earlier one has left |
//! | `no-error-without-fault` | a command is refused only shortly after the bootstrap or a restart |

use keypact_backup::Keyspace;
use keypact_backup::internal::Keys;
use keypact_migrate::backup::keyspaces::{DEFAULT, Regions};
use keypact_migrate::backup::restore::Restore;
use keypact_migrate::backup::session::Session;
use keypact_migrate::backup::{ranges, recover};
use keypact_migrate::failure::Failure;
use keypact_migrate::server::Server;
use keypact_node::backup::FORMAT;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Counters, Random, Violation};

use super::samples::{DEFINITIONS, KEYS, command};
use crate::clients::{require, unexpected};
use crate::cluster::swarm::followers::{Archive, NewCluster};
use crate::exemptions::Exemption;

pub(super) const COUNTERS: &[&str] =
    &["cluster-recovered", "restore-compared", "restore-killed", "restore-aborted", "crash-during-restore"];

/// The data that a recovery has saved, and the number of its survivors.
pub(super) struct Recovered {
    pub(super) archive: Archive,
    pub(super) nodes: usize,
    pub(super) random: Random,
}

/// Sends a command until the node does not refuse it. All nodes must be running.
fn ask(cluster: &mut NewCluster, node: NodeId, database: u8, text: &str) -> Result<Value, Violation> {
    loop {
        let is_settling = cluster.is_settling();
        let reply = cluster.call(node, database, command(text))?;
        if !has_code(&reply, "TRYAGAIN") && !has_code(&reply, "CLUSTERDOWN") {
            return Ok(reply);
        }
        require(Exemption::Refused.applies(is_settling), "no-error-without-fault", || {
            format!("{node} answers {text} with {reply:?}")
        })?;
        cluster.wait(100)?;
    }
}

/// Sends a command that must succeed to any node.
fn execute(cluster: &mut NewCluster, database: u8, text: &str) -> Result<Value, Violation> {
    let node = cluster.any_node();
    let reply = ask(cluster, node, database, text)?;
    if matches!(reply, Value::Error(_)) {
        cluster.log(text);
        return Err(unexpected(&reply));
    }
    Ok(reply)
}

fn has_code(reply: &Value, code: &str) -> bool {
    matches!(reply, Value::Error(error) if error.code == code)
}

/// Runs `script` once a cluster with the backup's kind of `default` serves.
fn with_cluster<T>(
    archive: &Archive,
    nodes: usize,
    random: &mut Random,
    script: impl FnOnce(&mut NewCluster) -> Result<T, Violation>,
) -> Result<T, Violation> {
    let policy = recover::founding_policy(&archive.reader(), nodes)
        .map_err(|failure| Violation::new("backup-is-valid", failure.text))?;
    NewCluster::with(nodes, policy.as_ref(), random.fork(), |cluster| {
        for node in 1..=cluster.nodes {
            ask(cluster, NodeId(node), 0, "DBSIZE")?;
        }
        script(cluster)
    })
}

/// `replies` are those of the definitions, and then perhaps those of the keys.
fn check_samples(cluster: &mut NewCluster, replies: &[Value]) -> Result<(), Violation> {
    for ((_, read), expected) in DEFINITIONS.iter().chain(&KEYS).zip(replies) {
        let found = execute(cluster, 0, read)?;
        require(found == *expected, "restore-is-exact", || {
            format!("{read} gives {found:?} instead of {expected:?}")
        })?;
    }
    Ok(())
}

pub(super) fn run(
    recovered: &Recovered,
    definitions: &[Value],
    counters: &mut Counters,
) -> Result<(), Violation> {
    let random = &mut recovered.random.clone();
    let mut replies = definitions.to_vec();
    let archive = with_cluster(&recovered.archive, recovered.nodes, random, |cluster| {
        let saved = recovered.archive.clone();
        cluster.run(move |server| recover::load(&saved.reader(), &mut Session::open_any(server)?))?;
        cluster.run(Archive::of_cluster)?.compare(&recovered.archive)?;
        check_samples(cluster, &replies)?;
        for (write, read) in KEYS {
            execute(cluster, 0, write)?;
            replies.push(execute(cluster, 0, read)?);
        }
        execute(cluster, 0, "KEYSPACE ALTER s2 MAXMEMORY 100mb")?;
        cluster.run(Archive::of_cluster)
    })?;
    counters.add("cluster-recovered", 1);
    with_cluster(&archive, 3, random, |cluster| {
        let mut drill =
            Drill { cluster, archive: &archive, replies, only: None, is_dropped: false, counters };
        let mut faults = [Fault::Kill, Fault::KillAndAbort, Fault::Crash];
        drill.cluster.random.shuffle(&mut faults);
        drill.restore_cluster(faults[0])?;
        for fault in &faults[1..] {
            drill.restore_keyspace(*fault)?;
        }
        Ok(())
    })
}

/// What happens to a restore. A kill ends the command, and a crash one node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    KillAndAbort,
    Crash,
}

/// The restores of one backup into one cluster.
struct Drill<'a> {
    cluster: &'a mut NewCluster,
    archive: &'a Archive,
    /// What the samples showed when the backup was taken.
    replies: Vec<Value>,
    /// The flag `--keyspace`.
    only: Option<Keyspace>,
    /// Whether the cluster lacked that keyspace.
    is_dropped: bool,
    counters: &'a mut Counters,
}

impl Drill<'_> {
    /// The command's main function.
    fn program(&self, replaces: bool) -> impl FnOnce(&Server) -> Result<(), Failure> + use<> {
        let archive = self.archive.clone();
        let name = self.only.as_ref().map(|keyspace| keyspace.name.clone());
        move |server| {
            let restore = Restore {
                at_ms: None,
                keyspace: name.as_deref(),
                replaces,
                allows_stale: false,
                memory_bytes: u64::MAX,
                allow_no_password: false,
                skip_users: false,
                regions: Regions::Keep,
                connect: &|_| Ok(Session::open_any(server)?),
            };
            restore.run(ranges::open(archive.location())?, &Keys::default()).map(drop)
        }
    }

    /// The database and name of a key that the restore covers, and that the backup lacks.
    fn stray_key(&self) -> (u8, String) {
        match &self.only {
            Some(only) => (only.database, format!("{}:stray", only.name)),
            None => (0, "stray".to_owned()),
        }
    }

    fn restore_cluster(&mut self, fault: Fault) -> Result<(), Violation> {
        self.check_refusal()?;
        self.remove_spared("stray")?;
        self.restore_with_fault(fault, None)?;
        self.compare()
    }

    fn restore_keyspace(&mut self, fault: Fault) -> Result<(), Violation> {
        let mut keyspaces = self.archive.keyspaces();
        let at = self.cluster.random.index(keyspaces.len());
        let only = keyspaces.swap_remove(at);
        let name = only.name.clone();
        self.only = Some(only);
        self.cluster.log(&format!("(from now on with --keyspace {name})"));
        let bystander = if name == DEFAULT { "s1:bystander" } else { "bystander" };
        execute(self.cluster, 0, &format!("SET {bystander} x"))?;
        self.check_refusal()?;
        self.is_dropped = name != DEFAULT && self.cluster.random.chance(300_000);
        if self.is_dropped {
            self.cluster.log("(it is dropped)");
            execute(self.cluster, 0, &format!("KEYSPACE DROP {name}"))?;
        }
        self.restore_with_fault(fault, Some(bystander))?;
        self.remove_spared(bystander)?;
        self.compare()
    }

    fn check_refusal(&mut self) -> Result<(), Violation> {
        let (database, key) = self.stray_key();
        execute(self.cluster, database, &format!("SET {key} x"))?;
        let tool = self.cluster.start(self.program(false));
        let exit = self.cluster.finish(tool)?;
        let is_refused = exit.is_err_and(|failure| failure.text.contains("holds keys"));
        require(is_refused, "restore-spares-keys", || format!("{key} does not prevent the restore"))
    }

    fn remove_spared(&mut self, key: &str) -> Result<(), Violation> {
        let removed = execute(self.cluster, 0, &format!("DEL {key}"))?;
        require(removed == Value::Integer(1), "restore-spares-keys", || format!("{key} is gone"))
    }

    /// Kills the command or crashes a node, before or after the keys are loaded. It then repeats the command if that is needed.
    fn restore_with_fault(&mut self, fault: Fault, bystander: Option<&str>) -> Result<(), Violation> {
        let replaces = self.only.is_some();
        // The fault comes before the first request of the restore that has this word.
        let early_word = if replaces { "LOAD" } else { "DATABASE" };
        let word = self.cluster.random.pick(&["LOAD", "FINISH", "FINISH", early_word]);
        // An empty keyspace that exists needs no `LOAD`.
        let loads_nothing = !self.is_dropped && self.only.as_ref().is_some_and(|only| only.keys == 0);
        let word = if loads_nothing { "FINISH" } else { word };
        let mut tool = self.cluster.start(self.program(replaces));
        // The request that names the format begins the restore. The earlier ones test permissions, with the same words.
        for awaited in [FORMAT, word] {
            let exit = self.cluster.advance(&mut tool, Some(awaited))?;
            require(exit.is_none(), "tool-succeeds", || format!("the restore has ended before {awaited}"))?;
        }
        self.cluster.log(&format!("(the next request has {word})"));
        let node = self.cluster.any_node();
        if fault == Fault::Crash {
            self.counters.add("crash-during-restore", 1);
            self.cluster.crash(node)?;
            let exit = self.cluster.finish(tool)?;
            self.restart(node)?;
            if exit.is_ok() {
                return Ok(());
            }
        } else {
            self.counters.add("restore-killed", 1);
            tool.kill();
            if self.cluster.random.chance(300_000) {
                self.cluster.crash(node)?;
                self.restart(node)?;
            }
            // Until a dropped keyspace is created again, no command touches it.
            if word == "FINISH" || !self.is_dropped {
                self.check_closed(bystander)?;
            }
            if fault == Fault::KillAndAbort {
                self.abort()?;
            }
        }
        self.cluster.run(self.program(replaces))
    }

    /// The next run is not to meet the elections and failovers.
    fn restart(&mut self, node: NodeId) -> Result<(), Violation> {
        self.cluster.restart(node)?;
        self.cluster.wait(2_000)
    }

    fn check_closed(&mut self, bystander: Option<&str>) -> Result<(), Violation> {
        let (database, key) = self.stray_key();
        for node in (1..=self.cluster.nodes).map(NodeId) {
            for text in
                [format!("GET {key}"), format!("SET {key} y"), "DBSIZE".to_owned(), "KEYS *".to_owned()]
            {
                let reply = ask(self.cluster, node, database, &text)?;
                require(has_code(&reply, "LOADING"), "restore-hides-keys", || {
                    format!("{node} answers {text} with {reply:?}")
                })?;
            }
        }
        if let Some(key) = bystander {
            execute(self.cluster, 0, &format!("SET {key} y XX"))?;
        }
        Ok(())
    }

    fn abort(&mut self) -> Result<(), Violation> {
        self.counters.add("restore-aborted", 1);
        execute(self.cluster, 0, "BACKUP ABORT")?;
        let mut left = self.cluster.run(Archive::of_cluster)?.keyspaces();
        left.retain(|each| each.keys > 0 && self.only.as_ref().is_none_or(|only| only.name == each.name));
        require(left.is_empty(), "restore-hides-keys", || format!("an abort has left keys in {left:?}"))
    }

    fn compare(&mut self) -> Result<(), Violation> {
        let copy = self.cluster.run(Archive::of_cluster)?;
        copy.compare(self.archive)?;
        let [found, expected] = [&copy, self.archive].map(Archive::keyspaces);
        require(found == expected, "restore-is-exact", || {
            format!("the keyspaces are {found:?} instead of {expected:?}")
        })?;
        self.counters.add("restore-compared", 1);
        check_samples(self.cluster, &self.replies)
    }
}
