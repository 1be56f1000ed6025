//! Looking after nodes that serve: whoever ends is started again, a lost folder is replaced, who was let in is started, who was removed is stopped.

use std::fs;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use keypact_node::Member;
use keypact_node::internal::health::Layout;
use keypact_node::internal::sorted::SortedMap;

use crate::cluster::{self, Place};
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::output::note;
use crate::probe::{Answer, best_view};

/// A node that ended is started again after this; twice as long each time it ends soon after.
const BACK_OFF: Duration = Duration::from_millis(100);
const BACK_OFF_MAX: Duration = Duration::from_secs(5);
/// A node that can't go on by itself is tried again this often.
const TRIED_EVERY: Duration = Duration::from_secs(60);
/// Whoever ran so long is well again.
const WELL_AFTER: Duration = Duration::from_secs(30);
/// Between two looks at the folders.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Between two questions about who was removed.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// A folder comes a moment after its node was let in; if it does not, that is said.
const STRANGE_AFTER: Duration = Duration::from_secs(3);
/// A lost folder is replaced after this: whatever deletes it shall be done by then. While the others have no leader it waits as long again, then longer.
const REPLACE_AFTER: Duration = Duration::from_millis(500);

/// Looks after nodes that serve, until a signal comes or none is left.
pub(super) struct Watch<'a> {
    fleet: &'a mut Fleet,
    events: &'a Receiver<Event>,
    dir: &'a Path,
    no_restart: bool,
    /// When each was started last, and how long it waits after it ends.
    since: Vec<(Instant, Duration)>,
    /// Who is to be started again, and when.
    due: SortedMap<usize, Instant>,
    /// Which cluster this is: folders of the same name may come to hold another.
    cluster_id: Option<[u8; 16]>,
    /// Whose folders are lost, and how long each waits if it can't get a new one.
    lost: SortedMap<usize, Duration>,
    /// Who belongs to the cluster and has no folder here: since when that is known, and whether it was said.
    strangers: SortedMap<u64, (Instant, bool)>,
    look_at: Instant,
    ask_at: Instant,
    /// Who is asked next.
    turn: usize,
}

impl<'a> Watch<'a> {
    pub(super) fn new(
        fleet: &'a mut Fleet,
        events: &'a Receiver<Event>,
        dir: &'a Path,
        no_restart: bool,
    ) -> Watch<'a> {
        let now = Instant::now();
        let since = vec![(now, BACK_OFF); fleet.places().len()];
        let (due, lost, strangers) = (SortedMap::new(), SortedMap::new(), SortedMap::new());
        let (look_at, ask_at) = (now, now);
        let mut identities =
            fleet.places().map(|place| keypact_server::peek_identity(&place.folder.join("data")));
        let cluster_id = identities.find_map(|found| found.ok().flatten()).map(|found| found.cluster_id);
        drop(identities);
        Watch {
            fleet,
            events,
            dir,
            no_restart,
            since,
            due,
            cluster_id,
            lost,
            strangers,
            look_at,
            ask_at,
            turn: 0,
        }
    }

    pub(super) fn fleet(&self) -> &Fleet {
        self.fleet
    }

    /// The id of a node that waits to be started again.
    pub(super) fn restarting(&self) -> Option<u64> {
        self.due.iter().next().map(|(index, _)| self.id(*index))
    }

    pub(super) fn run(mut self) -> Result<(), Failure> {
        loop {
            if let Some(signal) = self.step(LOOK_EVERY)? {
                note(format!("\n{signal}: stopping the nodes"));
                return Ok(());
            }
        }
    }

    /// Handles the next event or what is due, and waits at most `patience` for that. Returns the name of a signal that came.
    ///
    /// # Errors
    /// No node is left, or the system lost track of one.
    pub(super) fn step(&mut self, patience: Duration) -> Result<Option<&'static str>, Failure> {
        if self.fleet.running() == 0 && self.due.is_empty() {
            return Err(Failure::wrong("all nodes have exited"));
        }
        let now = Instant::now();
        if now >= self.look_at {
            self.look_at = now + LOOK_EVERY;
            self.look();
        }
        let next = self.due.values().copied().min().map_or(self.look_at, |due| due.min(self.look_at));
        match self.events.recv_timeout(next.saturating_duration_since(Instant::now()).min(patience)) {
            Ok(Event::Signal(name)) => return Ok(Some(name)),
            Ok(Event::Ended { index, pid }) => {
                if let Some(status) = self.fleet.reap(index, pid)? {
                    self.ended(index, pid, status);
                }
            }
            Err(RecvTimeoutError::Timeout) => self.start_due(),
            Err(RecvTimeoutError::Disconnected) => unreachable!("the fleet itself holds a sender"),
        }
        Ok(None)
    }

    fn id(&self, index: usize) -> u64 {
        self.fleet.place(index).member.id
    }

    fn ended(&mut self, index: usize, pid: u32, status: ExitStatus) {
        if self.fleet.is_retired(index) {
            return self.put_aside(index);
        }
        if self.lost.contains_key(&index) {
            note(format!("node {} (process {pid}) is stopped", self.id(index)));
            self.due.insert(index, Instant::now() + REPLACE_AFTER);
            return;
        }
        note(self.fleet.obituary(index, pid, status));
        if self.no_restart {
            return;
        }
        if self.fleet.place(index).is_lost() {
            return self.folder_is_lost(index);
        }
        if let Some(2 | 3) = status.code() {
            note(format!("  this error needs your action; retrying every {} s", TRIED_EVERY.as_secs()));
            self.due.insert(index, Instant::now() + TRIED_EVERY);
            return;
        }
        if self.since[index].0.elapsed() >= WELL_AFTER {
            self.since[index].1 = BACK_OFF;
        }
        self.start_later(index);
    }

    fn start_later(&mut self, index: usize) {
        let back_off = &mut self.since[index].1;
        note(format!("  restarting in {} ms", back_off.as_millis()));
        self.due.insert(index, Instant::now() + *back_off);
        *back_off = (*back_off * 2).min(BACK_OFF_MAX);
    }

    fn start_due(&mut self) {
        let now = Instant::now();
        let ready: Vec<usize> =
            self.due.iter().filter(|(_, due)| **due <= now).map(|(index, _)| *index).collect();
        for index in ready {
            self.due.remove(&index);
            // It may have gone while the node waited for its start.
            if !self.lost.contains_key(&index) && self.fleet.place(index).is_lost() {
                self.folder_is_lost(index);
                continue;
            }
            if !self.lost.contains_key(&index) {
                self.start(index, "was restarted");
                continue;
            }
            if !self.fleet.place(index).is_lost() {
                self.folder_is_back(index);
                continue;
            }
            match self.replace_folder(index) {
                Ok(Some(life)) => {
                    self.lost.remove(&index);
                    self.start(index, &format!("was started with an empty directory, as incarnation {life}"));
                }
                Ok(None) => self.removed(index),
                Err(failure) => {
                    note(format!("node {} cannot get a new directory yet: {}", self.id(index), failure.text));
                    let wait = self.lost.get_mut(&index).expect("its folder is lost");
                    self.due.insert(index, now + *wait);
                    *wait = (*wait * 2).min(BACK_OFF_MAX);
                }
            }
        }
    }

    /// Starts a node; a system that refuses now may not later, and the others serve meanwhile.
    fn start(&mut self, index: usize, how: &str) {
        match self.fleet.start(index) {
            Ok(pid) => {
                self.since[index].0 = Instant::now();
                note(format!("node {} {how} (process {pid})", self.id(index)));
            }
            Err(failure) => {
                note(failure.text);
                self.start_later(index);
            }
        }
    }

    /// Looks at the folders, and asks who was removed.
    fn look(&mut self) {
        let places = self.fleet.places().len();
        for index in 0..places {
            if !self.no_restart && !self.fleet.is_retired(index) && self.fleet.place(index).is_lost() {
                self.folder_is_lost(index);
            }
        }
        self.adopt();
        let now = Instant::now();
        if now >= self.ask_at {
            self.ask_at = now + ASK_EVERY;
            self.find_removed();
        }
    }

    fn folder_is_lost(&mut self, index: usize) {
        if self.lost.contains_key(&index) {
            return;
        }
        self.lost.insert(index, REPLACE_AFTER);
        let runs = self.fleet.pid(index).is_some();
        note(format!("node {}: its data directory is gone; restarting it with an empty one", self.id(index)));
        if runs {
            // Without its folder it could acknowledge what no disk has. If it ended just now that is told as usual.
            if let Err(failure) = self.fleet.kill(index) {
                note(failure.text);
            }
        } else {
            self.due.insert(index, Instant::now() + REPLACE_AFTER);
        }
    }

    /// Something stands where a folder was lost: that folder, put back, or what another cluster has made there since.
    fn folder_is_back(&mut self, index: usize) {
        let place = self.fleet.place(index);
        let data = place.folder.join("data");
        // What can't be read says so itself when the node is started.
        let found = keypact_server::peek_identity(&data).ok().flatten();
        let is_ours = found.is_none_or(|identity| {
            Some(identity.cluster_id) == self.cluster_id
                && identity.me().incarnation == place.member.incarnation
        });
        if is_ours {
            self.lost.remove(&index);
            return self.start(index, "has its directory back and was restarted");
        }
        note(format!(
            "node {}: {} belongs to another cluster now, and is left alone",
            place.member.id,
            place.folder.display()
        ));
        self.fleet.retire(index);
    }

    /// Makes an empty folder for a node, under a life later than each that anybody heard of; returns which, or `None` if it was removed.
    fn replace_folder(&mut self, index: usize) -> Result<Option<u64>, Failure> {
        let place = self.fleet.place(index).clone();
        let others: Vec<Place> = (0..self.fleet.places().len())
            .filter(|other| {
                *other != index && !self.fleet.is_retired(*other) && !self.fleet.place(*other).is_lost()
            })
            .map(|other| self.fleet.place(other).clone())
            .collect();
        let addresses: Vec<String> = others.iter().map(|place| place.member.resp.clone()).collect();
        let answers: Vec<Answer> = self.fleet.asking.ask_all(&addresses).into_iter().flatten().collect();
        let told: Vec<&Answer> = answers.iter().collect();
        let id = place.member.id;
        let knows =
            told.iter().any(|answer| best_view("catalog", &[answer]).is_some_and(|c| c.leader.is_some()));
        let model = others
            .first()
            .filter(|_| knows)
            .ok_or_else(|| Failure::cannot("no other node knows a catalog leader; retrying"))?;
        if answers.iter().any(|answer| answer.is_gone(id, place.member.incarnation)) {
            return Ok(None);
        }
        // This program made or read the folder that is lost, or read which were made, so it knows the last life that anybody can have seen.
        let heard = answers.iter().map(|answer| answer.next_life(id)).max().unwrap_or(1);
        let incarnation = heard.max(place.member.incarnation + 1);
        let newest = super::newest_catalog(&answers);
        let contacts: Vec<Member> = newest.map(Answer::members).unwrap_or_default();
        let next = Member { incarnation, ..place.member.clone() };
        cluster::put_remains_aside(&place)?;
        let site = newest.map(|answer| answer.site(id)).unwrap_or_default();
        let place = cluster::furnish(&model.folder, &next, &site, &contacts)?.settle()?;
        let incarnation = place.member.incarnation;
        assert!(incarnation > self.fleet.place(index).member.incarnation, "no life comes twice");
        self.fleet.replace(index, place);
        Ok(Some(incarnation))
    }

    /// Starts nodes whose folders have come: `keypact node add` made them.
    fn adopt(&mut self) {
        // What can't be looked at now is looked at again, and is no reason to stop those that serve.
        let Ok(folders) = cluster::node_folders(self.dir) else { return };
        for folder in folders {
            // A removed node keeps its directory until its process has ended.
            let is_in_use = |index| !self.fleet.is_retired(index) || self.fleet.pid(index).is_some();
            if (0..self.fleet.places().len())
                .any(|index| is_in_use(index) && self.fleet.place(index).folder == folder)
            {
                continue;
            }
            // A folder that is still being written, or is no node's, is no reason to stop those that serve.
            let Ok(Some(identity)) = keypact_server::peek_identity(&folder.join("data")) else { continue };
            let place = Place { member: identity.me().clone(), folder };
            if !place.config().is_file() {
                continue;
            }
            let index = self.fleet.add(place);
            self.since.push((Instant::now(), BACK_OFF));
            self.start(index, "was added and started");
        }
    }

    /// Asks one node after another whether some of ours were removed from the cluster: then they are stopped.
    fn find_removed(&mut self) {
        let places = self.fleet.places().len();
        let running = |index: &usize| self.fleet.pid(*index).is_some();
        let Some(asked) = (0..places).map(|step| (self.turn + step) % places).find(running) else { return };
        self.turn = asked + 1;
        let Ok(answer) = self.fleet.asking.ask(&self.fleet.place(asked).member.resp) else { return };
        for index in 0..places {
            let Member { id, incarnation, .. } = self.fleet.place(index).member;
            if !self.fleet.is_retired(index) && answer.is_gone(id, incarnation) && !self.is_needed(index) {
                self.removed(index);
            }
        }
        self.find_strangers(&answer);
    }

    /// Whether a group may need a removed node's vote or data in order to replace it. Only the group's members know that, so all
    /// other nodes are asked. The removed node itself is not told when it has left.
    fn is_needed(&self, index: usize) -> bool {
        let Member { id, incarnation, .. } = self.fleet.place(index).member;
        let others =
            (0..self.fleet.places().len()).filter(|at| *at != index && self.fleet.pid(*at).is_some());
        let addresses: Vec<String> = others.flat_map(|at| self.fleet.place(at).own_addresses()).collect();
        let answers = self.fleet.asking.clone().observing().ask_all(&addresses);
        let current: Vec<&Answer> = answers.iter().flatten().filter(|answer| !answer.is_removed()).collect();
        // A group's only replica may be on the removed node, and the catalog then lists it until its successor has the data.
        let is_leaving = |answer: &Answer| {
            let mut partitions = answer.layout.iter().flat_map(Layout::partitions);
            partitions.any(|(_, _, partition)| partition.leaving.contains(&id))
        };
        let is_replaced = |answer: &Answer| answer.nodes.iter().any(|member| member.id == id);
        current.is_empty()
            || current
                .iter()
                .any(|answer| answer.needs(id, incarnation) || (is_leaving(answer) && !is_replaced(answer)))
    }

    /// Whoever belongs to the cluster and has no folder here may run elsewhere, or be lost: only people know.
    fn find_strangers(&mut self, answer: &Answer) {
        let now = Instant::now();
        for member in answer.nodes.iter().filter(|member| !answer.is_further_core(member.id)) {
            let (id, resp) = (member.id, &member.resp);
            if self.fleet.places().any(|place| place.member.id == id) {
                self.strangers.remove(&id);
                continue;
            }
            let (since, is_said) = self.strangers.entry(id).or_insert((now, false));
            if !*is_said && now.duration_since(*since) >= STRANGE_AFTER {
                *is_said = true;
                note(format!(
                    "node {id} ({resp}) belongs to the cluster and has no directory in {}, so it is not started here. If it is lost: keypact node remove {id}",
                    self.dir.display()
                ));
            }
        }
    }

    fn removed(&mut self, index: usize) {
        note(format!("node {} was removed from the cluster; stopping it", self.id(index)));
        self.due.remove(&index);
        self.fleet.retire(index);
        if self.fleet.pid(index).is_none() {
            self.put_aside(index);
        }
    }

    /// A removed node has stopped: nobody shall start it again.
    fn put_aside(&mut self, index: usize) {
        let place = self.fleet.place(index);
        if let Err(failure) = cluster::note_removed(place) {
            note(failure.text);
        }
        let aside = cluster::removed_folder(place);
        match fs::rename(&place.folder, &aside) {
            Ok(()) => {
                note(format!("node {}: its directory was moved to {}", place.member.id, aside.display()))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => note(format!("cannot move {}: {error}", place.folder.display())),
        }
    }
}
