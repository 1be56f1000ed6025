//! The folders of a cluster's nodes: made once, then only opened.
//!
//! ```text
//! DIR/node-1/keypact.toml   configuration, for people
//! DIR/node-1/node.log       what the process says (written by `up`)
//! DIR/node-1/data/          identity, log, checkpoints: the server's
//! DIR/lives                 which lives of which nodes' folders were made here, so that none comes twice
//! DIR/removed-node-1-life-1 what is left of a node that was removed
//! DIR/lost-node-1-life-1    what was left of a folder that lost its identity
//! ```

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use keypact_checker::text;
use keypact_node::internal::sorted::CompactSort;
use keypact_node::{CLUSTER_NODES_MAX, Member, Policy, Reads};
use keypact_server::Identity;

use crate::certificates;
use crate::config::{self, FILE_NAME as CONFIG, Template};
use crate::failure::Failure;
use crate::output::note;
use crate::regions::{Site, Spread, with_setting};
use crate::variables::{self, Protection};
use crate::{cores, owner, ports};

#[cfg(test)]
mod tests;

/// Where folders are made before they get their names, so that a cluster is formed as a whole or not at all.
const FORMING: &str = "forming";
/// Entries that a new volume or an otherwise empty directory may hold.
const IGNORED: &[&str] = &[
    "lost+found",
    ".snapshot",
    ".snapshots",
    ".zfs",
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".Trashes",
    ".directory",
    "Thumbs.db",
    "desktop.ini",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".gitkeep",
    ".gitignore",
    ".keep",
];
/// Lines `node life`, one for each folder that was made here; written before the folder is.
const LIVES: &str = "lives";

/// One node's place.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// Who it is and where it listens.
    pub(crate) member: Member,
    /// `DIR/node-N`.
    pub(crate) folder: PathBuf,
}

impl Place {
    /// Its configuration file.
    pub(crate) fn config(&self) -> PathBuf {
        self.folder.join(CONFIG)
    }

    /// Whether its identity is gone, and with it all that its folder was worth. What can't be looked at now is not gone.
    pub(crate) fn is_lost(&self) -> bool {
        is_lost(&self.folder)
    }

    /// Its region by its configuration; none if that cannot be read.
    pub(crate) fn site(&self) -> Site {
        let location = config::load(&self.config()).map(|config| config.options.location).unwrap_or_default();
        Site {
            region: Some(location.region().to_owned()).filter(|name| !name.is_empty()),
            edge: location.is_edge(),
        }
    }

    /// The client address of each of its cores, or its only one.
    pub(crate) fn own_addresses(&self) -> Vec<String> {
        let count = config::load(&self.config()).map_or(1, |config| config.cores);
        match cores::members(&self.member, count) {
            Ok(members) if count > 1 => members.into_iter().map(|member| member.resp).collect(),
            _ => vec![self.member.resp.clone()],
        }
    }

    /// What its process says.
    pub(crate) fn log(&self) -> PathBuf {
        self.folder.join("node.log")
    }
}

/// What a new cluster is to be.
pub(crate) struct Plan<'a> {
    /// Its name.
    pub(crate) name: &'a str,
    /// Its members.
    pub(crate) members: &'a [Member],
    pub(crate) regions: Spread<'a>,
    /// How it answers reads.
    pub(crate) reads: Reads,
    /// The policy of keyspace `default`; `None`: one Raft partition.
    pub(crate) policy: Option<Policy>,
    /// What clients must say; `None`: nothing.
    pub(crate) password: Option<&'a str>,
}

/// Whether the directory is missing, or holds only what file systems, desktops and version control put into an empty one.
pub(crate) fn is_empty(folder: &Path) -> Result<bool, Failure> {
    match fs::read_dir(folder) {
        Ok(mut entries) => Ok(entries
            .all(|entry| entry.is_ok_and(|entry| IGNORED.iter().any(|name| entry.file_name() == *name)))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => {
            Err(Failure::cannot(format!("cannot read the directory {}: {error}", folder.display())))
        }
    }
}

// The flags of `init` and `up` that end up in every node's file.
#[derive(Args, Default)]
pub(crate) struct Founding {
    /// Use TLS on all ports of a new cluster, with certificates from a new authority in DIR/tls
    #[arg(long)]
    pub(crate) tls: bool,
    /// Use this many cores on each host of a new cluster, with one node on each [default: 1]
    #[arg(long, value_name = "N", value_parser = config::parse_cores)]
    pub(crate) cores: Option<u8>,
    /// Send Redis Cluster clients to a second port, 300 above each client port, so that they list each key once [default: on with
    /// --cores, and on loopback with `up` or several partitions]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) own_ports: Option<bool>,
    #[command(flatten)]
    catalog: config::Flags<false>,
}

impl Founding {
    /// The addresses of all nodes that the services of these members run.
    pub(crate) fn nodes_of(&self, members: &[Member]) -> Result<Vec<Member>, Failure> {
        let Some(count @ 2..) = self.cores else { return Ok(members.to_vec()) };
        if members.len() * usize::from(count) > CLUSTER_NODES_MAX {
            return Err(Failure::cannot(format!(
                "--cores: each core is a node, and a cluster has at most {CLUSTER_NODES_MAX}"
            )));
        }
        let services: Result<Vec<_>, _> = members.iter().map(|first| cores::members(first, count)).collect();
        Ok(services?.concat())
    }

    /// Checks that the etcd of the flags can be used, and that the cluster of an `existing` node uses it.
    pub(crate) fn check_catalog(&self, existing: Option<&Place>) -> Result<(), Failure> {
        let (Some(etcd), _) = config::catalog_from(&self.catalog)? else { return Ok(()) };
        match existing.map(Place::config) {
            Some(path) if config::load(&path)?.options.etcd.as_ref() != Some(&etcd) => {
                Err(Failure::cannot(format!(
                    "--catalog applies to a new cluster, and differs from the settings in {}",
                    path.display()
                )))
            }
            Some(_) => Ok(()),
            None => keypact_server::check_etcd(&etcd).map_err(Failure::cannot),
        }
    }

    /// Refuses to create a cluster without the TLS that a stray variable asks for.
    pub(crate) fn check_variables(&self) -> Result<(), Failure> {
        if self.tls { Ok(()) } else { variables::allow_without(Protection::Tls) }
    }

    pub(crate) fn with_cores(count: u8) -> Founding {
        Founding { cores: Some(count), ..Founding::default() }
    }
}

/// [`form_with`] an embedded catalog and no TLS.
pub(crate) fn form(directory: &Path, plan: &Plan<'_>) -> Result<Vec<Place>, Failure> {
    form_with(directory, plan, &Founding::default())
}

/// Writes a directory for each node of a new cluster, with its configuration and identity. `directory` must be empty.
pub(crate) fn form_with(
    directory: &Path,
    plan: &Plan<'_>,
    founding: &Founding,
) -> Result<Vec<Place>, Failure> {
    if !is_empty(directory)? {
        return Err(Failure::cannot(format!(
            "{} is not empty: choose another directory",
            directory.display()
        )));
    }
    owner::require_directory(directory)?;
    plan.regions.check(plan.members.len())?;
    ports::check_distinct(&founding.nodes_of(plan.members)?)?;
    let (etcd, catalog_keys) = config::catalog_from(&founding.catalog)?;
    let policy = plan.policy.as_ref().map(Policy::to_string);
    let mut keys: Vec<(&str, &str)> =
        catalog_keys.iter().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?))).collect();
    keys.extend(policy.as_deref().map(|policy| ("default_keyspace", policy)));
    let forming = directory.join(FORMING);
    private_directory(&forming)?;
    if founding.tls {
        certificates::create_authority(directory)?;
        keys.extend([("tls_cert", "tls/node.crt"), ("tls_key", "tls/node.key"), ("tls_ca", "tls/ca.crt")]);
    }
    note_lives(directory, plan.members)?;
    for mut identity in Identity::of_new_cluster(plan.name, plan.members) {
        if etcd.is_some() {
            identity.use_etcd();
        }
        let node = forming.join(folder_name(identity.node));
        write_node(&node, &identity, plan, &keys, founding)?;
        certificates::issue_for_node(directory, &node, &[&identity.me().resp])?;
    }
    let failed = |error| Failure::cannot(format!("cannot write {}: {error}", directory.display()));
    let mut places = Vec::new();
    for member in plan.members {
        let name = folder_name(member.id);
        fs::rename(forming.join(&name), directory.join(&name)).map_err(failed)?;
        places.push(Place { folder: directory.join(name), member: member.clone() });
    }
    fs::File::open(directory)
        .and_then(|file| file.sync_all())
        .and_then(|()| fs::remove_dir(&forming))
        .map_err(failed)?;
    Ok(places)
}

fn write_node(
    directory: &Path,
    identity: &Identity,
    plan: &Plan<'_>,
    keys: &[(&str, &str)],
    founding: &Founding,
) -> Result<(), Failure> {
    let data = directory.join("data");
    private_directory(&data)?;
    keypact_server::init(&data, identity).map_err(Failure::cannot)?;
    let Member { id, resp, peer, http, .. } = identity.me();
    let [resp, peer, http] = [resp, peer, http].map(|address| listen_at(address));
    let template = Template {
        id: *id,
        cluster: plan.name,
        addresses: [&resp, &peer, &http],
        reads: plan.reads,
        password: plan.password,
    };
    let index = plan.members.iter().position(|member| member.id == *id).expect("a founder is a member");
    let mut keys = keys.to_vec();
    keys.extend(advertise_setting(identity.me()).map(|address| ("advertise", address)));
    let mut text = plan.regions.configure(index, &template.text_with(&keys));
    if let Some(is_on) = founding.own_ports {
        text = with_setting(&text, "own_ports", is_on.into());
    }
    if let Some(count) = founding.cores {
        text = with_setting(&text, "cores", i64::from(count).into());
    }
    write_private(&directory.join(CONFIG), &text)
}

/// Creates a directory that only its owner can read: a node's identity holds the cluster's secret.
pub(crate) fn private_directory(path: &Path) -> Result<(), Failure> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| Failure::cannot(format!("cannot write {}: {error}", path.display())))
}

/// What a cluster's folder holds.
pub(crate) struct Found {
    /// The nodes whose folders are there, by id.
    pub(crate) places: Vec<Place>,
    /// Founders whose folders are missing, and that were not removed, under the last life of which a folder was made here.
    pub(crate) missing: Vec<Place>,
}

/// The cluster in this folder.
///
/// # Errors
/// The folder holds something else; a node in it is running, damaged or of another format; of a missing one the lives are not known.
pub(crate) fn open(folder: &Path) -> Result<Found, Failure> {
    assert!(!REMOVED.starts_with("node-"), "what was removed is not taken for a node");
    let shown = folder.display();
    if folder.join(FORMING).exists() {
        return Err(Failure::cannot(format!(
            "{shown} is incomplete because `keypact` was interrupted; no node ever ran in it: delete it and start again"
        )));
    }
    require_owner(folder)?;
    let mut places = Vec::new();
    let mut founders: Vec<Member> = Vec::new();
    for folder in node_folders(folder)?.into_iter().filter(|folder| !is_lost(folder)) {
        let found = identity(&folder)?;
        let member = found.me().clone();
        if folder.file_name() != Some(folder_name(member.id).as_ref()) {
            return Err(Failure::cannot(format!(
                "{} holds node {}: restore the directories' original names",
                folder.display(),
                member.id
            )));
        }
        if !found.joins {
            founders.extend(found.members);
        }
        places.push(Place { member, folder });
    }
    if places.is_empty() && folder.join(LIVES).exists() {
        return Err(Failure::cannot(format!(
            "{shown} held a cluster, but no node directory remains: restore the original directories, or delete {shown} to start without its data"
        )));
    }
    if places.is_empty() {
        return Err(Failure::cannot(format!(
            "{shown} is not empty, and not made by `keypact up`: choose another directory with --dir"
        )));
    }
    places.compact_sort_by_key(|place| place.member.id);
    founders.compact_sort_by_key(|founder| founder.id);
    founders.dedup_by_key(|founder| founder.id);
    let here = |founder: &Member| places.iter().any(|place| place.member.id == founder.id);
    let lost = founders.into_iter().filter(|founder| !here(founder) && !was_removed(folder, founder.id));
    let missing = lost.map(|founder| missing_place(folder, founder)).collect::<Result<_, _>>()?;
    Ok(Found { places, missing })
}

/// Fails if the cluster's folder, or that of one of its nodes, is another user's.
fn require_owner(cluster: &Path) -> Result<(), Failure> {
    owner::require_directory(cluster)?;
    let mut nodes = node_folders(cluster)?.into_iter().flat_map(|node| [node.join("data"), node]);
    nodes.try_for_each(|directory| owner::require_directory(&directory))
}

/// The place of a founder whose folder is missing. Under which lives it was there must be known: a life that comes twice forgets its votes.
fn missing_place(cluster: &Path, founder: Member) -> Result<Place, Failure> {
    let folder = cluster.join(folder_name(founder.id));
    match last_life(cluster, founder.id)? {
        Some(incarnation) if incarnation >= founder.incarnation => {
            Ok(Place { member: Member { incarnation, ..founder }, folder })
        }
        _ => Err(Failure::cannot(format!(
            "{} is missing, and {} does not list its incarnations. Restore the original directory, never an older copy: that lacks \
             votes and acknowledged writes. If it is lost, start the other nodes (keypact serve --config node-N/keypact.toml), then: \
             keypact node remove {}",
            folder.display(),
            cluster.join(LIVES).display(),
            founder.id
        ))),
    }
}

/// Waits until no other command adds a node in this folder, and keeps others from it until the handle is dropped.
///
/// # Errors
/// The folder is another user's or can't be opened, or its file system has no locks.
pub(crate) fn lock(cluster: &Path) -> Result<fs::File, Failure> {
    require_owner(cluster)?;
    let locked = fs::File::open(cluster).and_then(|folder| {
        match folder.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => {
                note(format!("waiting for another command that adds a node in {}", cluster.display()));
                folder.lock()?;
            }
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        Ok(folder)
    });
    locked.map_err(|error| Failure::cannot(format!("cannot lock {}: {error}", cluster.display())))
}

/// Writes down that these lives are used. Durable when it returns.
fn note_lives(cluster: &Path, members: &[Member]) -> Result<(), Failure> {
    append_lives(
        cluster,
        members.iter().map(|member| format!("{} {}\n", member.id, member.incarnation)).collect(),
    )
}

fn append_lives(cluster: &Path, mut lines: String) -> Result<(), Failure> {
    let path = cluster.join(LIVES);
    if fs::read(&path).is_ok_and(|before| before.last().is_some_and(|byte| *byte != b'\n')) {
        // What was torn must not make this one unreadable, too.
        lines.insert(0, '\n');
    }
    let opened = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(&path);
    let written = opened.and_then(|mut file| {
        io::Write::write_all(&mut file, lines.as_bytes())?;
        file.sync_all()?;
        fs::File::open(cluster)?.sync_all()
    });
    written.map_err(|error| Failure::cannot(format!("cannot write {}: {error}", path.display())))
}

/// The last life of a node of which a folder was made here, if that is known.
fn last_life(cluster: &Path, id: u64) -> Result<Option<u64>, Failure> {
    let path = cluster.join(LIVES);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::cannot(format!("cannot read {}: {error}", path.display()))),
    };
    let mut last = None;
    for line in text.lines() {
        let numbers =
            line.split_once(' ').and_then(|(node, life)| Some((node.parse().ok()?, life.parse().ok()?)));
        // The folder of a line that was torn was never made.
        let Some((node, life)): Option<(u64, u64)> = numbers else { continue };
        if node == id {
            last = last.max(Some(life));
        }
    }
    Ok(last)
}

fn is_lost(folder: &Path) -> bool {
    matches!(folder.join("data").join("identity").try_exists(), Ok(false))
}

/// `node-N`.
fn folder_name(id: u64) -> String {
    format!("node-{id}")
}

/// The folders of nodes in a cluster's folder that have data.
pub(crate) fn node_folders(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let failed = |error: io::Error| {
        Failure::cannot(format!("cannot read the directory {}: {error}", folder.display()))
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let number = name.strip_prefix("node-").and_then(|number| number.parse::<u64>().ok());
        if number.is_some() && path.join("data").is_dir() {
            found.push(path);
        }
    }
    found.compact_sort();
    Ok(found)
}

/// Where a removed node's folder goes, so that nobody starts it again.
pub(crate) fn removed_folder(place: &Place) -> PathBuf {
    aside(place, REMOVED)
}

/// A name of this kind that nothing has yet.
fn aside(place: &Place, kind: &str) -> PathBuf {
    let Member { id, incarnation, .. } = &place.member;
    let name = format!("{kind}{id}-life-{incarnation}");
    let numbered = (2_u64..).map(|number| place.folder.with_file_name(format!("{name}-{number}")));
    let mut names = std::iter::once(place.folder.with_file_name(&name)).chain(numbered);
    names.find(|path| !path.exists()).expect("a folder has fewer entries than there are numbers")
}

/// What is left of a folder that lost its identity is worth nothing to the node; it is kept beside, for who wants to look.
pub(crate) fn put_remains_aside(place: &Place) -> Result<(), Failure> {
    let data = place.folder.join("data");
    if !data.exists() {
        return Ok(());
    }
    fs::rename(&data, aside(place, LOST))
        .map_err(|error| Failure::cannot(format!("cannot move {} aside: {error}", data.display())))
}

/// Writes down that a node was removed, so that it is not missed if nothing of its folder is left.
pub(crate) fn note_removed(place: &Place) -> Result<(), Failure> {
    append_lives(
        place.folder.parent().unwrap_or(Path::new(".")),
        format!("{} {REMOVED_LIFE}\n", place.member.id),
    )
}

fn was_removed(folder: &Path, id: u64) -> bool {
    let lives = fs::read_to_string(folder.join(LIVES)).unwrap_or_default();
    let mut told = lives.lines().rev().filter_map(|line| line.split_once(' '));
    let last = told.find(|(node, _)| *node == id.to_string());
    if last.is_some_and(|(_, life)| life == REMOVED_LIFE) {
        return true;
    }
    let prefix = format!("{REMOVED}{id}-life-");
    let mut entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
}

const REMOVED: &str = "removed-node-";
/// Stands for a life in [`LIVES`].
const REMOVED_LIFE: &str = "removed";
const LOST: &str = "lost-node-";

/// Makes the folder of a node that joins, or comes back with an empty one: under a temporary name first, which [`Furnished::settle`] changes.
///
/// `model` is another node's place in the same cluster: its identity has the secret, its configuration file the settings. The node gets the life
/// of `member`, or a later one: a folder that was made here before may still be somewhere, even if its node was never let in, and no life comes twice.
/// A `site` with a region replaces the model's.
///
/// # Errors
/// The model can't be read, or the folder can't be written.
pub(crate) fn furnish(
    model: &Path,
    member: &Member,
    site: &Site,
    contacts: &[Member],
) -> Result<Furnished, Failure> {
    let failed =
        |path: &Path, error: io::Error| Failure::cannot(format!("cannot write {}: {error}", path.display()));
    let known =
        peek_identity(model).ok_or_else(|| Failure::cannot(format!("{} holds no node", model.display())))?;
    // A node that was started with flags has no file.
    let text = model
        .join(CONFIG)
        .exists()
        .then(|| text::read(&model.join(CONFIG)))
        .transpose()
        .map_err(Failure::cannot)?
        .unwrap_or_default();
    let folder = model.with_file_name(folder_name(member.id));
    let making = model.with_file_name(format!("making-{}", folder_name(member.id)));
    if making.exists() {
        // Left by a command that was interrupted: no node ever ran in it.
        fs::remove_dir_all(&making).map_err(|error| failed(&making, error))?;
    }
    private_directory(&making.join("data"))?;
    let cluster = model.parent().unwrap_or(Path::new("."));
    let made = last_life(cluster, member.id)?.unwrap_or(0);
    let member = Member { incarnation: member.incarnation.max(made + 1), ..member.clone() };
    note_lives(cluster, std::slice::from_ref(&member))?;
    keypact_server::init(&making.join("data"), &known.of_joining(&member, contacts))
        .map_err(Failure::cannot)?;
    write_private(&making.join(CONFIG), &site.configure(&config_for(&text, &member)))?;
    certificates::issue_for_node(cluster, &making, &[&member.resp])?;
    Ok(Furnished { place: Place { member, folder }, making: Some(making) })
}

/// A node's folder that is ready.
pub(crate) struct Furnished {
    place: Place,
    /// Where it is until it gets its name; `None`: it has that.
    making: Option<PathBuf>,
}

impl Furnished {
    /// The folder of a node that was to join the cluster of `model`, another node's place, and was not let in: it stands in its place, and may run.
    pub(crate) fn waiting(model: &Path, id: u64) -> Option<Furnished> {
        let folder = model.with_file_name(folder_name(id));
        let found = peek_identity(&folder).filter(|found| found.joins && found.node == id)?;
        let last = last_life(model.parent()?, id).ok()?;
        if last.is_some_and(|last| last > found.incarnation) {
            return None;
        }
        (found.cluster_id == peek_identity(model)?.cluster_id)
            .then(|| Furnished { place: Place { member: found.me().clone(), folder }, making: None })
    }

    /// The directory of a command that was interrupted after the member was admitted.
    pub(crate) fn interrupted(model: &Path, member: &Member) -> Option<Furnished> {
        let making = model.with_file_name(format!("making-{}", folder_name(member.id)));
        let place = Place { member: member.clone(), folder: model.with_file_name(folder_name(member.id)) };
        (peek_identity(&making)?.me() == member).then_some(Furnished { place, making: Some(making) })
    }

    /// Whose it is.
    pub(crate) fn member(&self) -> &Member {
        &self.place.member
    }

    /// Puts it in its place. Of a node that lost its data the configuration file stays, if it is there.
    ///
    /// # Errors
    /// The system refuses.
    pub(crate) fn settle(self) -> Result<Place, Failure> {
        let Furnished { place, making } = self;
        let Some(making) = making else { return Ok(place) };
        let settled = match place.folder.is_dir() {
            false => fs::rename(&making, &place.folder),
            true => settle_into(&making, &place),
        };
        let parent = place.folder.parent().unwrap_or(Path::new("."));
        settled
            .and_then(|()| fs::File::open(parent)?.sync_all())
            .map_err(|error| Failure::cannot(format!("cannot create {}: {error}", place.folder.display())))?;
        assert!(place.config().is_file(), "a node's place has its configuration");
        Ok(place)
    }

    /// It is not wanted after all.
    pub(crate) fn discard(self) {
        if let Some(making) = self.making {
            // What is left is taken away by the next attempt.
            let _ = fs::remove_dir_all(making);
        }
    }
}

/// What is left of the node's folder stays, but for its data.
fn settle_into(making: &Path, place: &Place) -> io::Result<()> {
    let data = place.folder.join("data");
    for name in [CONFIG, "tls"] {
        if making.join(name).exists() && !place.folder.join(name).exists() {
            fs::rename(making.join(name), place.folder.join(name))?;
        }
    }
    fs::rename(making.join("data"), &data)?;
    fs::remove_dir_all(making)
}

/// Where a node listens that others reach at this address. By a host's own name many systems mean an address that only that host can reach
/// (Debian: 127.0.1.1), and a name may have IPv4 and IPv6 addresses, so such a node listens on all of both.
pub(crate) fn listen_at(address: &str) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) if !ports::is_loopback(host) && ports::ip(host).is_none() => {
            format!("[::]:{port}")
        }
        _ => address.to_owned(),
    }
}

/// The member's address, unless `resp` states it. The configuration must have it, so that it outlives a lost data directory.
fn advertise_setting(member: &Member) -> Option<&str> {
    (listen_at(&member.resp) != member.resp).then_some(member.resp.as_str())
}

/// Another node's configuration, adapted to this member.
fn config_for(text: &str, member: &Member) -> String {
    let [resp, peer, http] =
        [&member.resp, &member.peer, &member.http].map(|address| toml::Value::from(listen_at(address)));
    let mut unplaced = vec![
        ("id", member.id.to_string()),
        ("dir", "\"data\"".to_owned()),
        ("resp", resp.to_string()),
        ("peer", peer.to_string()),
        ("http", http.to_string()),
    ];
    unplaced.extend(
        advertise_setting(member).map(|address| ("advertise", toml::Value::from(address).to_string())),
    );
    let lines = text.lines().map(|line| {
        let key = line.split_once('=').map_or("", |(key, _)| key.trim());
        if let Some(index) = unplaced.iter().position(|(name, _)| key == *name) {
            format!("{key} = {}\n", unplaced.remove(index).1)
        } else if let Some(rest) = line.strip_prefix("# Node ") {
            format!("# Node {}{}\n", member.id, rest.trim_start_matches(|c: char| c.is_ascii_digit()))
        } else if ["advertise", "bootstrap"].contains(&key) {
            String::new()
        } else {
            format!("{line}\n")
        }
    });
    let adapted: String = lines.collect();
    unplaced.iter().map(|(key, value)| format!("{key} = {value}\n")).chain([adapted]).collect()
}

/// The identity of the node in `directory`, which is its data directory or holds its configuration. The node may be running.
pub(crate) fn peek_identity(directory: &Path) -> Option<Identity> {
    let peek = |data: &Path| keypact_server::peek_identity(data).ok().flatten();
    peek(&directory.join("data"))
        .or_else(|| peek(directory))
        .or_else(|| peek(&config::load(directory).ok()?.settings.folder))
}

/// A file that only its owner can read: it may hold a password.
fn write_private(path: &Path, text: &str) -> Result<(), Failure> {
    let opened = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = opened.and_then(|mut file| {
        io::Write::write_all(&mut file, text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|error| Failure::cannot(format!("cannot write {}: {error}", path.display())))
}

fn identity(folder: &Path) -> Result<Identity, Failure> {
    let data = folder.join("data");
    let found = keypact_server::identity_of(&data).map_err(Failure::cannot)?;
    found.ok_or_else(|| {
        Failure::cannot(format!(
            "{} holds no node's identity: choose another directory with --dir",
            data.display()
        ))
    })
}
