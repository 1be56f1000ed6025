//! `keypact node add`: creates a node's directory from another's, and has the catalog admit it.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use keypact_node::Member;

use super::target::Unconfirmed;
use super::view::{Standing, View};
use super::{COMMIT_SECONDS, Target, deadline};
use crate::cluster::{self, Furnished};
use crate::cmd::keyspace::render::items;
use crate::failure::Failure;
use crate::input::duration;
use crate::output::{counted, note};
use crate::ports;
use crate::regions::{self, Site};

const CATCH_UP_SECONDS: u64 = 60;
/// Ports that are tried for a new local node.
const PORTS_TRIED: u16 = 20;
const PORT_MAX: u16 = u16::MAX - ports::HTTP_OFFSET;

#[derive(Args)]
pub(super) struct Add {
    #[command(flatten)]
    target: Target,
    /// The directory of a node of the cluster, or one that contains such a directory
    #[arg(long, default_value = "./keypact-data", value_name = "DIR")]
    dir: PathBuf,
    /// Where clients will reach it; peers use the port 100 above, the admin HTTP 200 above [default: the next free local port]
    #[arg(long, value_name = "HOST:PORT", value_parser = crate::address::parse)]
    at: Option<(String, u16)>,
    /// Its region [default: that of the node in --dir]
    #[arg(long, value_name = "NAME", value_parser = regions::parse_name)]
    region: Option<String>,
    /// Make it an edge node, which never votes and may be offline for weeks
    #[arg(long, requires = "region")]
    edge: bool,
    /// Its id [default: one that was never used]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// How long to wait until it has caught up; 0: do not wait [default: 60s; 0 for another host]
    #[arg(long, alias = "patience", value_name = "DURATION", value_parser = duration::seconds)]
    timeout: Option<u64>,
}

impl Add {
    pub(super) fn run(self) -> Result<(), Failure> {
        let model = self.model(&self.target.view()?)?;
        // Two concurrent commands would choose the same id.
        let lock = cluster::lock(model.parent().unwrap_or(&model))?;
        let view = self.target.view()?;
        let member = match self.added_earlier(&view, &model) {
            Some(member) => member,
            None => self.admit(
                self.furnish(&view, &model)?,
                deadline(self.timeout.unwrap_or(CATCH_UP_SECONDS).max(COMMIT_SECONDS)),
            )?,
        };
        drop(lock);
        if self.timeout == Some(0) { Ok(()) } else { self.follow(&member) }
    }

    fn address(&self) -> Option<String> {
        self.at.as_ref().map(|(host, port)| format!("{host}:{port}"))
    }

    /// The member that an earlier run of this command added.
    fn added_earlier(&self, view: &View, model: &Path) -> Option<Member> {
        let is_named = |member: &Member| {
            (self.id.is_some() || self.at.is_some())
                && self.id.is_none_or(|id| id == member.id)
                && self.address().is_none_or(|at| at == member.resp)
        };
        let member = view.members().into_iter().find(is_named)?;
        // The model's identity lists the members that preceded it.
        if cluster::peek_identity(model)?.members.contains(&member) {
            return None;
        }
        if let Some(interrupted) = Furnished::interrupted(model, &member) {
            interrupted.settle().ok()?;
        }
        note(format!("node {} ({}) was already added", member.id, member.resp));
        Some(member)
    }

    /// Waits until the node has caught up, unless it has yet to be started on another host.
    fn follow(&self, member: &Member) -> Result<(), Failure> {
        let (id, target) = (member.id, &self.target);
        let standing = |view: &View| view.standing(id, member.incarnation);
        let progress = |view: &View| match standing(view) {
            _ if !view.is_alive(id) => format!("waiting for node {id} to start"),
            Standing::Learns { missing: Some(missing) } => {
                format!("node {id} is catching up: {} to go", counted(missing, "entry"))
            }
            _ => format!("node {id} is catching up"),
        };
        let is_local = crate::address::parse(&member.resp).is_ok_and(|(host, _)| ports::is_loopback(&host));
        if self.timeout.is_none() && !is_local && !target.view()?.is_alive(id) {
            return target.done(
                &target.view()?,
                &format!("node {id} is added but not running; it catches up once it is started"),
            );
        }
        let has_joined = |view: &View| standing(view) == Standing::Votes || self.has_its_replicas(view, id);
        target.wait(self.timeout.unwrap_or(CATCH_UP_SECONDS), &has_joined, &progress)?;
        let view = target.view()?;
        let is_everywhere = standing(&view) == Standing::Votes && view.has_default_only();
        let state = if is_everywhere {
            "votes in all groups"
        } else {
            "has joined; `keypact rebalance` moves replicas to it"
        };
        target.done(&view, &format!("node {id} {state}"))
    }

    /// Whether the node runs and has everything that the catalog assigns to it, which need not include a vote.
    fn has_its_replicas(&self, view: &View, id: u64) -> bool {
        let (Ok(nodes), Ok(moves)) = (self.target.poll(&["NODES"]), self.target.poll(&["MOVES"])) else {
            return false;
        };
        let running = items(&nodes).iter().find(|row| row["node"] == id && row["alive"] == true);
        running.is_some_and(|row| row["catalog"] == "subscriber" || view.votes("catalog", id))
            && !items(&moves).iter().any(|row| items(&row["add"]).contains(&id.into()))
    }

    /// A new directory, or one that an earlier command created but could not get admitted.
    fn furnish(&self, view: &View, model: &Path) -> Result<Furnished, Failure> {
        let id = self.id.unwrap_or_else(|| view.unused_id());
        if view.knows(id) {
            return Err(Failure::wrong(format!("refused: node {id} is a member already")));
        }
        let fits = |waiting: &Furnished| {
            waiting.member().incarnation >= view.next_life(id)
                && self.address().is_none_or(|at| at == waiting.member().resp)
        };
        if let Some(waiting) = Furnished::waiting(model, id).filter(fits) {
            return Ok(waiting);
        }
        let (host, port) = self.at.clone().map_or_else(|| next_address(view), Ok)?;
        if !(1..=PORT_MAX).contains(&port) {
            return Err(Failure::cannot(format!("--at: the port must be at least 1 and at most {PORT_MAX}")));
        }
        let member = Member { incarnation: view.next_life(id), ..ports::member(&host, port, id) };
        if ports::is_loopback(&host) {
            ports::check_free(std::slice::from_ref(&member), "Choose another address with --at.")?;
        }
        let directory = model.with_file_name(format!("node-{id}"));
        if directory.join("data").exists() {
            return Err(Failure::cannot(format!(
                "{} already exists: move it away first",
                directory.display()
            )));
        }
        cluster::furnish(
            model,
            &member,
            &Site { region: self.region.clone(), edge: self.edge },
            &view.members(),
        )
    }

    /// The directory of a member, whatever its name: `--dir` itself, or else the one in it with the lowest id.
    fn model(&self, view: &View) -> Result<PathBuf, Failure> {
        let members = view.members();
        // Clusters may share a name, but not an address.
        let member_id = |directory: &Path| {
            let identity =
                cluster::peek_identity(directory).filter(|identity| identity.cluster == view.cluster)?;
            members.contains(identity.me()).then_some(identity.node)
        };
        let given = self.dir.canonicalize().unwrap_or_default();
        let configured = given.parent().filter(|parent| parent.join(crate::config::FILE_NAME).is_file());
        let own = configured
            .into_iter()
            .chain([given.as_path()])
            .find(|directory| given.exists() && member_id(directory).is_some());
        let inside = std::fs::read_dir(&given)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.is_dir());
        let lowest = || inside.filter_map(|path| Some((member_id(&path)?, path))).min().map(|(_, path)| path);
        own.map(Path::to_owned).or_else(lowest).ok_or_else(|| {
            Failure::cannot(format!(
                "{} holds no node of cluster {}: name one with --dir, or run `keypact serve --join` on the new host instead",
                self.dir.display(),
                view.cluster
            ))
        })
    }

    /// The directory is kept unless the node is certainly not admitted.
    pub(super) fn admit(&self, furnished: Furnished, until: Instant) -> Result<Member, Failure> {
        let member = furnished.member().clone();
        let Member { id, incarnation, resp, peer, http } = &member;
        let words = ["ADD", &id.to_string(), &incarnation.to_string(), resp, peer, http];
        let result = self.target.change("catalog", &words, &|view| view.members().contains(&member), until);
        if let Err(Unconfirmed::NotApplied(failure)) = result {
            furnished.discard();
            return Err(failure);
        }
        let place = furnished.settle()?;
        result.map_err(|unconfirmed| {
            Failure::cannot(format!("{}, or repeat with --id {id}", Failure::from(unconfirmed).text))
        })?;
        note(format!(
            "added node {id} ({resp}) with directory {}\n  `keypact up` starts it; otherwise run on its host: keypact serve --config {}",
            place.folder.display(),
            place.config().display()
        ));
        Ok(member)
    }
}

/// The first free port after the last node's, if all nodes are local.
fn next_address(view: &View) -> Result<(String, u16), Failure> {
    const HOST: &str = "127.0.0.1";
    let local_port = |member: &Member| {
        crate::address::parse(&member.resp).ok().filter(|(host, _)| host == HOST).map(|(_, port)| port)
    };
    let used: Option<Vec<u16>> = view.members().iter().map(local_port).collect();
    // Ports further up are those of cores, which follow from their first's.
    let last = used.and_then(|used| {
        let lowest = *used.iter().min()?;
        used.into_iter().filter(|port| !view.has_cores || port - lowest < ports::NODES_MAX).max()
    });
    let next = last
        .ok_or_else(|| Failure::cannot("give the new node's client address with --at HOST:PORT"))?
        .saturating_add(1);
    // A removed node may still be running.
    let free = (next..=PORT_MAX)
        .take(PORTS_TRIED.into())
        .find(|port| ports::check_free(&[ports::member(HOST, *port, u64::MAX)], "").is_ok());
    Ok((HOST.to_owned(), free.unwrap_or(next)))
}
