//! Loads a backup into a cluster, and starts over if nodes fail meanwhile.

use std::time::Duration;

use keypact_backup::Keyspace;
use keypact_backup::internal::NamedReader;
use keypact_node::backup::FORMAT;
use keypact_resp::{ErrorReply, Value};

use super::contents::{Contents, Tally};
use super::keyspaces::{DEFAULT, Plan, Regions, Words};
use super::layout::{Layout, find, uses_gossip};
use super::session::{Error, Info, Session};
use super::users::UserFilter;
use super::{ATTEMPTS, readers};
use crate::failure::Failure;
use crate::host::{Instant, thread};
use crate::output::note;

const LOAD_BYTES: usize = 1 << 20;
const FAILOVER_PAUSE: Duration = Duration::from_secs(1);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The code of a refusal after which the restore was aborted.
const UNCHANGED: &str = "UNCHANGED";

pub struct Load<'a> {
    pub contents: Contents<'a>,
    /// The named readers that the cluster inherits.
    pub readers: Vec<NamedReader>,
    pub skip_users: bool,
    /// Whether the one keyspace that is restored may hold keys.
    pub replaces: bool,
    pub regions: Regions,
    /// Follows an error that leaves the restore unfinished.
    pub advice: &'a str,
}

impl Load<'_> {
    /// Returns the warnings, which are already printed, and the keys unless they are those of the full backup.
    pub fn run(&self, session: &mut Session) -> Result<(Vec<String>, Option<Tally>), Failure> {
        let (saved, only, mut attempt) = (self.contents.keyspaces(), self.contents.only(), 0);
        loop {
            attempt += 1;
            let info = settled_info(session, only)?;
            let plan = match only {
                Some(name) => Plan::for_keyspace(saved, name, &info, self.regions)?,
                None => Plan::new(saved, &info, self.regions)?,
            };
            if attempt == 1 {
                self.check_gossip_prefixes(&plan)?;
            }
            let checked = if attempt == 1 { self.check_commands(session, &plan, &info) } else { Ok(()) };
            let result = match checked.and_then(|()| self.begin(session)) {
                Ok(()) => self.attempt(session, &plan, LOAD_BYTES.min(info.value_limit)),
                Err(error) if attempt == 1 && is_refused_outright(&error) => {
                    return Err(Failure::cannot(format!("{error}\nNothing was restored.")));
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(tally) => {
                    readers::announce(&self.readers);
                    return Ok((plan.warnings, tally));
                }
                Err(error) if error.is_failover() && attempt < ATTEMPTS => {
                    note(format!("{error}; starting over"))
                }
                Err(error) => return Err(self.explain(error, &plan)),
            }
            thread::sleep(FAILOVER_PAUSE);
        }
    }

    /// Fails if a gossip keyspace that stays would get keys of another protocol, which the node refuses only while it loads.
    fn check_gossip_prefixes(&self, plan: &Plan) -> Result<(), Failure> {
        let Some(default) = find(&plan.keyspaces, DEFAULT) else { return Ok(()) };
        if plan.gossip_prefixes.is_empty() || uses_gossip(default) {
            return Ok(());
        }
        let mut keyspaces = plan.keyspaces.clone();
        for name in &plan.gossip_prefixes {
            keyspaces.push(Keyspace::new(name.clone(), default.database, String::new(), 0));
        }
        let layout = Layout::new(&keyspaces);
        let mut obstacles: Vec<String> = Vec::new();
        self.contents.inspect(&mut |data| {
            if (data.is_token || !data.is_command)
                && let Some(name) = layout.owner_among(&plan.gossip_prefixes, data.database, data.key)
                && !obstacles.iter().any(|known| known == name)
            {
                obstacles.push(name.to_owned());
            }
        })?;
        if obstacles.is_empty() {
            return Ok(());
        }
        Err(Failure::cannot(format!(
            "the backup has keys that do not use gossip, but here their prefix belongs to a gossip keyspace: {}. \
             Nothing was restored. If you do not need such a keyspace, remove it with `KEYSPACE DROP`; otherwise give it \
             another replication with `KEYSPACE ALTER`",
            obstacles.join(", ")
        )))
    }

    /// Fails if the node would refuse a later command, since the keys would then be deleted and the cluster would stay closed.
    fn check_commands(&self, session: &mut Session, plan: &Plan, cluster: &Info) -> Result<(), Error> {
        for probe in probes(plan, &cluster.keyspaces) {
            check_allowed(session, &probe)?;
        }
        // A node counts arguments before it checks permissions, so these two probes must be valid commands. They act only on the restore
        // of their own connection.
        detach(session)?;
        check_allowed(session, &[b"BACKUP", b"FINISH"])?;
        match check_allowed(session, &[b"BACKUP", b"LOAD", b""]) {
            Err(Error::Refused(_)) if !self.needs_load(plan)? => Ok(()),
            result => result,
        }
    }

    /// Whether the restore sends `BACKUP LOAD`. That of an existing keyspace does not if the backup has nothing for it.
    fn needs_load(&self, plan: &Plan) -> Result<bool, Error> {
        if !plan.before_loading.is_empty() {
            return Ok(true);
        }
        let mut has_data = false;
        self.contents.inspect(&mut |_| has_data = true)?;
        Ok(has_data)
    }

    fn explain(&self, error: Error, plan: &Plan) -> Failure {
        let advice = self.advice;
        let hint =
            "If this cluster cannot place the keyspaces in the backup's regions, pass --ignore-regions.";
        let Error::Refused(reply) = &error else {
            let failure = Failure::from(error);
            return Failure { text: format!("{}\n{advice}", failure.text), ..failure };
        };
        let message = &reply.message;
        Failure::cannot(match (&*reply.code, self.contents.only()) {
            ("NOTEMPTY", None) => format!("the cluster is not empty: {message}; nothing was restored"),
            ("NOTEMPTY", Some(_)) => {
                format!("{message}; nothing was restored. Pass --replace to delete them")
            }
            (UNCHANGED, _) if plan.names_regions => format!("{message}; nothing was restored. {hint}"),
            ("BUSY" | UNCHANGED, _) => format!("{message}; nothing was restored"),
            ("ERR", _) if plan.names_regions => format!("{message}\n{advice} {hint}"),
            _ => format!("{error}\n{advice}"),
        })
    }

    fn begin(&self, session: &mut Session) -> Result<(), Error> {
        let mut begin: Vec<&[u8]> = vec![b"BACKUP", b"RESTORE", FORMAT.as_bytes()];
        if let Some(name) = self.contents.only() {
            begin.extend([b"KEYSPACE", name.as_bytes()]);
            begin.extend(self.replaces.then_some(&b"REPLACE"[..]));
        }
        session.call(&begin).map(drop)
    }

    fn attempt(&self, session: &mut Session, plan: &Plan, load_bytes: usize) -> Result<Option<Tally>, Error> {
        plan.warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
        match change_keyspaces(session, &plan.before_loading) {
            // The keyspace could not be created, so nothing is half done.
            Err(Error::Refused(reply)) if reply.code == "ERR" && self.contents.only().is_some() => {
                session.call(&[b"BACKUP", b"LOAD", b""])?;
                session.call(&[b"BACKUP", b"ABORT"])?;
                return Err(Error::Refused(ErrorReply::new(UNCHANGED, reply.message)));
            }
            result => result?,
        }
        if plan.awaits_moves {
            await_moves(session)?;
        }
        let mut filter = UserFilter::default();
        let tally = self.contents.send(&Layout::new(&plan.keyspaces), &mut |bytes| {
            let filtered = self.skip_users.then(|| filter.pass(bytes)).transpose().map_err(Error::Refused)?;
            let mut chunks = filtered.as_deref().unwrap_or(bytes).chunks(load_bytes);
            chunks.try_for_each(|bytes| session.call(&[b"BACKUP", b"LOAD", bytes]).map(drop))
        })?;
        for bytes in readers::records(&self.readers).chunks(load_bytes) {
            session.call(&[b"BACKUP", b"LOAD", bytes])?;
        }
        change_keyspaces(session, &plan.after_loading)?;
        session.call(&[b"BACKUP", b"FINISH"])?;
        Ok(tally)
    }
}

/// One command of each kind in the plan, with an argument that makes it fail without an effect.
///
/// The permission to alter or drop a keyspace can depend on its database. So a probe names only a keyspace that is `present`, and that no
/// earlier command of the plan drops or swaps. For any other, a refusal now would not predict one later.
fn probes<'a>(plan: &'a Plan, present: &[Keyspace]) -> Vec<Vec<&'a [u8]>> {
    let mut probes: Vec<Vec<&[u8]>> = Vec::new();
    let mut untouched: Vec<&Keyspace> = present.iter().collect();
    for command in plan.before_loading.iter().chain(&plan.after_loading) {
        let (kind, subject) = (command[0].as_slice(), command[1].as_slice());
        let mut probe = vec![b"KEYSPACE".as_slice(), kind, subject, b"-1".as_slice()];
        if kind == b"SWAPDB" {
            probe.remove(0);
            untouched.retain(|it| !command.contains(&it.database.to_string().into_bytes()));
        } else if kind != b"CREATE" && untouched.iter().all(|it| it.name.as_bytes() != subject) {
            continue;
        } else if kind == b"DROP" {
            untouched.retain(|it| it.name.as_bytes() != subject);
        }
        if !probes.iter().any(|earlier| earlier[..2] == probe[..2]) {
            probes.push(probe);
        }
    }
    if plan.awaits_moves {
        probes.push(vec![b"KEYSPACE".as_slice(), b"MOVES".as_slice()]);
    }
    probes
}

/// Makes sure that the connection has no restore, even if the caller has used it for one. An unfinished restore stays unfinished.
fn detach(session: &mut Session) -> Result<(), Error> {
    // The node refuses the format, and a refused step ends its connection's restore.
    match session.call(&[b"BACKUP", b"RESTORE", b""]) {
        Err(error) if error.has_code("ERR") => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(Error::Unexpected),
    }
}

/// Fails if the node does not allow the command at all. A node checks permissions first, so other refusals say that it does.
fn check_allowed(session: &mut Session, probe: &[&[u8]]) -> Result<(), Error> {
    match session.call(probe) {
        // A node with `local_scans` swaps no databases.
        Err(Error::Refused(reply))
            if reply.code != "NOPERM" && !reply.message.starts_with("SWAPDB is not allowed") =>
        {
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Whether `BACKUP RESTORE` has certainly begun nothing, for a reason that [`Load::explain`] has no words of its own for.
fn is_refused_outright(error: &Error) -> bool {
    let Error::Refused(reply) = error else { return false };
    ["NOPERM", "NOAUTH", "DISKFULL", "ERR"].contains(&&*reply.code)
}

/// The restore of one existing keyspace does not wait for the others.
fn settled_info(session: &mut Session, only: Option<&str>) -> Result<Info, Failure> {
    let (mut info, began) = (session.info()?, Instant::now());
    // An interrupted run may have left a creation or a drop in progress.
    while info.is_changing && only.is_none_or(|name| find(&info.keyspaces, name).is_none()) {
        if began.elapsed() > SETTLE_TIMEOUT {
            return Err(Failure::cannot(
                "a keyspace is still being created, dropped, split or altered; try again later",
            ));
        }
        thread::sleep(Duration::from_millis(50));
        info = session.info()?;
    }
    Ok(info)
}

fn await_moves(session: &mut Session) -> Result<(), Error> {
    let began = Instant::now();
    while session.call(&[b"KEYSPACE", b"MOVES"])? != Value::Array(Vec::new()) {
        if began.elapsed() > SETTLE_TIMEOUT {
            let reason = "keyspace 'default' has not moved into its REGIONS yet; see KEYSPACE MOVES";
            return Err(Error::Refused(ErrorReply::new("ERR", reason)));
        }
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn change_keyspaces(session: &mut Session, commands: &[Words]) -> Result<(), Error> {
    for command in commands {
        // Fails if another restore has taken over, whose keyspaces this must not drop.
        session.call(&[b"BACKUP", b"LOAD", b""])?;
        if command[0] == b"CREATE" {
            note(format!("creating keyspace {}", command[1].escape_ascii()));
        }
        let container = (command[0] != b"SWAPDB").then_some(&b"KEYSPACE"[..]);
        let words: Vec<&[u8]> = container.into_iter().chain(command.iter().map(Vec::as_slice)).collect();
        let mut attempt = 1;
        while let Err(error) = session.call(&words) {
            if command[0] != b"ALTER" || !error.is_failover() || attempt == ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
        }
    }
    Ok(())
}
